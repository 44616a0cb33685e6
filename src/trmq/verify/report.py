"""The report of `trmq verify`, as text for people and as JSON for programs. It never says that an unobserved clause held."""

from __future__ import annotations

from collections import Counter
from typing import Any

from .judge import HELD, UNSEEN, VIOLATED, Finding, Witness
from .observer import FAILED, OK, UNKNOWN, MessageTrace
from .run import Result

EXAMPLES_MAX = 3
"""The most violations that are shown for one clause."""
WIDTH = 9
"""The width of the text's first column, which has the labels."""


def counts(result: Result) -> dict[str, Any]:
    """The run's numbers of messages, attempts and deliveries, and its longest time without a "stored" answer."""
    traces = result.observer.traces.values()
    outcomes = Counter("SEND_OK" if trace.outcome == OK else trace.outcome for trace in traces if trace.outcome)
    longest, since = result.observer.longest_gap(result.sent_until)
    return {
        "sent": len(traces),
        "outcomes": dict(sorted(outcomes.items())),
        "attempts": sum(len(trace.attempts) for trace in traces),
        "read_at_the_end": result.read_count,
        "given_to_consumers": len(result.observer.had),
        "deliveries": sum(len(trace.given) for trace in traces),
        "longest_time_without_an_answer_s": round(longest, 3),
        "it_began_at_s": round(since, 3),
    }


def trace_dict(trace: MessageTrace) -> dict[str, Any]:
    return {
        "id": trace.id,
        "unique_key": trace.key,
        "outcome": "SEND_OK" if trace.outcome == OK else trace.outcome,
        "attempts": [
            {
                "sent_at": round(a.at, 3),
                "answered_at": round(a.ended, 3),
                "node": a.node,
                "queue": f"{a.group}/{a.queue_id}",
                "offset": a.offset,
                "answer": "SEND_OK" if a.status == OK else a.status,
                "problem": a.problem,
            }
            for a in trace.attempts
        ],
        "given": [
            {"at": round(at, 3), "to": who, "queue": f"{group}/{queue}", "offset": offset} for at, who, group, queue, offset in trace.given
        ],
    }


def finding_dict(finding: Finding) -> dict[str, Any]:
    return {
        "clause": finding.clause,
        "says": finding.says,
        "source": finding.source,
        "state": finding.state,
        "witnesses": finding.witnesses,
        "violations": len(finding.violations),
        "examples": [
            {"witness": witness.text, "messages": [trace_dict(trace) for trace in witness.traces]}
            for witness in finding.violations[:EXAMPLES_MAX]
        ],
    }


def to_dict(result: Result) -> dict[str, Any]:
    """The whole report, for JSON."""
    plan = result.plan
    return {
        "verdict": result.verdict,
        "exit_code": result.exit_code,
        "problem": result.problem,
        "interrupted": result.interrupted,
        "date": result.date,
        "seconds": round(result.seconds, 1),
        "topic": plan.topic,
        "kept": plan.keep,
        "notes": result.notes,
        "brokers": [
            {
                "address": member.address,
                "group": member.group,
                "broker_id": member.broker_id,
                "version": member.version,
                "state": member.state,
                "settings": {key: member.config[key] for key in SETTINGS if key in member.config},
            }
            for member in result.members
        ],
        "promises": [{"group": p.group, "copies": p.copies, "text": p.text, "why": p.why} for p in result.promises],
        "plan": {
            "namesrv": plan.namesrv,
            "duration": plan.duration,
            "rate": plan.rate,
            "kill": plan.kill,
            "restart": plan.restart,
            "pause": plan.pause,
            "resume": plan.resume,
            "period": plan.period,
            "down": plan.down,
            "fault": plan.fault,
            "expect": str(plan.expect),
        },
        "messages": counts(result),
        "faults": [
            {"kind": f.kind, "at": round(f.at, 3), "mended": round(f.mended, 3), "back": f.back and round(f.back, 3), "struck": f.struck}
            for f in result.faults
        ],
        "clauses": [finding_dict(finding) for finding in result.findings],
    }


SETTINGS = ("brokerRole", "flushDiskType", "inSyncReplicas", "minInSyncReplicas", "slaveReadEnable", "slaveTimeout")
"""The settings of each broker that the JSON report shows."""


