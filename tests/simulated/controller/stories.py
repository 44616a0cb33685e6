"""The searches in which the clauses about the controller catch their seeded bugs."""

from __future__ import annotations

from property.decisions.controller_drills import ControllerDrills
from property.decisions.controller_rules import ApacheBrokers, TrmqBrokers
from support.searched_stories import searched
from support.seeded import load_bugs

BUGS = load_bugs("simulated.controller")
MACHINES = {"controller/apache_brokers": ApacheBrokers, "controller/trmq_brokers": TrmqBrokers}
SCENARIOS = {story: searched(machine, steps=30) for story, machine in MACHINES.items()} | {"controller/drills": ControllerDrills.story}
MACHINES["controller/drills"] = ControllerDrills
SUBJECTS = [
    ({name: bug for name, bug in BUGS.items() if story in bug.stories}, SCENARIOS, machine.CLAUSES) for story, machine in MACHINES.items()
]
"""For the kill matrix: the machines have different clauses."""
