"""The table of `trmq dev`: asks each broker for its state and builds the rows."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import attrs
import trio

from trmq.cli.base.common import amount
from trmq.client import Client
from trmq.cluster_ops.processes.supervisor import NodeProcess, Supervisor
from trmq.errors import TrmqError

SAMPLE_S = 0.5
ANSWER_TIMEOUT_S = 1.0
RATE_S = 2.0
"""The table shows the average rate over this many seconds."""


@attrs.define
class BrokerStatus:
    """A broker's latest state. `samples` holds pairs of (seconds, messages stored so far)."""

    answers: bool = True
    max_offset: int | None = None
    """The end of its commit log, or None if that is unknown."""
    problem: str = ""
    """Why it does not follow its master, or ""."""
    leads: bool = False
    """It reports that it is the master."""
    samples: list[tuple[float, int]] = attrs.field(factory=list)

    def take(self, runtime: Mapping[str, str], now: float) -> None:
        """Record an answer to GET_BROKER_RUNTIME_INFO."""
        self.answers = True
        self.max_offset = int(runtime.get("commitLogMaxOffset") or 0)
        self.leads = runtime.get("haState") == "master"
        self.problem = "" if self.leads else runtime.get("haProblem", "")
        self.samples = [sample for sample in self.samples if sample[0] > now - RATE_S - SAMPLE_S]
        self.samples.append((now, int(runtime.get("msgPutTotalTodayNow") or 0)))

    def lost(self) -> None:
        """Forget the state of a broker that does not answer."""
        self.answers = False
        self.max_offset = None
        self.problem = ""
        self.leads = False
        self.samples.clear()

    @property
    def rate(self) -> float:
        """Messages per second. Never negative, although the broker's counter resets at midnight and at a restart."""
        if len(self.samples) < 2:
            return 0.0
        begin, first = self.samples[0]
        end, last = self.samples[-1]
        return max(0.0, (last - first) / (end - begin)) if end > begin else 0.0


async def watch(mq: Client, group: Mapping[str, NodeProcess], statuses: Mapping[str, BrokerStatus]) -> None:
    """Keep sampling one broker group. Its brokers are asked at the same time, because a lag is the difference of two answers."""
    while True:
        async with trio.open_nursery() as nursery:
            for name, member in group.items():
                nursery.start_soon(sample_broker, mq, member, statuses[name])
        await trio.sleep(SAMPLE_S)


async def sample_broker(mq: Client, member: NodeProcess, status: BrokerStatus) -> None:
    """Ask one broker for its state, and record in `status` the answer, or that there was none."""
    runtime = None
    if member.state == "up":
        with trio.move_on_after(ANSWER_TIMEOUT_S):
            try:
                runtime = await mq.admin.broker_runtime(member.node.address)
            except TrmqError:
                pass
    if runtime is None:
        status.lost()
    else:
        status.take(runtime, trio.current_time())


def rows_of(supervisor: Supervisor, statuses: Mapping[str, BrokerStatus]) -> list[dict[str, Any]]:
    """One row per node: the name server first, then the brokers by name."""
    masters = [member.node for name, member in supervisor.members.items() if is_master(member, statuses.get(name))]
    ends = {node.broker_name: statuses[node.name].max_offset for node in masters}
    return [row_of(member, statuses.get(name), ends.get(member.node.broker_name)) for name, member in sorted_members(supervisor)]


def is_master(member: NodeProcess, status: BrokerStatus | None) -> bool:
    """Whether the node is a master: by its own report if masters are elected, and otherwise by its configured broker id."""
    if member.node.elected:
        return member.state == "up" and status is not None and status.leads
    return member.node.is_broker and member.node.broker_id == 0


def sorted_members(supervisor: Supervisor) -> Sequence[tuple[str, NodeProcess]]:
    return sorted(supervisor.members.items(), key=lambda item: (item[1].node.is_broker, item[0]))


def row_of(member: NodeProcess, status: BrokerStatus | None, end: int | None) -> dict[str, Any]:
    """Build the row of one node. `status` is None for a node that is no broker.

    `end` is the end offset of the master's log, or None if it is unknown.
    """
    node = member.node
    master = is_master(member, status)
    role = ("SYNC_MASTER" if master else "SLAVE") if node.elected and member.state == "up" else node.role
    row = {"node": node.name, "role": role, "pid": member.pid or "", "address": node.address, "state": state_of(member, status)}
    own = status.max_offset if status is not None and member.state == "up" else None
    behind = "" if own is None or end is None or master else amount(max(0, end - own))
    rate = f"{status.rate:,.0f}" if status is not None and own is not None and master else ""
    return row | {"max offset": "" if own is None else f"{own:,}", "lag": behind, "in/s": rate}


def state_of(member: NodeProcess, status: BrokerStatus | None) -> str:
    """The node's state, with the reason if it is down."""
    if member.state in ("down", "stopped"):
        return f"{member.state}: {member.ended}"
    if member.state == "up" and status is not None:
        if not status.answers:
            return "no answer"
        return "not following" if status.problem else "up"
    return member.state


def problems_of(supervisor: Supervisor, statuses: Mapping[str, BrokerStatus]) -> list[str]:
    """The problems that the brokers report."""
    return [
        f"{name}: {statuses[name].problem}" for name, member in supervisor.members.items() if name in statuses and statuses[name].problem
    ]


def event_line(member: NodeProcess) -> str:
    """One line about a change of state."""
    node = member.node
    if member.state in ("starting", "up"):
        again = " again" if member.starts > 1 else ""
        return f"{node.name} {member.state}{again}: {node.role} at {node.address}, pid {member.pid}"
    return f"{node.name} {state_of(member, None)}"