def to_text(result: Result) -> str:
    lines = [
        f"{'cluster':<{WIDTH}} {result.plan.namesrv}: "
        + ", ".join(f"{m.address} {m.group}/{m.broker_id} {m.role}{' ' + m.version if m.version else ''}" for m in result.members),
        *(f"{'judged' if not n else '':<{WIDTH}} {p.group}: {p.text} ({p.why})" for n, p in enumerate(result.promises)),
        *_messages(result),
        *_faults(result),
        "",
        *(line for finding in result.findings for line in _clause(finding)),
        "",
        *(f"note: {note}" for note in result.notes),
        _last(result),
    ]
    return "\n".join(lines)


def _messages(result: Result) -> list[str]:
    found = counts(result)
    names = {FAILED: "certainly not stored", UNKNOWN: "unknown"}
    outcomes = ", ".join(f"{count:,} {names.get(status, status)}" for status, count in found["outcomes"].items())
    gap = f"; no answer for {found['longest_time_without_an_answer_s']:.2f} s at most, from {found['it_began_at_s']:.1f} s on"
    said = f"{outcomes or 'none was answered'}{gap if result.observer.acks else ''}"
    return [
        f"{'messages':<{WIDTH}} {found['sent']:,} sent in {result.sent_until - result.observer.sent_from:.0f} s: {said}",
        f"{'':<{WIDTH}} {found['read_at_the_end']:,} read at the end; {found['given_to_consumers']:,} delivered to consumers, "
        f"in {found['deliveries']:,} deliveries",
    ]


def _faults(result: Result) -> list[str]:
    if not result.faults:
        return [f"{'faults':<{WIDTH}} none"]
    lines = []
    for number, fault in enumerate(result.faults):
        hit = ", ".join(f"{address} {state}" for address, state in sorted(fault.struck.items())) or "no broker stopped answering"
        back = f", a master again at {fault.back:.1f} s" if fault.back is not None else ", and no master came back" if fault.mended else ""
        mended = f"; undone at {fault.mended:.1f} s{back}" if fault.mended else ""
        lines.append(f"{'' if number else 'faults':<{WIDTH}} {fault.kind} at {fault.at:.1f} s: {hit}{mended}")
    return lines


def _clause(finding: Finding) -> list[str]:
    """The lines for one clause: its state, and the first examples if it was violated."""
    noun = "witness" if finding.witnesses == 1 else "witnesses"
    count = f"{finding.witnesses:,} {noun}" if finding.state == HELD else ""
    if finding.state == VIOLATED:
        count = f"{len(finding.violations):,} of {finding.witnesses:,} witnesses"
    lines = [f"{finding.clause:<{WIDTH}} {finding.state:<13} {count:<24} {finding.says}"]
    if finding.state == VIOLATED:
        lines.append(f"{'':<{WIDTH}} (source: {finding.source})")
        lines += [f"{'':<{WIDTH}} - {line}" for witness in finding.violations[:EXAMPLES_MAX] for line in _witness(witness)]
        if len(finding.violations) > EXAMPLES_MAX:
            lines.append(f"{'':<{WIDTH}}   and {len(finding.violations) - EXAMPLES_MAX:,} more")
    return lines


def _witness(witness: Witness) -> list[str]:
    """The lines for one violation: its text, and the traces of its first two messages."""
    return [witness.text, *(f"  {_describe(trace)}" for trace in witness.traces[:2])]


def _describe(trace: MessageTrace) -> str:
    """One line with the attempts to send a message, and its deliveries."""
    attempts = "; ".join(
        f"sent at {a.at:.3f} s to {a.group}/{a.queue_id} at {a.node}, "
        + (
            f"{'SEND_OK' if a.status == OK else a.status} at {a.ended:.3f} s" + (f" as offset {a.offset}" if a.offset >= 0 else "")
            if a.status
            else "not answered"
        )
        for a in trace.attempts
    )
    given = (
        f"delivered {len(trace.given)} times, first to {trace.given[0][1]} at {trace.given[0][0]:.3f} s"
        if trace.given
        else "never delivered"
    )
    return f"{trace.id} (unique key {trace.key}): {attempts}; {given}"


def _last(result: Result) -> str:
    """The report's last line, which sums up the clauses."""
    held = sum(finding.state == HELD for finding in result.findings)
    unseen = sum(finding.state == UNSEEN for finding in result.findings)
    broken = [finding.clause for finding in result.findings if finding.state == VIOLATED]
    parts = [f"{held} clauses held"] + ([f"{unseen} not exercised"] if unseen else [])
    tally = f"violated: {', '.join(broken)}" if broken else ", ".join(parts)
    if result.interrupted:
        return f"interrupted; until then {tally}"
    if result.problem:
        return f"{result.problem}; until then {tally}"
    return tally if broken else f"held: {tally}"
