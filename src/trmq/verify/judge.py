"""Judges a run of `trmq verify`: by the rules of `trmq_specs.checker` that a client can check, and by the producer's view of the answers.

A clause's *witnesses* are the observations that have tested it. The rules H1 to H8 are listed in `trmq_specs.checker`.
A clause without witnesses is "not exercised"; it never passes for lack of evidence. Loss is checked only for broker groups that were
readable at the end. `copies_promised` decides the meaning of SEND_OK, and the report states it with the reason.
"""

from __future__ import annotations

from collections.abc import Iterator

import attrs

from trmq_specs.checker import CLAUSES, check
from trmq_specs.citations import with_titles
from trmq_specs.clause import REGISTRY
from trmq_specs.history import LATE, ClusterEvent, History, MessageDelivered, QueueName, QueueRead, SendFinished

from .members import CONTROLLER, DOWN, SILENT, VOTE, BrokerWatcher, WatchedBroker, copies_promised
from .observer import OK, Attempt, MessageTrace, Observer
from .plan import Expect, Plan

RULES = ("H1", "H2", "H3", "H4", "H5", "H6", "H7", "H8")
HELD = "held"
VIOLATED = "violated"
UNSEEN = "not exercised"
SETTLED_S = 1.0
"""A master has noticed a stopped slave after this time."""
LATE_S = 2.0
"""An answer may come this much later than the broker's own timeout."""
AT_ONCE = 0.8
"""A fraction of slaveTimeout. An earlier answer did not wait for the timeout, however slow the machine is."""
CLOSING_S = 10.0
"""A broker that was asked to stop may still write for this long."""
NAMED = {
    "": ("brokerRole", "flushDiskType", "inSyncReplicas"),
    VOTE: ("dLegerPeers", "flushDiskType"),
    CONTROLLER: ("allAckInSyncStateSet", "flushDiskType", "inSyncReplicas"),
}
"""The settings that determine the promise, by who chooses the master."""
AS_SEEN = {
    "P-ACK-4": "Seen by the producer: a running broker answers within its slaveTimeout (or flush timeout) plus two seconds.",
    "P-ACK-8": "Seen by the producer: a send that begins and ends while too few slaves run is not answered with SEND_OK.",
    "P-ACK-9": "Seen by the producer: a SYNC_MASTER whose slaves are all down answers SLAVE_NOT_AVAILABLE without waiting.",
}
"""The client-side form of the acknowledgement clauses. Their full form needs access to disks and links."""


@attrs.frozen
class Witness:
    """One violation of a clause, with the traces of the messages involved."""

    text: str
    traces: tuple[MessageTrace, ...] = ()


@attrs.define
class Finding:
    """The result for one clause. `witnesses` counts the observations that have tested it, and `says` is its text."""

    clause: str
    says: str
    source: str
    witnesses: int = 0
    violations: list[Witness] = attrs.field(factory=list)

    @property
    def state(self) -> str:
        return VIOLATED if self.violations else HELD if self.witnesses else UNSEEN


@attrs.frozen
class Promise:
    """The assumed meaning of SEND_OK for one broker group, and the reason for it."""

    group: str
    copies: int
    text: str
    why: str


def promises(members: BrokerWatcher, plan: Plan) -> list[Promise]:
    """State what SEND_OK is taken to mean in each broker group that has a known master."""
    found = []
    for group in members.groups:
        master = members.master(group)
        if master is None:
            continue
        copies = copies_promised(master, plan.expect)
        where = "the master has it" if copies == 1 else f"the master and {copies - 1} of its slaves have it"
        where += ", on disk" if master.sync_flush else ", in the page cache at least"
        settings = ", ".join(f"{key}={master.config[key]}" for key in NAMED[master.election] if key in master.config)
        why = _reason(master, copies) if plan.expect is Expect.auto else f"--expect {plan.expect}"
        found.append(Promise(group, copies, f"SEND_OK means that {where}", f"{why}; its settings: {settings or 'unknown'}"))
    return found


