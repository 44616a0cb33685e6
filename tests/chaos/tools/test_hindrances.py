"""The history of a scenario says when each fault of a link has ended."""

from __future__ import annotations

import attrs
import pytest

from trmq_lab import cluster_sim
from trmq_lab.atlas import draw
from trmq_lab.event_sim import play as event_sim
from trmq_lab.scenario import Step
from trmq_specs.history.faults import Faults

LINK = ("a0", "client")
STEPS = (Step(1, "cut", LINK), Step(1, "slow-disk", ("a0", "0.1")), Step(3, "heal", ()), Step(4, "reset", LINK), Step(9, "send", ("1",)))


@pytest.mark.parametrize("play", [event_sim.play, pytest.param(cluster_sim.play, marks=pytest.mark.slow)], ids=["events", "servers"])
def test_a_cut_ends_with_its_heal_and_a_reset_at_once(play):
    run = play(attrs.evolve(draw(0), mode="single", steps=STEPS))
    lasted_s = {span.why: span.ended - span.began for span in Faults.of(run.history).spans if span.announced}
    assert lasted_s["cut"] == pytest.approx(2)
    assert lasted_s["reset"] == 0
    assert lasted_s["slow-disk"] > 7
