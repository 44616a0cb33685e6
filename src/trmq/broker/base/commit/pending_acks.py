"""Decides when a request that has stored records is answered, and with which code.

After the commit, an answer may have to wait for the flush and for the slaves. `PendingAcks` keeps it until then, or until its timeout.
This module uses no Trio: `ack_service` and the event simulator drive it.

    committed ─▶ SYNC_FLUSH: wait for the flush ─▶ SYNC_MASTER: wait for the quorum ─▶ answer

    the quorum does not hold the record    FLUSH_SLAVE_TIMEOUT     the first line that is true decides, as in Java
    the record is not flushed              FLUSH_DISK_TIMEOUT
    no slave was connected                 SLAVE_NOT_AVAILABLE     it did not wait for slaves, but it did wait for the flush
    otherwise                              SEND_OK

Both timeouts begin at the append, and the slaves write during the flush. So waiting in turn takes no longer than waiting for both. At a
deadline the offsets decide, not the clock. An *end* is the log offset after a record.
Times are seconds of a clock that does not jump.

Source: `CommitLog#handleDiskFlushAndHA`, `GroupCommitService`; ref:design#D5. Upholds P-FLUSH-1, P-FLUSH-2, P-FLUSH-4, P-ACK-1, P-ACK-3,
P-ACK-4.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Generic, Protocol, TypeVar

import attrs
import msgspec

from trmq.config import BrokerConfig
from trmq.remoting import Deferred
from trmq.replica.quorum import EVERYTHING, MASTER_ONLY, Quorum
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response, send_ok, with_code
from trmq.wire.frame import FrameDecoder
from trmq.wire.hand_over import FORWARDED_FOR, OWN_LANGUAGE

T = TypeVar("T")
ANSWERED_AT_ONCE = 100
"""The number of batches that one step answers. Each costs one write."""


class Stored(Deferred, gc=False, eq=False):
    """The answer to a request that stored records. Any handler may return one.

    `answer` is the frame of success, None for a one-way request. `end` is the end of the last record. With `waits` the answer waits for
    the flush and the slaves that the configuration asks for.
    """

    request: Command
    answer: bytes | None
    end: int
    waits: bool = False
    requests = 1
    """How many requests it answers."""

    def singly(self) -> Iterable[Stored]:
        """One `Stored` for each request."""
        return (self,)

    def late(self, code: int) -> bytes | None:
        """The answer if the record is stored, but not as safely as was asked. `code` says what is missing."""
        return self.answer


class SendAnswer(Stored, gc=False, eq=False):
    """The answer to a send. It keeps the fields of the frame, so that `late` can encode the same ids under another code."""

    message_id: str = ""
    queue_id: int = 0
    queue_offset: int = 0
    unique: str = ""
    encode: Callable[..., bytes] = send_ok
    more: dict[str, str] | None = None

    def late(self, code: int) -> bytes | None:
        if self.answer is None:
            return None
        return self.encode(self.request, code, self.message_id, self.queue_id, self.queue_offset, self.unique, more=self.more)


class RetryCopyAnswer(SendAnswer, gc=False, eq=False):
    """The answer to a consumer that sends a failed message to its retry topic."""

    def late(self, code: int) -> bytes | None:
        """Answer a timeout with an error, unless the request comes directly from trmq's client.

        Java's consumer ignores the status of this send, and would take a timeout for a success. SLAVE_NOT_AVAILABLE stays a status, because
        a master that has never had a slave goes on alone.
        """
        reads_status = self.request.language == OWN_LANGUAGE and FORWARDED_FOR not in self.request.ext
        if self.answer is None or reads_status or code == ResponseCode.SLAVE_NOT_AVAILABLE:
            return SendAnswer.late(self, code)
        remark = (
            f"the copy of the message for its retry is stored, but a broker failure may lose it ({ResponseCode(code).name}): keep the "
            "message"
        )
        return encode_response(self.request, ResponseCode.SYSTEM_ERROR, remark=remark)


class RunAnswer(Stored, gc=False, eq=False):
    """The answers to a run of sends, in one piece. `ends` has the end of each send."""

    ends: Sequence[int] = ()

    @property
    def requests(self) -> int:  # type: ignore[override]  # nobody sets it
        return len(self.ends)

    def late(self, code: int) -> bytes | None:
        raise AssertionError("each send of a run gets its own code: call `singly` first")

    def singly(self) -> Iterable[Stored]:
        """Cut the frames apart, and yield one `Stored` for each send.

        A run keeps no requests. An answer has the opaque and the header form of its request, so the decoded answer takes its place.
        """
        frames = self.answer or b""
        at = 0
        for request, end in zip(FrameDecoder().feed(frames), self.ends, strict=bool(frames)):
            start = at
            at = at + 4 + int.from_bytes(frames[at : at + 4])
            yield _OneOfRun(request, frames[start:at], end)


class _OneOfRun(Stored, gc=False, eq=False):
    """The answer to one send of a run. Its late form is the same frame with another code."""

    def late(self, code: int) -> bytes | None:
        return self.answer and with_code(self.answer, code)


class AckAnswer(Stored, gc=False, eq=False):
    """The answer to the ack of a popped message."""

    late_remark = "the ack is in effect, but a broker failure may undo it ({}): repeat the request"

    def late(self, code: int) -> bytes | None:
        """Answer a timeout with an error that asks the consumer to repeat the request.

        A master that has no slave answers with success. Otherwise each ack would fail until the slave returns.
        """
        if self.answer is None or code == ResponseCode.SLAVE_NOT_AVAILABLE:
            return self.answer
        return encode_response(self.request, ResponseCode.SYSTEM_ERROR, remark=self.late_remark.format(ResponseCode(code).name))


class AnswerSink(Protocol):
    """The sending half of a client's connection."""

    def post(self, frames: bytes, /, *, soon: bool) -> None: ...
    def flush_now(self) -> None: ...