def _reason(master: WatchedBroker, copies: int) -> str:
    if master.election == VOTE:
        return "a master that was elected by a vote answers after a majority has written the message"
    if master.election == CONTROLLER:
        return "under a controller, only allAckInSyncStateSet=true with inSyncReplicas above 1 promises a copy that survives a failover"
    if copies > 1:
        return "a SYNC_MASTER is documented to answer after master and slave have written the message"
    return "a master that waits for no slave answers after it has written the message"


def judge(observer: Observer, members: BrokerWatcher, plan: Plan, read: set[str], notes: list[str]) -> list[Finding]:
    """Check all clauses, and return a finding for each. Explanations for the report are appended to `notes`.

    `read` names the broker groups whose queues were read completely at the end.
    """
    report = check(History(tuple(believable(observer.events, read))))
    findings = []
    for rule in RULES:
        finding = new_finding(CLAUSES[rule])
        finding.witnesses = report.witnesses[rule]
        for violation in report.violations:
            if violation.rule == rule:
                finding.violations.append(Witness(violation.witness, named_in(violation.witness, observer)))
        findings.append(finding)
    follows_from_loss(findings, notes)
    excuse_reused_offsets(findings, used_again(observer), notes)
    return [*findings, *acknowledgements(observer, members, plan)]


def excuse_reused_offsets(findings: list[Finding], places: set[str], notes: list[str]) -> None:
    """Remove the violations of H8 (delivery) for undelivered messages that have reused an offset. `places` has their ids.

    A group need not receive a message at an offset which the group has already passed.
    """
    (given,) = (finding for finding in findings if finding.clause == CLAUSES["H8"])
    kept = [witness for witness in given.violations if not any(trace.id in places and not trace.given for trace in witness.traces)]
    if skipped := len(given.violations) - len(kept):
        given.violations = kept
        given.witnesses = given.witnesses - skipped
        notes.append(
            f"{skipped:,} messages were not delivered, because they reuse the offsets of lost messages that the group had received. "
            f"Their delivery is not promised; {CLAUSES['H1']} checks whether the loss was allowed"
        )


def follows_from_loss(findings: list[Finding], notes: list[str]) -> None:
    """Remove the violations of H2, H5 and H7 that name a lost message, so that H1 reports the loss only once.

    A lost message's offset is reused, and order relative to that message has no meaning.
    """
    by_clause = {finding.clause: finding for finding in findings}
    lost = {trace.id for witness in by_clause[CLAUSES["H1"]].violations for trace in witness.traces}
    for rule in ("H2", "H5", "H7"):
        finding = by_clause[CLAUSES[rule]]
        kept = [witness for witness in finding.violations if not any(trace.id in lost for trace in witness.traces)]
        if gone := len(finding.violations) - len(kept):
            finding.violations = kept
            finding.witnesses = finding.witnesses - gone
            notes.append(f"{gone:,} violations of {finding.clause} concern a message that {CLAUSES['H1']} says is lost: not counted twice")


def used_again(observer: Observer) -> set[str]:
    """Return the ids of the messages whose offset had earlier delivered another message, which the final read did not find."""
    before: dict[tuple[str, QueueName, int], set[str]] = {}
    there: dict[tuple[str, QueueName, int], str] = {}
    for event in observer.events:
        if isinstance(event, MessageDelivered):
            before.setdefault((event.group, event.queue, event.queue_offset), set()).add(event.id)
        elif isinstance(event, QueueRead):
            there |= {(event.group, event.queue, event.start + n): id for n, id in enumerate(event.ids)}
    found = set(there.values())
    return {id for place, id in there.items() if before.get(place, {id}) - {id} - found}


def new_finding(id: str) -> Finding:
    clause = REGISTRY[id]
    return Finding(id, AS_SEEN.get(id, clause.says), with_titles(clause.source))


def believable(events: list[ClusterEvent], read: set[str]) -> Iterator[ClusterEvent]:
    """Yield the events without the successful sends to broker groups that were not read: it is unknown what those still have."""
    for event in events:
        if isinstance(event, SendFinished) and event.group and event.group not in read:
            continue
        yield event


def named_in(text: str, observer: Observer) -> tuple[MessageTrace, ...]:
    """Return the traces of the messages whose ids occur in a violation's text."""
    words = [word.strip(",.;") for word in text.split()]
    return tuple(observer.traces[word] for word in dict.fromkeys(words) if word in observer.traces)


