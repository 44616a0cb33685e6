"""# Message loss: which faults may lose which messages

There are six faults (ref:articles#reliability): (1) the broker stops cleanly, (2) the broker crashes, (3) the operating system crashes, (4)
the power fails, (5) the machine cannot start again, (6) the disk is destroyed. Faults 1 to 4 lose no message or a few, depending on the
flush mode. Faults 5 and 6 lose everything on that machine. In these two cases, asynchronous replication saves most messages, and
synchronous replication saves all. A SYNC_MASTER and its slave, both with ASYNC_FLUSH, survive the failure of one machine
(ref:articles#practice).

SEND_OK promises that certain copies of the message exist. For a message with WAIT=false, it promises only a copy in the master's page
cache. For other messages, the table lists the copies. Each copy is either in the operating system's page cache, or durable on disk:

| SEND_OK from | Promised copies |
| --- | --- |
| any master | the master's copy: in the page cache, or durable under SYNC_FLUSH |
| a SYNC_MASTER that needs k copies | also the copies of k-1 slaves, each according to that slave's own flush mode |

Faults destroy copies of a message. A message that got SEND_OK is readable while one of the copies that this SEND_OK promised (the master's,
and those of the slaves for which a SYNC_MASTER waited) remains on a broker that still exists. Otherwise the message may be lost. Under
ASYNC_FLUSH, the checks of this page count a copy as durable once its broker has run for 10.5 s, without a stop or a pause, after the
SEND_OK. The promises use this longer time, although a broker flushes every 0.5 s by default.

A slave's copy of a message exists from the moment at which the slave has written the record and reported that to the master. The master's
SEND_OK follows a little later. So if the slave loses the record between these two moments, as in a power cut, that counts as the loss of a
copy that the SEND_OK promises. It does not matter whether the master's machine fails before or after the slave's (ref:ha-semantics#B3). A
message may be lost only when all promised copies are lost. A slave's fault before the SEND_OK does not count towards that in three cases:
the fault came before the slave's write, the slave wrote the record again afterwards, or the promised number of other slaves still have the
record.

The function `may_lose` in the source code of this specification says, for each fault of the master, which messages may be lost. It applies
the stricter rules of this page to the cases that are listed for Apache RocketMQ in ref:ha-semantics#B.

**Not promised**:

- trmq promises nothing about a message whose send was not answered with SEND_OK.
- A message may be lost if overlapping faults destroy all the copies that its SEND_OK promised.
- A message may be lost if the operator makes a slave that lacks the message the master, as with `trmq ha promote`.
- A message may be lost if a master has lost the end of its log with that message, and then accepts new messages together with a slave that
  also lacks this part of the log. That is so even if another slave had copied the message.
- A message may be unreadable while the only broker that has it is down.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import get_args

from .clause import STOPS, Witnesses, clause, once_per_history, reachable
from .history import (
    AckSent,
    BrokerStarted,
    FinalRead,
    History,
    LogCorrupted,
    NodePaused,
    NodeResumed,
    NodeStopped,
    SendAnswered,
    SendReceived,
    SlaveConnected,
)

ARTICLE = "ref:articles#reliability"
FLUSHED_S = 10.5
"""After a broker has run for this long, a copy in its page cache counts as durable."""
TAKES_CACHE = frozenset({"os", "power"})
"""The kinds of stop that destroy the page cache."""
TAKES_ALL = frozenset({"machine", "disk"})
"""The kinds of stop that destroy durable copies too."""


# The arguments of `may_lose`: the deployments, the faults of the master, and the two ways in which such a fault ends.
SINGLE = "single master"
MASTERS = "several masters"
ASYNC_PAIR = "asynchronous pair"
SYNC_PAIR = "synchronous pair"
MODES = (SINGLE, MASTERS, ASYNC_PAIR, SYNC_PAIR)
FAULTS = ("close", "kill", "os", "power", "machine", "disk", "power of both")
RETURNS = "it returns"
PROMOTED = "its slave is made master"


def may_lose(mode: str, sync_flush: bool, fault: str, ending: str) -> str:
    """Which of the messages acknowledged just before the master's fault may be lost (ref:ha-semantics#B).

    "": none. "W": the unflushed ones. "R": the unreplicated ones. "W and R": those that are both. "all": all of the group; only this result
    includes messages older than the flush and replication delays. A slave replaces a master that returns with a shorter log.
    """
    cache_lost = fault in ("os", "power", "power of both") and not sync_flush
    if mode in (SINGLE, MASTERS):
        return "all" if fault in ("machine", "disk") else "W" if cache_lost else ""
    if mode == SYNC_PAIR:
        return "W" if fault == "power of both" and not sync_flush else ""
    if ending == PROMOTED:
        return "R"
    return ("W" if fault == "power of both" else "W and R") if cache_lost else ""


@dataclass
class Owed:
    """Model: a message answered with SEND_OK, and how many of its copies later faults may have destroyed."""

    told: SendAnswered
    master: BrokerStarted
    slaves: int  # at least this many slaves had written it
    slaves_durable: bool  # all slaves use SYNC_FLUSH
    flushed: set[str] = field(default_factory=set)  # the nodes whose copy was durable when they stopped or paused
    since: dict[str, float] = field(default_factory=dict)  # node → since when it can flush; infinite while it is paused or down
    own_gone: bool = False  # a fault destroyed the master's copy, or another member became the master
    own_struck: bool = False  # a fault destroyed the master's copy
    slaves_gone: set[str] = field(default_factory=set)  # the slaves whose copy may be lost
    leads: str = ""  # the node that has last started as the master since the answer

    def replaced(self, event: BrokerStarted) -> None:
        """A member became the master. Records that only the previous master has are no longer in the group's log."""
        # The new master lacks the record, so the copy of a slave that was promoted before it is lost too.
        if self.own_struck and event.log_end < self.told.end:
            self.slaves_gone |= {self.leads} - {"", event.node, self.master.node}
        self.own_gone |= event.node != self.master.node
        self.leads = event.node

    def stands_still(self, node: str, at: float, until: float) -> None:
        """Notes that the node flushes nothing from `at` to `until`, because it is paused or down."""
        self.flushed |= {node} if self.flushed_by(node, at) else set()
        self.since[node] = until

    def flushed_by(self, node: str, at: float) -> bool:
        return node in self.flushed or at - self.since.get(node, self.told.at) >= FLUSHED_S

    def hit(self, event: NodeStopped) -> None:
        """Notes the copy that this stop of a member destroys, if any."""
        own = event.node == self.master.node
        durable = self.flushed_by(event.node, event.at) or (self.master.sync_flush if own else self.slaves_durable)
        if event.how in TAKES_ALL or (event.how in TAKES_CACHE and not durable):
            self.own_gone = self.own_gone or own
            self.own_struck = self.own_struck or own
            self.slaves_gone |= {event.node} - {self.master.node}

    @property
    def may_be_lost(self) -> bool:
        return self.own_gone and len(self.slaves_gone) >= self.slaves


