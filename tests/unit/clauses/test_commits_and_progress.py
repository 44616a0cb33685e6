"""The exemptions of P-EL-17, P-EL-18 and P-LCK-6. Each has a history just inside it, which passes, and one just outside, which fails."""

from __future__ import annotations

from math import inf

import pytest

from trmq_specs.clause import Verdict
from trmq_specs.elections import LogCommitted, MajorityServed
from trmq_specs.history import (
    BrokerStarted,
    GroupFormed,
    GroupWhole,
    History,
    NodeStopped,
    QueuesLocked,
    QueuesUnlocked,
    SyncStateSetChanged,
)
from trmq_specs.order import QueuesRefused

BROKERS = ("n0", "n1", "n2")
VOTERS = GroupFormed("vote", BROKERS, sync_flush=True)
WIPED = NodeStopped("n1", "disk", 1.0)
LONE_COMMIT = LogCommitted("n0", epoch=2, term=2, record_epoch=2, holders=frozenset({"n0"}))
QUEUES = frozenset({("T", 0)})


def stall(fault="kill", unready=()):
    """The group serves nobody while n0 stays faulty."""
    return MajorityServed(frozenset({"n0"}), fault, began=10.0, seconds=inf, unready=frozenset(unready))


def stall_with_the_set(members, fault="kill", master_epoch=1):
    """The set gets these members just after the fault."""
    first = SyncStateSetChanged("n0", 1, 1, BROKERS, (), at=1.0)
    later = SyncStateSetChanged("n0", master_epoch, 2, members, (), at=11.0)
    return [GroupFormed("controller", BROKERS, sync_flush=True), first, later, stall(fault)]


def refusal(after_s, holder="ann", releases=False):
    """A new master refuses bob a lock that the master before it has granted to `holder`."""
    events = [BrokerStarted("a0", "a", 0, "ASYNC_MASTER", False, at=0.0), QueuesLocked(holder, "a0", "g", QUEUES, 1.0)]
    events.append(BrokerStarted("a1", "a", 0, "ASYNC_MASTER", False, at=10.0))
    if releases:
        events.append(QueuesUnlocked(holder, "a1", "g", QUEUES, 11.0))
    return [*events, QueuesRefused("bob", "a1", "g", QUEUES, 10.0 + after_s)]


EDGES = {
    "P-EL-17: a lost copy counts until the group is whole": ([VOTERS, WIPED, LONE_COMMIT], [VOTERS, WIPED, GroupWhole(2.0), LONE_COMMIT]),
    "P-EL-18: the unready voter is in the majority": ([VOTERS, stall(unready=["n1"])], [VOTERS, stall(unready=["n0"])]),
    "P-EL-18: the wiped broker is in the majority": ([VOTERS, WIPED, stall()], [VOTERS, NodeStopped("n0", "disk", 1.0), stall()]),
    "P-EL-18: the group has not been whole since": ([VOTERS, WIPED, stall()], [VOTERS, WIPED, GroupWhole(2.0), stall()]),
    "P-EL-18: the set has no heir": (stall_with_the_set(("n0",)), stall_with_the_set(("n0", "n1"))),
    "P-EL-18: the lone master is not just slow": (stall_with_the_set(("n0",)), stall_with_the_set(("n0",), fault="slow")),
    "P-EL-18: no later election has emptied the set": (stall_with_the_set(("n0",)), stall_with_the_set(("n0",), master_epoch=2)),
    "P-LCK-6: the master has just started": (refusal(60), refusal(61)),
    "P-LCK-6: the former holder is another member": (refusal(5), refusal(5, holder="bob")),
    "P-LCK-6: the former holder has not released": (refusal(5), refusal(5, releases=True)),
}
"""The clause and the condition of its exemption -> the events inside it, and those outside."""


@pytest.mark.parametrize("name", EDGES)
def test_an_exemption_ends_where_its_sentence_says(name):
    clause = name.partition(":")[0]
    inside, outside = (Verdict().judge(History(tuple(events)), [clause]).broken() for events in EDGES[name])
    assert (inside, outside) == ([], [clause])
