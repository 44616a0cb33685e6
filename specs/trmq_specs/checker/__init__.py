"""# The history checker: one pass, ten rules

These rules say what a client may conclude from its own sends and reads, however the brokers work inside. Messages have unique ids, so
lookups are enough: the checker reads a history once and does not search for a linearization.

| Rule | Statement | Clause |
| --- | --- | --- |
| H1 | No promised message is lost. | P-LOSS-1 |
| H2 | The position in an answer holds that message. | P-HIS-2 |
| H3 | Every stored or delivered message was sent, and did not fail definitely. | P-HIS-3 |
| H4 | There are no more copies than attempts, and no attempt follows a success. | P-DUP-1 |
| H5 | A message that was read at an offset stays there. | P-HIS-5 |
| H6 | The offsets of a queue have no gaps, and a group skips none. | P-HIS-6 |
| H7 | A message sent after the answer to another is stored and delivered after it. | P-HIS-7 |
| H8 | Every group gets every message, and gets it again only for a reason. | P-HIS-8 |
| H9 | Only one master answers for a group. | P-HIS-9 |
| H10 | The replicas are equal. | P-HA-1 |

The mode and the faults decide whether a message may be lost (ref:articles#reliability). H1, H2, H5 and H7 therefore apply the rules of the
page `loss` to the promised copies and the faults that really happened; a test cannot override that. FLUSH_DISK_TIMEOUT, FLUSH_SLAVE_TIMEOUT
and SLAVE_NOT_AVAILABLE are successes without a promise. A lost answer can cause a second copy (ref:articles#sending), and H4 allows only
this kind. The other rules require at-least-once delivery, in order within a queue
(ref:ha-semantics#P-LOG-3, #P-LOG-4, #P-ORD-1, #P-ORD-3, #P-ALO-1, #P-ALO-2, #P-SEND-1).

Order means the order of offsets, with one exception. If a member of a concurrent group fails with a message and no broker accepts the
send-back, the member retries only that message after 5 s (P-RTY-2). No source says that later messages come again too, or that they wait.

An id that was never sent is a phantom, not a duplicate. The checker compares orders position by position, so it also finds duplicates in
the wrong order. It uses the brokers' events if the history has them (`SendAnswered`, `LogSnapshot`, `FinalRead`). Otherwise it uses the
client's events (`SendAttempted`, `AnswerReceived`, `SendFinished`, `MessageDelivered`, `QueueRead`) and the faults that the client caused
(`BrokerStarted`, `NodeStopped`, `NodePaused`).

**Not promised**:

- An order between queues.
- That a message without SEND_OK is stored, or that it is not.
- That a group gets a message only once across a fault or a rebalance.
- Anything about consumers that filter.
- That a queue offset is not reused after all promised copies of its message were lost, or that a group which got the old message also gets
  the new one.
- Delivery of records that were corrupted on disk.
"""

from __future__ import annotations

from collections.abc import Iterator

from trmq_specs.clause import Check, clause, once_per_history
from trmq_specs.history import History

from .one_pass import check
from .queues import GroupProgress
from .report import CLAUSES, Report, Violation

__all__ = ["CLAUSES", "GroupProgress", "Report", "Violation", "check"]

_report_of = once_per_history(check)


def rule(name: str) -> Check:
    """Turn the rule with this name, such as "H2", into the check of a clause. All rules share one pass over the history."""

    def checked(history: History) -> Iterator[tuple[object, bool]]:
        report = _report_of(history)
        broken = [violation for violation in report.violations if violation.rule == name]
        yield from ((violation.witness, False) for violation in broken)
        # The report only counts the cases in which the rule held, so its name stands for each of them.
        yield from ((name, True) for _ in range(report.witnesses[name] - len(broken)))

    # A clause belongs to the page that is the module of its check.
    checked.__module__ = __name__
    return checked


clause(
    "P-HIS-2",
    "The queue and offset that SEND_OK named hold that message, and no other answer named the same position. Exception: later faults may "
    "have destroyed the master's copy (P-LOSS-1).",
    source="ref:ha-semantics#P-SEND-1, #P-LOG-7",
    mutants=("answers_name_another_place",),
)(rule("H2"))
clause(
    "P-HIS-3",
    "Every stored or delivered message was sent before, and its producer did not get a definite failure. Exception: an unknown id in a "
    "broker group whose log was corrupted on disk.",
    source="ref:ha-semantics#P-SEND-1, #D",
    mutants=("slave_renames",),
)(rule("H3"))
clause(
    "P-HIS-5",
    "A message that was read at an offset stays there, unless later faults may have destroyed it, or corruption has altered its id.",
    source="ref:ha-semantics#P-LOG-3",
    mutants=("slave_renames",),
)(rule("H5"))
clause(
    "P-HIS-6",
    "The offsets of a queue have no gaps in any log, and a consumer group skips none. Consumers may skip records in a broker group whose "
    "log was corrupted on disk.",
    source="ref:ha-semantics#P-LOG-4, #P-ALO-2",
    mutants=("switch_skips",),
)(rule("H6"))
clause(
    "P-HIS-7",
    "A message sent to a queue after the answer to another message is stored and delivered after that one. Exception: a member may retry "
    "a failed message out of order. An offset may be used again if faults may have destroyed its message.",
    source="ref:ha-semantics#P-ORD-1, #P-ORD-3, #P-RTY-2",
    mutants=("given_in_reverse",),
)(rule("H7"))
clause(
    "P-HIS-8",
    "A group eventually gets every stored message, unless the log was corrupted or the group got a lost message at that offset. It gets a "
    "committed message again only after a rebalance or a fault of that broker group since the commit, or if a broker gave the member an "
    "older offset.",
    source="ref:ha-semantics#P-ALO-1, #P-DUP-1",
    mutants=("switch_skips",),
    kind="eventually",
)(rule("H8"))
clause(
    "P-HIS-9",
    "Only the latest master of a group answers SEND_OK, and only while it is up.",
    source="ref:ha-semantics#P-SLV-3, #P-FENCE-2",
    mutants=("slave_accepts_writes",),
)(rule("H9"))
