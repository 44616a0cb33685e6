"""The faults that a cluster must survive, by name."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence

import attrs

from trmq_lab.testbed import damage, hindrances, stops
from trmq_lab.testbed.cluster import Testbed
from trmq_lab.testbed.plan import DAMAGE, MODES, NEARLY_FULL, UNREADABLE, Plan
from trmq_lab.testbed.scripted import Strike

REPLICATED = tuple(mode for mode in MODES if mode != "single")


@attrs.frozen
class Kind:
    """`apply` returns whether the fault struck. A `slow` one may wait for a failover, and may heal all other faults first."""

    text: str
    apply: Callable[[Strike], bool | Awaitable[bool]]
    targets: Callable[[Testbed], Sequence[str]]
    modes: tuple[str, ...] = MODES
    needs: Callable[[Plan], bool] = lambda plan: True
    slow: bool = False

    def possible(self, plan: Plan) -> bool:
        return plan.mode in self.modes and self.needs(plan)


def _running(bed: Testbed) -> list[str]:
    return [node for node in bed.nodes if bed.world.is_up(node)]


def _brokers(bed: Testbed) -> list[str]:
    return [node for node in bed.brokers if node in bed.serving]


def _slaves(bed: Testbed) -> list[str]:
    return [node for node in _brokers(bed) if bed.serving[node].is_slave]


def _with_data(bed: Testbed) -> list[str]:
    return [node for node in _running(bed) if node not in ("names", "proxy")]


def _with_clients(bed: Testbed) -> list[str]:
    return [node for node in _running(bed) if node not in bed.controllers]


def _with_a_copy(bed: Testbed) -> list[str]:
    """The nodes whose data another node has too."""
    if bed.plan.async_master:
        return _slaves(bed)
    return _with_data(bed) if bed.plan.controllers > 1 else _brokers(bed)


def _may_lose_power(bed: Testbed) -> list[str]:
    return _running(bed) if bed.plan.sync_flush or not bed.plan.async_master else _slaves(bed)


FAULTS: Mapping[str, Kind] = {
    "kill": Kind("kill -9", stops.kill, _running),
    "stop": Kind("an orderly stop", stops.stop, _brokers),
    "pause": Kind("a paused process", hindrances.pause, _running),
    "power": Kind("a power cut", stops.power, _may_lose_power, needs=lambda plan: plan.sync_flush or plan.brokers > 1, slow=True),
    "blackout": Kind("a power cut of many nodes", stops.blackout, _brokers, needs=lambda plan: plan.sync_flush or plan.reckless, slow=True),
    "disk": Kind("a wiped node", stops.wipe, _with_a_copy, REPLICATED, needs=lambda plan: not plan.reckless, slow=True),
    "away": Kind("a node is away for long", stops.away, _with_data),
    "group-down": Kind("a whole broker group is down", stops.group_down, _brokers),
    "isolate": Kind("a node is cut off", hindrances.isolate, _running),
    "cut": Kind("only some peers reach a node", hindrances.cut, _running),
    "one-way": Kind("a node only sends, or only receives", hindrances.one_way, _running),
    "split": Kind("the network falls into two halves", hindrances.split, _running),
    "client-cut": Kind("clients do not reach a node", hindrances.client_cut, _with_clients),
    "reset": Kind("connections are reset", hindrances.reset, _running),
    "slow-link": Kind("slow links", hindrances.slow_link, _running),
    "busy": Kind("a very busy machine", hindrances.busy, _running),
    "slow-disk": Kind("a slow disk", hindrances.slow_disk, _with_data),
    "hung-disk": Kind("a disk hangs", hindrances.hung_disk, _with_data),
    "full": Kind("a full disk", hindrances.full, _brokers, needs=lambda plan: NEARLY_FULL not in plan.kinds),
    NEARLY_FULL: Kind("a slave's disk is nearly full", hindrances.nearly_full, _slaves, REPLICATED, lambda plan: NEARLY_FULL in plan.kinds),
    "descriptors": Kind("no free descriptors", hindrances.descriptors, _brokers),
    UNREADABLE: Kind("reads fail", hindrances.unreadable, _brokers, slow=True),
    "write-fails": Kind("a write or an fsync fails", hindrances.write_fails, _brokers),
    "jump": Kind("a clock steps by an hour, and back", hindrances.jump, _running),
    "wrong-clock": Kind("one clock stays wrong", hindrances.wrong_clock, _running),
    "rolling-restart": Kind("a rolling restart", stops.rolling_restart, _brokers, slow=True),
    "transfer": Kind("the master hands over", stops.transfer, _slaves, REPLICATED, slow=True),
    "new-address": Kind("a new address behind a host name", stops.new_address, _with_data, needs=lambda plan: plan.host_names),
    "garbage": Kind("garbage from a stranger", hindrances.garbage, _running),
    "no-names": Kind("a broker loses only the name server", hindrances.no_names, _brokers),
    "slow-work": Kind("a disk is slow in one kind of work", hindrances.slow_work, _brokers),
    DAMAGE: Kind("a file changes, shrinks or vanishes", damage.damage, _brokers, REPLICATED, lambda plan: DAMAGE in plan.kinds, slow=True),
}
TAKE_DATA = ("power", "blackout", "disk")
"""These wait until damaged files are mended, because together they might take each copy."""


def possible(plan: Plan) -> tuple[str, ...]:
    return tuple(name for name, kind in FAULTS.items() if kind.possible(plan))