# --- the producer's view of acknowledgements


def acknowledgements(observer: Observer, members: BrokerWatcher, plan: Plan) -> list[Finding]:
    """Check each answer to a send against the three clauses of `AS_SEEN`, and return their findings."""
    in_time = new_finding("P-ACK-4")
    copied = new_finding("P-ACK-8")
    at_once = new_finding("P-ACK-9")
    for trace in observer.traces.values():
        for attempt in trace.attempts:
            master = members.known.get(attempt.node)
            if master is None or not attempt.ended:
                continue
            took = attempt.ended - attempt.at
            if attempt.status in LATE:
                for_disk = attempt.status == "FLUSH_DISK_TIMEOUT"
                limit = LATE_S + (master.seconds("syncFlushTimeout", 5.0) if for_disk else master.seconds("slaveTimeout", 3.0))
                in_time.witnesses += 1
                if took > limit and not stood_still(master, attempt):
                    in_time.violations.append(Witness(f"{trace.id} was answered {attempt.status} after {took:.2f} s", (trace,)))
            need = copies_promised(master, plan.expect)
            if need > 1 and attempt.status in (OK, *LATE):
                _without_slaves(trace, attempt, members, plan, need, copied, at_once)
    return [in_time, copied, at_once]


def _without_slaves(
    trace: MessageTrace, attempt: Attempt, members: BrokerWatcher, plan: Plan, need: int, copied: Finding, at_once: Finding
) -> None:
    """Judge an answered send if too few slaves were running to give it `need` copies.

    It adds to `copied` (P-ACK-8): the answer must not be SEND_OK. If all slaves were down and the master is not elected, it also adds to
    `at_once` (P-ACK-9): the master must answer without waiting for them.
    """
    slaves = [member for member in members.known.values() if member.group == attempt.group and member.address != attempt.node]
    away = [member for member in slaves if was_away(member, attempt, plan)]
    if not slaves or len(slaves) - len(away) >= need - 1:
        return
    took = attempt.ended - attempt.at
    gone = ", ".join(f"{member.address} ({was_away(member, attempt, plan)})" for member in away)
    copied.witnesses += 1
    if attempt.status == OK:
        copied.violations.append(
            Witness(
                f"{trace.id} was sent at {attempt.at:.3f} and answered SEND_OK at {attempt.ended:.3f} (queue "
                f"{attempt.group}/{attempt.queue_id} offset {attempt.offset}), all that time without {gone}: no slave can have written it",
                (trace,),
            )
        )
    waits = members.known[attempt.node].election  # an elected master must wait for a slave that may be elected
    if not waits and len(away) == len(slaves) and all(was_away(member, attempt, plan) == DOWN for member in away):
        at_once.witnesses += 1
        if attempt.status in (OK, "FLUSH_SLAVE_TIMEOUT") or _waited(members.known[attempt.node], attempt):
            said = "SEND_OK" if attempt.status == OK else attempt.status
            at_once.violations.append(Witness(f"{trace.id} was answered {said} after {took:.3f} s, while {gone} was down", (trace,)))


def _waited(master: WatchedBroker, attempt: Attempt) -> bool:
    """Whether the master has delayed its answer for most of its `slaveTimeout`.

    An attempt near the master's own outage does not count, because it includes the client's wait for a connection.
    """
    return attempt.ended - attempt.at > AT_ONCE * master.seconds("slaveTimeout", 3.0) and not stood_still(master, attempt)


def was_away(member: WatchedBroker, attempt: Attempt, plan: Plan) -> str:
    """Return DOWN or PAUSED if the broker was certainly in that state during the whole attempt, or "" if it may have been running."""
    for state, since, until in member.away:
        slack = CLOSING_S if plan.fault == "close" and state == DOWN else SETTLED_S
        if state != SILENT and since + slack <= attempt.at and attempt.ended <= until:
            return state
    return ""


def stood_still(member: WatchedBroker, attempt: Attempt) -> bool:
    """Whether the broker had an outage of any kind during the attempt, or within two seconds of it."""
    return any(since - 2.0 <= attempt.ended and attempt.at <= until + 2.0 for _, since, until in member.away)
