"""The tuned path of a producer: the kernel encodes a run of plain sends and commits, and this module decides which of them it may.

Nothing is refused here. At the first request that needs any other treatment, the run stops. Its handler takes that one, and the run goes on
behind it. So `handlers.produce` stays the meaning, and tests compare the bytes of both paths.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING

from trmq.broker.dedup.recent_keys import key_hash
from trmq.broker.handlers.produce.fast_paths import OF_HOOKS
from trmq.broker.state import BrokerState
from trmq.broker.write.pending_acks import RunAnswer, Stored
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
"""They stand for the requests of a run, in metrics."""


def rare_properties(broker: BrokerState) -> tuple[list[bytes], list[bytes]]:
    """Those that keep a send from being plain, and those that keep a timer or a half message from it."""
    rare = broker.put_hooks.rare
    of_plain = rare | {PRODUCER_GROUP}  # with it, the messages of a batch do not get the request's properties
    of_waiting = (rare - {TRAN_MSG, *TIMERS}) | OF_HOOKS
    return [name.encode() for name in of_plain], [name.encode() for name in of_waiting]


class SendRuns:
    def __init__(self, broker: BrokerState) -> None:
        self._broker = broker

    def take(self, conn: Connection, run: FrameRun, permits: Callable[[int], bool] | None = None) -> list[Stored] | None:
        """Append the next requests of the run, as far as they are plain. `permits` gets the number of each send."""
        broker, sends = self._broker, run.frames
        writer, policy = broker.kernel_writer, broker.replication.policy
        if not broker.accepts_sends or not broker.writable or broker.store.keys_behind:
            return None
        needs_replicas = policy.gated and (sends.waits or sends.has_transactions)
        if broker.rounds.between or conn in broker.rounds.forwarded or (needs_replicas and policy.refusal()):
            return None
        waiting = self._waiting(sends, is_guarded=permits is not None) if sends.has_timers or sends.has_transactions else None
        if writer is None or (target := writer.target()) is None:
            return None
        admit = self._admit if permits is None else partial(self._admit, permits=permits)
        ask_each = permits is not None or broker.duplicates is not None
        encoded, frames, timers, commits = sends.append(run.at, target, conn.born_host, admit, ask_each, waiting)
        _, _, _, _, ends, _ = encoded
        if not ends:
            return None
        run.at += len(ends)
        writer.append(encoded)
        if timers:
            broker.timers.note_admitted(timers)
        request = BATCHES if sends.has_batches else SENDS
        if not commits:
            return [RunAnswer(request, frames or None, ends[-1], sends.waits, ends)]
        broker.transactions.note_committed(commits)
        broker.acks.repeats_end = ends[-1]
        answers = [_answer_to_commit(end, asked) for _, end, _, _, asked in commits]
        if of_sends := sorted(set(ends).difference([answer.end for answer in answers])):
            answers.append(RunAnswer(request, frames or None, of_sends[-1], sends.waits, of_sends))
        return sorted(answers, key=attrgetter("end"))

    def _waiting(self, sends: Sends, *, is_guarded: bool) -> Waiting:
        """What the broker takes of timers and transactions now. Under access control Python takes both steps of a transaction, because
        the commit needs the right to the half message's topic."""
        broker = self._broker
        now_ms, timer_rules = broker.now_ms(), broker.timers.rules_for_run(sends.count) if sends.has_timers else None
        if not sends.has_transactions or is_guarded:
            return now_ms, timer_rules, False, None
        broker.store.log.blocks.keep_recent_writes()
        return now_ms, timer_rules, broker.transactions.refusal() is None, broker.transactions.open_half

    def _admit(self, number: int, topic: str, unique: str | None, phy: int, permits: Callable[[int], bool] | None = None) -> str | None:
        """The UNIQ_KEY of a send that is to be stored at `phy`. A send whose key is in the window may be a retry."""
        if permits is not None and not permits(number):
            return None
        unique, duplicates = self._broker.unique_key() if unique is None else unique, self._broker.duplicates
        return unique if duplicates is None or not unique or duplicates.window.add(key_hash((topic, unique)), phy) else None


def _answer_to_commit(end: int, asked: tuple[int, int] | None) -> Stored:
    if asked is None:
        return Stored(COMMITS, None, end, waits=True)
    opaque, serialize = asked
    request = Command(END_TRANSACTION, opaque, serialize=serialize)
    return Stored(request, plain_ok(request), end, waits=True)
