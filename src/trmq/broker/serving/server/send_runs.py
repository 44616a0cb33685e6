"""The fast path of producers: decides which of their requests the Rust kernel may store without the Python handlers.

One read from a socket often has many requests. The kernel cuts the consecutive sends and transaction commits out of it as a *run*. It
encodes their records and their answers in one call, and Python appends the records to the log's next write.

The kernel takes only *plain* requests: those that need no decision but the ones in this file. These are ordinary messages and batches, and
with `Waiting` also timers, half messages (the first step of a transaction) and commits (its second step).

**Nothing is refused here.** The run stops at the first request that is not plain. That request goes to its Python handler, which stores it
or words the refusal, and the run goes on behind it. So `handlers.produce` is the reference implementation, and returning None is always
safe. Tests compare the bytes of both paths.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import TYPE_CHECKING

from trmq.broker.base.commit.pending_acks import RunAnswer, Stored
from trmq.broker.base.latest import Latest
from trmq.broker.features.dedup.recent_keys import key_hash
from trmq.broker.services.write.put_hooks import PutHooks
from trmq.broker.serving.handlers.produce.fast_paths import OF_HOOKS
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.message import PRODUCER_GROUP, TIMERS, TRAN_MSG
from trmq.remoting import Connection
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command, plain_ok
from trmq.wire.frame import FrameRun

if TYPE_CHECKING:
    from trmq._kernel import Sends, Waiting

END_TRANSACTION = int(RequestCode.END_TRANSACTION)
SEND_CODES = frozenset(map(int, (RequestCode.SEND_MESSAGE, RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE)))
SENDS, BATCHES, COMMITS = (Command(int(code), 0) for code in (RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE, END_TRANSACTION))
"""A run decodes no request. These placeholders give the metrics a request code."""
_END = attrgetter("end")


def rare_properties(put_hooks: PutHooks) -> tuple[list[bytes], list[bytes]]:
    """The names of the properties that leave a send to its handler: for an ordinary message, and for a timer or a half message."""
    rare = put_hooks.rare
    # With PRODUCER_GROUP, the messages of a batch do not get the request's properties. Only the handler knows that rule.
    of_plain = rare | {PRODUCER_GROUP}
    of_waiting = (rare - {TRAN_MSG, *TIMERS}) | OF_HOOKS
    return [name.encode() for name in of_plain], [name.encode() for name in of_waiting]


class SendRuns:
    def __init__(self, opened: OpenStore, latest_round: Latest[Round]) -> None:
        self._broker = opened.broker
        self._opened = opened
        self._latest_round = latest_round

    def take(self, conn: Connection, run: FrameRun, permits: Callable[[int], bool] | None = None) -> list[Stored] | None:
        """Append the next requests of the run, as far as they are plain, and advance `run.at`. None leaves the next one to its handler.

        The answers are in the order of the log. The port sends them after the write, and after the flush and the slaves if they wait.
        Under access control, `permits` gets the number of a send in the run, and says whether its user may send it.
        """
        broker = self._broker
        opened = self._opened
        round_ = self._latest_round.require()
        sends = run.frames
        # This broker is a slave, was replaced, is leaving its role, or is read-only. The handler tells the producer which.
        if not round_.accepts_sends or not broker.writable:
            return None
        # The key index lags. The handler makes the senders of many keys wait; the kernel would let the backlog grow without limit.
        if opened.store.keys_behind:
            return None
        # This broker has handed over, and forwards sends to the new master. Between two roles it must store nothing. And while earlier
        # sends of this connection are forwarded, a send that is stored here would overtake them.
        if broker.rounds.between or conn in broker.rounds.forwarded:
            return None
        # A proxy has repeated this connection's sends on another one. Only the handler looks for their records.
        if conn in broker.send_origins.overtaken:
            return None
        # Too few replicas are in sync, or this master is losing its role. Then a send that waits for replicas is refused before it is
        # stored. A commit always waits for them.
        policy = round_.replication.policy
        needs_replicas = policy.gated and (sends.waits or sends.has_transactions)
        if needs_replicas and policy.refusal():
            return None
        waiting = self._waiting(sends, has_access_control=permits is not None) if sends.has_timers or sends.has_transactions else None
        # There is no target while the disk is full or the log is paused.
        writer = round_.kernel_writer
        if writer is None or (target := writer.target()) is None:
            return None
        # A call back into Python is costly. Without duplicates to check, only a send that lacks a UNIQ_KEY needs one.
        admit_each = opened.duplicates is not None
        encoded, frames, timers, commits = sends.append(run.at, target, conn.born_host, self._admit, admit_each, waiting, permits)
        # The log offset after each request that the kernel took.
        _, _, _, _, ends, _ = encoded
        if not ends:
            return None
        run.at += len(ends)
        writer.append(encoded)
        if timers:
            opened.timers.note_admitted(timers)
        request = BATCHES if sends.has_batches else SENDS
        # One-way sends have no frames.
        if not commits:
            return [RunAnswer(request, frames or None, ends[-1], sends.waits, ends)]
        opened.transactions.note_committed(commits)
        # As the handler does for each commit. A new slave that skips the older log must not count for this answer (`AckService.answered`).
        round_.acks.repeats_end = ends[-1]
        # Each commit gets an answer of its own, because it waits for flush and slaves even if the sends around it do not.
        answers = [_answer_to_commit(end, asked) for _, end, _, _, asked in commits]
        if send_ends := sorted(set(ends).difference([answer.end for answer in answers])):
            answers.append(RunAnswer(request, frames or None, send_ends[-1], sends.waits, send_ends))
        answers.sort(key=_END)
        return answers

    def _waiting(self, sends: Sends, *, has_access_control: bool) -> Waiting:
        """Which messages that wait in a system topic the kernel may take now.

        Returns the wall clock, the rules for timers (None: no timers), whether it may take half messages, and the function that finds the
        half message of a commit (None: no commits).
        """
        opened = self._opened
        now_ms = opened.store.now_ms()
        timer_rules = opened.timers.rules_for_run(sends.count) if sends.has_timers else None
        # A commit needs the right to its half message's topic, which `permits` cannot know. So Python takes both steps of a transaction.
        if not sends.has_transactions or has_access_control:
            return now_ms, timer_rules, False, None
        # A commit copies its half message, which is usually among the log's newest writes.
        opened.store.log.blocks.keep_recent_writes()
        return now_ms, timer_rules, opened.transactions.admits_all, opened.transactions.open_half

    def _admit(self, number: int, topic: str, unique: str | None, phy: int) -> str | None:
        """The kernel asks this before it encodes send `number` for log offset `phy`. Returns its UNIQ_KEY, or None to stop the run."""
        if unique is None:
            unique = self._broker.unique_key()
        duplicates = self._opened.duplicates
        if duplicates is None or not unique:
            return unique
        # If the window of recent keys has this one, the producer may have missed an answer and be trying again. Storing the send would
        # deliver it twice. Only the handler can tell a retry from another message with the same hash, by reading the first copy.
        is_new = duplicates.window.add(key_hash((topic, unique)), phy)
        return unique if is_new else None


def _answer_to_commit(end: int, asked: tuple[int, int] | None) -> Stored:
    """`asked` has the request id and the header form of a commit that wants an answer. It is None for a one-way commit."""
    if asked is None:
        return Stored(COMMITS, None, end, waits=True)
    opaque, serialize = asked
    request = Command(END_TRANSACTION, opaque, serialize=serialize)
    return Stored(request, plain_ok(request), end, waits=True)
