"""What the stories of one run share: the cluster, its faults, and the moments at which the faults begin and end."""

from __future__ import annotations

from collections.abc import Collection

import trio

from trmq.credentials import Credentials
from trmq_lab.group_clients.clients import Clients
from trmq_lab.testbed.cluster import Testbed
from trmq_lab.testbed.faults import Faults
from trmq_lab.testbed.nodes import until
from trmq_specs.history import Event, FaultBegan, FaultEnded, GroupWhole, History, MasterBegan, NodeStopped

BUSY_S = 6.0
"""Producers keep their full pace for this long after a fault has begun or ended."""
STUCK_S = 900.0
STIRRING = (FaultBegan, FaultEnded, NodeStopped, MasterBegan, GroupWhole)


class Stage:
    """The sets have names of stories. Each is `preparing` until it calls `Run.strike`, and `running` until it returns."""

    def __init__(self, bed: Testbed, stories: Collection[str], credentials: Credentials | None) -> None:
        self.bed = bed
        self.credentials = credentials
        self.clients = {name: Clients(servers) for name, servers in bed.groups.items()}
        for clients in self.clients.values():
            clients.sign_with(credentials)
        self.faults = Faults(bed, self.clients[bed.first.name])
        self.preparing = set(stories)
        self.running = set(stories)
        self.disturbing: set[str] = set()
        """These change the cluster. For the others that is one more fault."""
        self.idle: set[str] = set()
        """These have done their work, so a fault does not meet them any more."""
        self.began = trio.Event()
        self.healed = trio.Event()
        self.stirred = trio.Event()
        self._stirred_at = trio.current_time()
        self._events_seen = 0
        self._authors: dict[int, str] = {}

    async def begin_faults(self) -> None:
        assert await until(lambda: not self.preparing, STUCK_S), f"{sorted(self.preparing)} did not begin"
        self.began.set()
        self.stir()

    async def end_faults(self) -> None:
        """Heal the cluster, and let each story come to its end."""
        await self.faults.mend()
        self.faults.heal()
        assert await self.bed.whole(4 * self.bed.plan.patience_s), f"the cluster did not heal: {self.bed.failures[:1]}"
        assert await until(lambda: not self.disturbing, STUCK_S), f"the commands of {sorted(self.disturbing)} did not end"
        self.healed.set()
        self.stir()
        assert await until(lambda: not self.running, STUCK_S), f"{sorted(self.running)} did not end"

    def stir(self) -> None:
        """Bring the producers to their full pace."""
        self._stirred_at = trio.current_time()
        self.stirred.set()
        self.stirred = trio.Event()

    def is_quiet(self) -> bool:
        news = self.bed.events[self._events_seen :]
        self._events_seen = len(self.bed.events)
        if any(isinstance(event, STIRRING) for event in news):
            self.stir()
        return trio.current_time() > self._stirred_at + BUSY_S

    def note(self, story: str, event: Event) -> None:
        self._authors[len(self.bed.events)] = story
        self.bed.note(event)

    def history_of(self, story: str) -> History:
        """The events of the cluster and of this story."""
        events = (event for at, event in enumerate(self.bed.events) if self._authors.get(at, story) == story)
        return History(tuple(events), origin=story)