class Holders(Protocol):
    """The replicas of the log: `Replicas`, or the `CommitRule` of an elected master.

    `held` returns the log offset up to which this quorum has the log.
    """

    @property
    def connected(self) -> int: ...
    def held(self, quorum: Quorum, /) -> int: ...


class PendingBatch(msgspec.Struct, eq=False):
    """The answers to the requests from one read of one connection, in the order of the log. `began` is the time of the append."""

    conn: AnswerSink
    answers: list[Stored]
    began: float
    quorum: Quorum
    no_slave: bool = False
    """The batch needed slaves, but none was connected. It waits only for the flush."""

    def singly(self) -> list[Stored]:
        return [one for some in self.answers for one in some.singly()]

    def frames(self, flushed: int, held: int) -> list[bytes]:
        """The answers for a log that is flushed up to `flushed`, and that the quorum holds up to `held`."""
        frames = []
        end = max([one.end for one in self.answers])
        # A run is cut into single answers only if one of them may need another code than success.
        for one in self.singly() if end > held or end > flushed or self.no_slave else self.answers:
            if one.end > held:
                frame = one.late(ResponseCode.FLUSH_SLAVE_TIMEOUT)
            elif one.end > flushed:
                frame = one.late(ResponseCode.FLUSH_DISK_TIMEOUT)
            elif self.no_slave:
                frame = one.late(ResponseCode.SLAVE_NOT_AVAILABLE)
            else:
                frame = one.answer
            if frame is not None:
                frames.append(frame)
        return frames


