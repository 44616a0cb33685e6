"""keepalived on each of the `WholeMachines`, with the file of `docs/tasks/lost-machine.md`.

It changes the user for its check, which a user namespace forbids. So it needs `network.enter(as_root=True)`.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterable

from process.rig.processes import ServerProcess
from support.waiting import wait_until

from . import network
from .machine_pages import blocks
from .whole_machines import SUBNET, Machine

FLOATING = f"{SUBNET}.100"
PRIORITIES = {"mq1": 100, "mq2": 150, "mq3": 200}


class FloatingAddress:
    def __init__(self, machines: Iterable[Machine]) -> None:
        self._daemons: dict[Machine, ServerProcess] = {}
        (recipe,) = blocks("tasks/lost-machine.md", "A virtual IP")
        for machine in machines:
            file = machine.path("keepalived.conf")
            file.write_text(recipe.replace("ADDRESS", FLOATING).replace("priority 100", f"priority {PRIORITIES[machine.name]}"))
            options = "--vrrp", f"--use-file={file}", f"--pid={file}.pid", f"--vrrp_pid={file}.vrrp.pid"
            words = [*machine.there, "setpriv", "--pdeathsig=TERM", "keepalived", "--dont-fork", "--log-console", "--no-syslog", *options]
            self._daemons[machine] = ServerProcess(words, machine.path("logs/keepalived"), inherited={"PATH": network.ENV["PATH"]})

    def start_all(self) -> None:
        """The first machine gets the address."""
        for machine in self._daemons:
            self.start(machine)
            wait_until(lambda: any(map(self.is_at, self._daemons)), "a machine has the floating address")

    def start(self, machine: Machine) -> None:
        if machine in self._daemons and not self._daemons[machine].running:
            self._daemons[machine].start()

    def stop(self, machine: Machine) -> None:
        if machine in self._daemons:
            self._daemons[machine].stop()

    def is_at(self, machine: Machine) -> bool:
        return bool(subprocess.check_output([*machine.there, "ip", "address", "show", "to", FLOATING]))

    def close(self) -> None:
        for machine in self._daemons:
            self.stop(machine)