Fault = BrokerStarted | NodeStopped | NodePaused | NodeResumed | LogCorrupted
"""The events that can destroy a copy or delay its flush."""


SlaveEvent = tuple[int, float, Fault | None]
"""(position in the history, time, fault) of a slave. None in place of a fault: the slave truthfully reported the record."""


class Copies:
    """Remembers the reports of slaves and the faults of nodes, to tell which copies were lost before a SEND_OK.

    A slave may write and report a record, and lose it in a fault before the master answers. `step` must get every relevant event.
    """

    def __init__(self) -> None:
        self.moment = 0
        """Counts the events. It orders reports and faults that have the same time."""
        self.slaves: dict[int, str] = {}
        """Connection -> its slave."""
        self.links: dict[str, list[int]] = {}
        """Master -> its connections since its start."""
        self.said: dict[int, list[tuple[int, int, float]]] = {}
        """Connection -> (end, moment, at) of each report that raised the end."""
        self.faults: dict[str, list[tuple[int, Fault]]] = {}
        """Node -> (moment, event) of each of its faults."""
        self.corrupted: set[str] = set()
        """The nodes whose log is corrupted, until their disk is replaced."""

    def step(self, event: SlaveConnected | AckSent | Fault) -> None:
        self.moment += 1
        if isinstance(event, AckSent):
            said = self.said.setdefault(event.session, [])
            # A report counts only as far as the slave really has the log.
            end = min(event.offset, event.held)
            if not said or end > said[-1][0]:
                said.append((end, self.moment, event.at))
        elif isinstance(event, SlaveConnected):
            self.slaves[event.session] = event.slave
            self.links.setdefault(event.master, []).append(event.session)
        else:
            faults = self.faults.setdefault(event.node, [])
            faults.append((self.moment, event))
            if isinstance(event, BrokerStarted):
                self.links.pop(event.node, None)
            elif isinstance(event, LogCorrupted):
                self.corrupted.add(event.node)
            elif isinstance(event, NodeStopped) and event.how == "disk":
                self.corrupted.discard(event.node)
            # The node's next start may truncate its log at the damage, so each stop counts as a new corruption.
            elif isinstance(event, NodeStopped) and event.node in self.corrupted:
                faults.append((self.moment, LogCorrupted(event.node, event.at)))

    def of(self, told: SendAnswered) -> dict[str, list[SlaveEvent]]:
        """For each slave that reported this answer's record to this master: those reports, and the slave's later faults.

        The result is empty if no such slave had a fault.
        """
        found: dict[str, list[SlaveEvent]] = {}
        for session in self.links.get(told.node, ()) if told.end else ():
            said = self.said.get(session, [])
            first = bisect_left(said, told.end, key=lambda word: word[0])
            if first < len(said):
                found.setdefault(self.slaves[session], []).append((*said[first][1:], None))
        struck = False
        for slave, words in found.items():
            begun = min(words)[0]
            faults = self.faults.get(slave, [])
            for moment, fault in reversed(faults):
                if moment < begun:
                    break
                struck = True
                words.append((moment, fault.at, fault))
        return found if struck else {}