class AckBoard(Generic[T]):
    """A queue of items that wait until a log offset, the *mark*, reaches their end, or until their deadline.

    `entries` has the end, the deadline and the item. Ends and deadlines only grow, so a plain queue is enough.
    """

    __slots__ = ("entries", "mark")

    def __init__(self, mark: int = 0) -> None:
        self.mark = mark
        self.entries: deque[tuple[int, float, T]] = deque()

    def add(self, end: int, deadline: float, item: T) -> None:
        if self.entries:
            assert end >= self.entries[-1][0], "ends only grow"
            assert deadline >= self.entries[-1][1], "deadlines only grow"
        self.entries.append((end, deadline, item))

    def advance(self, mark: int) -> list[T]:
        """Raise the mark, and take out the items that it has reached.

        The mark never falls: a slave that has left has still written what it reported.
        """
        if mark > self.mark:
            self.mark = mark
        entries = self.entries
        ready = []
        while entries and entries[0][0] <= mark:
            ready.append(entries.popleft()[2])
        return ready

    def expire(self, now: float) -> list[T]:
        """Take out the items whose deadline has passed."""
        entries = self.entries
        late = []
        while entries and entries[0][1] <= now:
            late.append(entries.popleft()[2])
        return late


Frames = Callable[[PendingBatch, int, int], list[bytes]]
"""Gets a batch, the flushed offset and the held offset, and returns the frames to send. See `PendingBatch.frames`."""
Count = Callable[[list[Stored], float, list[bytes] | None], None]
"""Gets answered requests, the ms that they took, and the frames that were chosen for them. None stands for their frames of success."""


