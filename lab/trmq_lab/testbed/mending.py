"""Watches a damaged broker until its group has mended it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

import trio

from trmq.broker.membership.mending.mender import FIRST_PASS_S
from trmq.broker.service import Broker
from trmq.sim.disk import SimDisk
from trmq_lab.taps.disks import DiskLog
from trmq_lab.testbed.settings import SEGMENT
from trmq_specs.damage import MENDS_S, MendAwaited

PASSES = 2
"""The first pass that ends after the damage may have been past it."""
LOOK_S = 0.25
STEP_BYTES = 4096
"""The scrubber pauses for at least this many bytes after each file."""


def logs_are_equal(brokers: Mapping[str, Broker]) -> bool:
    """Whether the files of these brokers have the same bytes in the part of the log that all have."""
    start = max((broker.store.min_phy for broker in brokers.values()), default=0)
    end = min((broker.store.max_phy for broker in brokers.values()), default=0)
    return end <= start or len({DiskLog(_disk(broker), SEGMENT).read(start, end - start) for broker in brokers.values()}) == 1


def _disk(broker: Broker) -> SimDisk:
    assert isinstance(broker.host.disk, SimDisk)
    return broker.host.disk


class Mending:
    """Begins when a file of `node` is damaged. `serving` returns the running brokers of its group."""

    def __init__(self, node: str, serving: Callable[[], Mapping[str, Broker]]) -> None:
        self.node = node
        self._serving = serving
        broker = serving().get(node)
        self._mender = None if broker is None else broker.mender
        self._passes = 0 if self._mender is None else self._mender.scrubber.passes

    def _is_scrubbed(self) -> bool:
        broker = self._serving().get(self.node)
        if broker is None or broker.mender is None:
            return False
        return broker.mender.scrubber.passes >= PASSES + (self._passes if broker.mender is self._mender else 0)

    def _scrubbing_s(self) -> float:
        """The time for the scrubber's passes over a store of the group."""
        seconds = [0.0]
        for broker in self._serving().values():
            disk = _disk(broker)
            read_s = (disk.used + STEP_BYTES * len(disk.paths())) / broker.config.scrub_bytes_per_second
            seconds.append(FIRST_PASS_S + PASSES * (read_s + broker.config.scrub_pause_ms / 1000))
        return max(seconds)

    def flaws(self) -> list[str]:
        """What is wrong with the running brokers now."""
        brokers = self._serving()
        found = [f"{node}: {finding.text}" for node, broker in brokers.items() for finding in broker.damage.findings.values()]
        if not self._is_scrubbed():
            found.append(f"{self.node} has not scrubbed its store")
        elif not logs_are_equal(brokers):
            found.append("the logs differ")
        return found

    async def wait(self, is_whole: Callable[[], Awaitable[bool]]) -> MendAwaited:
        """Wait for as long as P-DMG-3 allows. The caller has ended all other faults."""
        began = trio.current_time()
        deadline = began + MENDS_S
        while True:
            flaws = self.flaws() or ([] if await is_whole() else ["the group is not whole"]) or self.flaws()
            if trio.current_time() > deadline:  # the stores may have grown, but measuring them takes long
                deadline = began + MENDS_S + self._scrubbing_s()
            if not flaws or trio.current_time() > deadline:
                return MendAwaited(self.node, tuple(flaws))
            await trio.sleep(LOOK_S)