def promised_copies(
    told: SendAnswered,
    master: BrokerStarted,
    waited: bool,
    slaves: Iterable[BrokerStarted],
    copies: dict[str, list[SlaveEvent]] | None = None,
) -> Owed:
    """The copies that a SEND_OK promises: the master's, and those of `need` - 1 slaves if a SYNC_MASTER waited.

    `waited` is False if the master waited for neither flush nor slaves. `copies` comes from `Copies.of`, and shows which of the slaves'
    copies are already lost.
    """
    waits = master.role == "SYNC_MASTER" and waited
    told_by = master if waited else replace(master, sync_flush=False)
    debt = Owed(told, told_by, (master.need or 2) - 1 if waits else 0, all(slave.sync_flush for slave in slaves))
    gone = {slave for slave, words in (copies or {}).items() if _gone(debt, slave, words)}
    # A fault before the answer counts only if fewer than the promised number of slaves still have the record.
    if len(copies or ()) - len(gone) < debt.slaves:
        debt.slaves_gone |= gone
    return debt


def _gone(debt: Owed, slave: str, words: list[SlaveEvent]) -> bool:
    """Whether a slave that had written the record has lost it."""
    copy: Owed | None = None
    for _, at, fault in sorted(words, key=lambda word: word[0]):
        if fault is None:
            # The slave has written the record, for the first time or again after a loss. The time until its flush begins now.
            if copy is None or copy.slaves_gone:
                copy = replace(debt, flushed=set(), since={slave: at}, slaves_gone=set())
        elif copy is not None and not (isinstance(fault, BrokerStarted) and fault.broker_id == 0):
            strike(copy, fault, debt.master.group)
    return copy is not None and bool(copy.slaves_gone)


def strike(debt: Owed, fault: Fault, group: str) -> None:
    """Applies a fault to the promised copies, and changes `debt`. `group` is the group of the faulty node."""
    ours = group == debt.master.group
    match fault:
        case BrokerStarted(node=node, at=at):
            if ours and fault.broker_id == 0:
                debt.replaced(fault)
            debt.stands_still(node, at, at)
        case NodePaused(node=node, at=at):
            debt.stands_still(node, at, float("inf"))
        case NodeResumed(node=node, at=at):
            debt.stands_still(node, at, at)
        case NodeStopped(node=node, at=at):
            if ours:
                debt.hit(fault)
            debt.stands_still(node, at, float("inf"))  # until it is started again
        case LogCorrupted(node=node, at=at):
            if ours:
                debt.hit(NodeStopped(node, "disk", at))


def after(debt: Owed, faults: Iterable[tuple[Fault, str]]) -> Owed:
    """The promised copies after these faults; `debt` stays unchanged. Each fault comes with the group of its node."""
    left = replace(debt, flushed=set(debt.flushed), since=dict(debt.since), slaves_gone=set(debt.slaves_gone))
    for fault, group in faults:
        strike(left, fault, group)
    return left