@attrs.define(slots=False, eq=False)
class PendingAcks:
    """Keeps the answers that wait for the flush or for slaves, and sends each when it is decided.

    A waiting batch is in one place at a time: on the board of the flush, then on the board of its quorum, then in `_due`. It skips a board
    whose mark has reached it already.

    The driver calls `flushed` and `replicated` in the step in which they happen, and `tick` at `tick_at`.
    """

    _config: BrokerConfig
    _replicas: Holders
    _clock: Callable[[], float]
    _request_flush: Callable[[int], None]
    _tick_sooner: Callable[[], None]
    """Tells the driver that `tick_at` has become earlier. An answer does not move it, so one timer serves thousands of sends."""
    _count: Count = lambda answers, ms, frames: None
    _frames: Frames = PendingBatch.frames
    """Chooses the answers of a batch that has waited. An elected master has its own rule."""

    def __attrs_post_init__(self) -> None:
        self.tick_at = math.inf
        """When the driver must call `tick`. It is `inf` without a deadline, and `-inf` while there is a backlog of answers."""
        self.on_decided: Callable[[], None] | None = None
        """Called when `waits_up_to` may have changed. It is normally None, so that sends pay for no call."""
        self._sync_flush = self._config.flush_disk_type == "SYNC_FLUSH"
        self._flush: AckBoard[PendingBatch] = AckBoard(0 if self._sync_flush else EVERYTHING)
        self._quorums: dict[Quorum, AckBoard[PendingBatch]] = {}
        self._last_ends: dict[Quorum, int] = {}
        """The end of the newest record that asked for each quorum."""
        self._due: deque[tuple[PendingBatch, int, int]] = deque()
        """Batches that are decided and not yet answered, with the flushed and the held offset of that moment."""

    def add(self, batch: PendingBatch) -> list[bytes]:
        """Take a committed batch. Returns the answers that need not wait. The others are posted later."""
        waits = self._sync_flush or batch.quorum.size > 1
        ready = []
        waiting = []
        done = []
        for one in batch.answers:
            if one.answer is None:
                done.append(one)
            elif waits and one.waits:
                one.request.body = b""  # it is stored, and slaves may take seconds
                waiting.append(one)
            else:
                done.append(one)
                ready.append(one.answer)
        if done:
            self._count(done, (self._clock() - batch.began) * 1000, None)
        if waiting:
            batch.answers = waiting
            if frames := self._wait(batch):
                self._count(waiting, (self._clock() - batch.began) * 1000, frames)
                ready += frames
        return ready

    def _wait(self, batch: PendingBatch) -> list[bytes]:
        """Put a batch on the first board that has not reached its end, and return []. If all have, return the batch's answers."""
        end = batch.answers[-1].end
        if batch.quorum.size > 1:
            if self._replicas.connected:
                self._track(batch.quorum, end)
            else:
                batch.quorum = MASTER_ONLY
                batch.no_slave = True
        if end > self._flush.mark:
            self._park(self._flush, batch, self._config.sync_flush_timeout)
            self._request_flush(end)
        elif end > (held := self._held(batch)):
            self._park(self._quorums[batch.quorum], batch, self._config.slave_timeout)
        else:
            return self._frames(batch, self._flush.mark, held)
        return []

    def _track(self, quorum: Quorum, end: int) -> None:
        """Make sure that this quorum has a board, and note that a record up to `end` needs it.

        A new quorum removes the boards that no batch needs any more. Quorums can name sets of broker ids, and those come and go.
        """
        if quorum not in self._quorums:
            for unused in [known for known, last in self._last_ends.items() if not self.waits_up_to(last)]:
                del self._quorums[unused], self._last_ends[unused]
            self._quorums[quorum] = AckBoard(self._replicas.held(quorum))
        self._last_ends[quorum] = end

    def _held(self, batch: PendingBatch) -> int:
        """The log offset up to which the batch's quorum has the log. `EVERYTHING` if the batch needs no slave."""
        return self._quorums[batch.quorum].mark if batch.quorum.size > 1 else EVERYTHING

    def _park(self, board: AckBoard[PendingBatch], batch: PendingBatch, timeout_ms: int) -> None:
        """Put a batch on a board. Its deadline is `timeout_ms` after its append."""
        deadline = batch.began + timeout_ms / 1000
        board.add(batch.answers[-1].end, deadline, batch)
        if deadline < self.tick_at:
            self.tick_at = deadline
            self._tick_sooner()

    def flushed(self, end: int) -> None:
        """The log is on the disk up to `end`. Answer the batches that waited for that, or let them wait for their quorum."""
        for batch in self._flush.advance(end):
            held = self._held(batch)
            if batch.answers[-1].end > held:
                self._park(self._quorums[batch.quorum], batch, self._config.slave_timeout)
            else:
                self._due.append((batch, end, held))
        if self._due:
            self._answer()

    def replicated(self) -> None:
        """The replicas may hold more of the log. Answer the batches that their quorum holds now."""
        for quorum, board in self._quorums.items():
            for batch in board.advance(self._replicas.held(quorum)):
                self._due.append((batch, self._flush.mark, board.mark))
        if self._due:
            self._answer()

    def tick(self, now: float) -> None:
        """Answer the batches whose deadline is `now` or earlier, and go on with a backlog of answers."""
        boards = (*self._quorums.values(), self._flush)
        self._due += [(batch, self._flush.mark, self._held(batch)) for board in boards for batch in board.expire(now)]
        self.tick_at = min((board.entries[0][1] for board in boards if board.entries), default=math.inf)
        self._answer()

    def _answer(self) -> None:
        """Send the oldest answers that are due, with one write for each connection. The rest is a backlog, which only `tick` sends."""
        if self.on_decided is not None:
            self.on_decided()
        # There is a backlog already, and the driver is about to call `tick`.
        if self.tick_at == -math.inf:
            return
        batches = []
        for _ in range(min(len(self._due), ANSWERED_AT_ONCE)):
            batch, flushed, held = self._due.popleft()
            batch.conn.post(b"".join(frames := self._frames(batch, flushed, held)), soon=False)
            batches.append((batch, frames))
        for batch, _ in batches:
            batch.conn.flush_now()  # does nothing the second time
        now = self._clock()
        for batch, frames in batches:
            self._count(batch.answers, (now - batch.began) * 1000, frames)
        if self._due:
            self.tick_at = -math.inf
            self._tick_sooner()

    def waits_up_to(self, end: int) -> bool:
        """Whether the answer to a record up to `end` is still undecided. `end` does not lie inside a run of sends."""
        return any(board.entries and board.entries[0][2].answers[0].end <= end for board in (self._flush, *self._quorums.values()))

    def __len__(self) -> int:
        """The number of batches that are not answered yet."""
        return len(self._due) + sum(len(board.entries) for board in (self._flush, *self._quorums.values()))
