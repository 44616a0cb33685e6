"""# The history checker: one pass, ten rules

The history checker reads a *history* (the list of events of one run) and checks it against ten rules. These rules say what a client may
conclude from its own sends and reads, however the brokers work inside. Each message has a unique id, so the checker only needs to look ids
up. It reads a history once, and does not search for a possible order of concurrent operations (a linearization). The table gives each rule
in short. The clause in the last column has the exact statement, with its exceptions.

| Rule | Statement | Clause |
| --- | --- | --- |
| H1 | No message is lost that the broker has promised to keep. | P-LOSS-1 |
| H2 | A message is at the queue and offset that the answer to its send reported. | P-HIS-2 |
| H3 | Every stored or delivered message was sent, and its send did not fail definitely. | P-HIS-3 |
| H4 | A message is not stored more often than it was sent, and it is not sent again after its producer got a success code. | P-DUP-1 |
| H5 | A message that was read at a queue offset stays at that offset. | P-HIS-5 |
| H6 | The offsets of a queue have no gaps, and a consumer group skips no offset. | P-HIS-6 |
| H7 | If message B is sent to a queue after the answer to message A, then B is stored and delivered after A. | P-HIS-7 |
| H8 | Every consumer group receives every message, and receives it again only for a reason such as a rebalance. | P-HIS-8 |
| H9 | Only one master answers sends for a broker group. | P-HIS-9 |
| H10 | The commit logs of a master and its slaves are equal. | P-HA-1 |

Whether a message may be lost depends on the flush and replication mode, and on the faults (ref:articles#reliability). The history checker
(the test tool that checks the events of a test run) therefore computes which messages may be lost, as the page `loss` describes: a message
may be lost only if the faults of the run may have destroyed every copy that its SEND_OK promised. The checker's rules about lost, moved and
reordered messages (H1, H2, H5 and H7) excuse only these messages. A test cannot declare any further loss as allowed. Like SEND_OK, the
answers FLUSH_DISK_TIMEOUT, FLUSH_SLAVE_TIMEOUT and SLAVE_NOT_AVAILABLE count as success codes, but they do not promise that the message
survives. If the answer to a send is lost, the producer's retry can store a second copy (ref:articles#sending). The checker's rule H4 allows
only this kind of duplicate. The other rules require at-least-once delivery, in order within a queue (ref:ha-semantics#P-LOG-3, #P-LOG-4,
#P-ORD-1, #P-ORD-3, #P-ALO-1, #P-ALO-2, #P-SEND-1).

In the history checker's rules, "in order" means in the order of the queue offsets, with one exception. A concurrent (not orderly) consumer
that fails to process a message sends it back to the broker for a later retry. If no broker accepts this *send-back*, the consumer itself
retries only that message after 5 s (P-RTY-2). The checker allows this one message to arrive out of order: the later messages of the queue
need not wait for this retry, and need not be delivered again after it.

If the history checker finds a message id that was never sent, it reports a *phantom* message, not a duplicate. The checker compares the
order of the deliveries with the order of the messages in the queue, delivery by delivery. So it also notices if messages that are delivered
a second time arrive out of the queue's order. The checker uses the brokers' events if the history contains them (`SendAnswered`,
`LogSnapshot`, `FinalRead`). Otherwise it uses the client's events (`SendAttempted`, `AnswerReceived`, `SendFinished`, `MessageDelivered`,
`QueueRead`) and the faults that the testing client itself caused (`BrokerStarted`, `NodeStopped`, `NodePaused`).

**Not promised**:

- trmq promises no order between the messages of different queues.
- A message whose send did not get SEND_OK may or may not be stored.
- If there is a fault or a rebalance, a consumer group may receive a message more than once.
- The history checker (the test tool that checks the clauses of this page) does not check consumers that use a message filter, so these
  clauses promise nothing about them. The page `filters` has the promises for SQL92 filters.
- A consumer group need not get the messages before the offset at which it starts as a new group. A seek or `trmq group reset` can make a
  consumer group skip messages, or receive them again.
- The clauses of this page promise nothing about a message that retention, compaction or an operator has deleted. After a topic was deleted
  and created again, new messages may get the queue offsets of the deleted messages.
- SEND_OK promises copies of a message on one or more brokers, depending on the replication mode (P-LOSS-1). After all these copies were
  lost, a new message may get the lost message's queue offset. A consumer group that had received the lost message may never receive the new
  one.
- A message whose record was corrupted on disk may never be delivered.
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
    "A message is in the queue and at the offset that its SEND_OK reported, and no answer to another message reported the same position. "
    "The tests of this clause verify only that no other message is at that position (queue and queue offset). The tests of P-LOSS-1 "
    "verify that the message still exists. Exception: the answers to two messages, A and later B, may report the same queue and queue "
    "offset if faults after A's SEND_OK may have destroyed the master's copy of A, or if another broker has become the master. Exception: "
    "the queue offset that message A's SEND_OK reported may later contain another message, if faults may have destroyed every copy of A "
    "that this SEND_OK promised (P-LOSS-1). Exception: a delayed, scheduled or transactional message first waits in an internal topic of "
    "the broker. Its SEND_OK does not report the offset that it later gets in its own topic.",
    source="ref:ha-semantics#P-SEND-1, #P-LOG-7",
    mutants=("answers_name_another_place",),
)(rule("H2"))
clause(
    "P-HIS-3",
    "Every stored or delivered message was sent before, and its producer did not get a definite failure (an error which means that the "
    "message was not stored). Exception: a message id that nobody has sent may appear in a broker group whose commit log was corrupted on "
    "disk.",
    source="ref:ha-semantics#P-SEND-1, #D",
    mutants=("slave_renames",),
)(rule("H3"))
clause(
    "P-HIS-5",
    "A message that was read at a queue offset stays at that offset, unless later faults may have destroyed the message, or corruption on "
    "disk has altered its id.",
    source="ref:ha-semantics#P-LOG-3",
    mutants=("slave_renames",),
)(rule("H5"))
clause(
    "P-HIS-6",
    "The offsets of a queue have no gaps in any broker's commit log, and a consumer group skips no offset. Exception: consumers may skip "
    "records in a broker group whose commit log was corrupted on disk.",
    source="ref:ha-semantics#P-LOG-4, #P-ALO-2",
    mutants=("switch_skips",),
)(rule("H6"))
clause(
    "P-HIS-7",
    "If message B is sent to a queue after the send of message A to that queue was answered, then B is stored and delivered after A. "
    "Exception: a consumer may retry a message that it has failed to process, out of order. Exception: a queue offset may be used again "
    "if faults may have destroyed the message at that offset. Exception: a delayed, scheduled or transactional message enters its queue "
    "only when it is due or committed, so it may come after messages that were sent later.",
    source="ref:ha-semantics#P-ORD-1, #P-ORD-3, #P-RTY-2",
    mutants=("given_in_reverse",),
)(rule("H7"))
clause(
    "P-HIS-8",
    "A consumer group eventually receives every stored message, unless the commit log was corrupted, or the group had received another "
    "message at the same offset, which was then lost. After the group has committed its offset beyond a message, it receives that message "
    "again only in three cases: there was a rebalance since the commit, the message's broker group had a fault since the commit, or a "
    "broker told the consumer to continue at an older offset.",
    source="ref:ha-semantics#P-ALO-1, #P-DUP-1",
    mutants=("switch_skips",),
    kind="eventually",
)(rule("H8"))
clause(
    "P-HIS-9",
    "Only the latest master of a broker group answers sends with SEND_OK, and only while that master is running. Exception: a master that "
    "transfers leadership may forward a send to the new master, and return the new master's SEND_OK to the producer.",
    source="ref:ha-semantics#P-SLV-3, #P-FENCE-2",
    mutants=("slave_accepts_writes",),
)(rule("H9"))