def promise(debt: Owed, faults: Iterable[tuple[Fault, str]]) -> bool:
    """Whether a message must still be readable after these faults. Every check of loss uses this rule."""
    return not after(debt, faults).may_be_lost


@dataclass
class Masters:
    """Model: the brokers that have started, and which copies of a message a master promises when it answers a send with SEND_OK."""

    serving: dict[str, BrokerStarted] = field(default_factory=dict)  # node → its latest start, even if it has stopped since
    unwaited: set[tuple[str, str]] = field(default_factory=set)  # (message, node) of each send with WAIT=false
    copies: Copies = field(default_factory=Copies)

    def step(self, event: object) -> None:
        match event:
            case SlaveConnected() | AckSent():
                self.copies.step(event)
            case SendReceived(wait=False):
                self.unwaited.add((event.id, event.node))
            case BrokerStarted() | NodeStopped() | NodePaused() | NodeResumed() | LogCorrupted():
                if isinstance(event, BrokerStarted):
                    self.serving[event.node] = event
                self.copies.step(event)

    def promised_copies(self, told: SendAnswered, *, waited: bool) -> Owed:
        """The copies that this answer promises. A send with WAIT=false counts as not `waited`."""
        master = self.serving[told.node]
        slaves = [one for one in self.serving.values() if one.group == master.group and one.role == "SLAVE"]
        return promised_copies(told, master, waited and (told.id, told.node) not in self.unwaited, slaves, self.copies.of(told))


def owed(history: History) -> Iterator[tuple[Owed, bool]]:
    """Yields the copies of each message answered with SEND_OK after all faults, and whether the final read found it."""
    masters = Masters()
    debts: list[Owed] = []
    for event in history.of(SlaveConnected, AckSent, SendReceived, SendAnswered, FinalRead, *get_args(Fault)):
        masters.step(event)
        if isinstance(event, SendAnswered) and event.status == "OK" and event.node in masters.serving:
            debts.append(masters.promised_copies(event, waited=True))
        elif isinstance(event, Fault) and event.node in masters.serving:
            group = masters.serving[event.node].group
            for debt in debts:
                strike(debt, event, group)
                # The node's next start may truncate its log at the damage, so each stop counts as a new corruption.
                if isinstance(event, NodeStopped) and event.node in masters.copies.corrupted:
                    strike(debt, LogCorrupted(event.node, event.at), group)
        elif isinstance(event, FinalRead):
            found = set(event.ids)
            yield from ((debt, debt.told.id in found) for debt in debts)


@once_per_history
def outcomes(history: History) -> list[tuple[SendAnswered, bool, bool]]:
    """(answer, was found, may be lost) for each SEND_OK."""
    return [(debt.told, found, debt.may_be_lost) for debt, found in owed(history)]


@clause(
    "P-LOSS-1",
    "A message that was answered with SEND_OK is still readable at the end of the test run, unless later faults destroyed every copy that "
    "the answer promised. SEND_OK promises the master's copy. If a SYNC_MASTER needs k copies, SEND_OK also promises the copies of k-1 "
    "slaves. Exception: if a broker's log is corrupted, each stop of that broker may destroy its copy of a message, until its disk is "
    "replaced. Exception: a message need not be readable after retention has deleted it. Exception: a message may be lost if an operator "
    "makes a slave that lacks the message the master, as with `trmq ha promote`. That counts as the destruction of the former master's "
    "copy. Exception: for a message with the property WAIT=false, SEND_OK promises only a copy in the master's page cache.",
    source=ARTICLE,
    mutants=("ack_before_report", "report_before_write", "longer_slave_accepted", "ack_before_the_flush"),
    upstream="broken in the cases marked in ref:ha-semantics#B",
    faults=(*STOPS, "machine", "disk"),
)
def nothing_owed_is_lost(history: History) -> Witnesses:
    return ((answer, found or excused) for answer, found, excused in outcomes(history))


@reachable(
    "P-LOSS-2",
    "A message that was answered with SEND_OK can be lost if faults destroy every copy that the answer promised (P-LOSS-1). For example, a "
    "power cut can destroy the only copy at a master that has no slave and uses ASYNC_FLUSH.",
    source=ARTICLE,
    faults=("os-crash", "power", "machine", "disk"),
)
def lost(history: History) -> Iterator[object]:
    return (answer for answer, found, excused in outcomes(history) if excused and not found)
