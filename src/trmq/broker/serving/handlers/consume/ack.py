"""The handlers that ack popped messages, singly or in a batch, and that change their invisible time. See `broker.features.pop`.

A handle is valid until the message is delivered again, or gets a new handle. A stale handle is refused with NO_MESSAGE. Apache answers
SUCCESS and delivers the message again. An ack of a finished message succeeds, so that a client can repeat it.

The answer waits for the journal's record, as a send waits for its message.

Source: ref:features#3.2, #3.4; `AckMessageProcessor`, `ChangeInvisibleTimeProcessor`.

Upholds P-POP-3.
"""

from __future__ import annotations

import re
from functools import partial
from itertools import islice
from typing import TypeAlias

import trio
from msgspec.structs import replace

from trmq.broker.base.commit.pending_acks import AckAnswer, Stored
from trmq.broker.features.pop.journal import UNWRITABLE, Span, span
from trmq.broker.features.pop.progress import Place, Progress
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.errors import RemoteProtocolError
from trmq.log.base.cold_reads import read_nowait
from trmq.remoting import Answer, Connection, HandlerSteps
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import decode_in_steps
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, LocalCommand, encode_response, plain_ok
from trmq.wire.headers.pop import AckMessage, ChangeInvisibleTime, ChangeInvisibleTimeResponse, PoppedMessage
from trmq.wire.pop import MESSAGES_MAX, OF_A_SLAVE, ORDERLY, PLAIN, BatchAck, BatchAckBody, Handle, real_topic
from trmq.wire.retry_policy import as_reason

from .lite import ack_lite, change_lite
from .pop import changed_invisible_ms, check_invisible_time, leases_max

OFFSETS_A_RECORD = 32
"""A record of the journal takes no further entry of a batch when it has this many offsets."""
UNPACED_ENTRIES = 8
"""A batch of up to so many entries is one step, and does not read the clock."""
_NOT_ZERO = re.compile(rb"[^\0]")
_SET_BITS = [tuple(bit for bit in range(8) if byte >> bit & 1) for byte in range(256)]
"""For each value of a byte, the numbers of its set bits."""

Acked: TypeAlias = tuple[Progress, list[int], int]
"""Offsets in one queue, and the `revive_qid` of their handle."""


def ack_message(round_: Round, conn: Connection, command: Command) -> Answer:
    """Finish one popped message.

    A *strict* ack (`trmq_strict`) follows the rules of Apache's gRPC proxy. It is refused after the invisible time. In an orderly queue it
    counts only together with the acks of the earlier messages. Neither rule applies to a push consumer's lease, which has a `holder`.
    """
    opened = round_.opened
    header = command.header(AckMessage)
    if header.lite_topic:
        opened.pops.check_master("lite topics")
        return ack_lite(opened.store, round_.broker.groups, opened.lite, command, header, header.lite_topic)
    progress, handle = _named(opened, header)
    offset = header.offset
    if (lease := progress.leases.get(offset)) is not None:  # else it is finished
        _check_handle(progress, offset, handle)
        strict = header.trmq_strict and not lease.holder
        if strict and offset in progress.due and not lease.acked:
            raise RemoteProtocolError(
                "the invisible time has passed, so the message is delivered again: use a longer invisible time", ResponseCode.NO_MESSAGE
            )
        # An earlier message of this orderly queue is unfinished. So only mark the lease as acked, and end its invisible time, so that it no
        # longer locks the queue. The ack of the earlier message finishes it (`with_acked`).
        if strict and lease.attempt is not None and offset != progress.floor:
            opened.pops.table.lend(progress, (offset,), replace(lease, until=trio.current_time(), acked=True))
            return plain_ok(command)
    offsets = progress.with_acked(offset) if handle.revive_qid == ORDERLY else [offset]
    entries = [(progress, offsets, handle.revive_qid)]
    end = _record(opened, _finished(entries))
    _finish(opened, entries)
    return _answer(opened, command, plain_ok(command), end)


def change_invisible_time(round_: Round, conn: Connection, command: Command) -> Answer:
    """Set a new end of a popped message's invisible time. Consumers do that to get more time, or to give the message back.

    The message gets a new handle. In an orderly queue it keeps its handle.
    """
    opened = round_.opened
    header = command.header(ChangeInvisibleTime)
    check_invisible_time(header.invisible_time)
    if header.lite_topic:
        opened.pops.check_master("lite topics")
        return change_lite(opened.store, round_.broker.groups, opened.lite, opened.pops, command, header, header.lite_topic)
    progress, handle = _named(opened, header)
    offset = header.offset
    now = trio.current_time()
    now_ms = opened.store.now_ms()
    _check_handle(progress, offset, handle)
    pop_ms = handle.pop_ms if handle.revive_qid == ORDERLY else max(now_ms, handle.pop_ms + 1)
    invisible_ms = changed_invisible_ms(opened.pops, header, progress.leases[offset])
    lease = replace(
        progress.leases[offset].changed(now + invisible_ms / 1000, free=bool(header.suspend)), pop_ms=pop_ms, lender=opened.pops.lender
    )
    # The last attempt has failed. The lease ends at once, so that the dead letter does not wait for the invisible time.
    if header.trmq_failure and lease.counted >= opened.pops.times_max(progress.place.group):
        lease = replace(lease, until=now, failure=as_reason(header.trmq_failure))
    end = _record(opened, [span(progress.place, offset, offset + 1, [(offset, lease)], now)])
    opened.pops.table.lend(progress, (offset,), lease)
    opened.pops.states.moved(progress)
    # In a handle, the invisible time counts from `pop_ms`. An orderly handle keeps its old `pop_ms`, so add the time since then.
    fields = ChangeInvisibleTimeResponse(pop_ms, invisible_ms + max(0, now_ms - pop_ms), opened.pops.lender or handle.revive_qid)
    frame = encode_response(command, ResponseCode.SUCCESS, fields)
    return frame if end is None else Stored(command, None if command.is_oneway else frame, end, waits=True)


def batch_ack(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Finish the messages that a batch of acks names. Each entry of the batch has offsets of one pop in one queue.

    If some handles are stale, the answer is NO_MESSAGE, and the valid acks still take effect.
    """
    broker = round_.broker
    opened = round_.opened
    body = command.content if type(command) is LocalCommand else (yield from decode_in_steps(command.body, BatchAckBody))
    assert isinstance(body, BatchAckBody)
    if not body.acks:
        raise RemoteProtocolError("the batch has no acks: send at least one", ResponseCode.NO_MESSAGE)
    pops = opened.pops
    gathered = GatheredAcks(opened)
    stale = 0
    pace = Pace() if len(body.acks) > UNPACED_ENTRIES else None
    _check_state(opened)
    for one in body.acks:
        # Other requests may change the leases during the yield. So apply the entries that were found valid before it.
        if pace is not None and pace.due():
            gathered.apply()
            pops.writer.commit_soon()
            yield
            _check_state(opened)
        topic = one.topic if one.flag == PLAIN else real_topic(one.topic, one.group, one.flag)
        try:
            if broker.is_slave:
                _check_unordered(opened, one.revive_qid)
            offsets = _offsets(one)
            place = (one.group, topic, one.queue_id)
            progress = (pops.states.unchanged(place) or _find_progress(opened, Place(*place))) if topic in broker.topics.table else None
        except Exception:
            gathered.apply()
            pops.writer.commit_soon()  # a refusal does not commit the records of the earlier entries
            raise
        valid = [] if progress is None else gathered.add(progress, offsets, one)
        stale += len(offsets) - len(valid)
    if gathered.end and not valid and not gathered.entries:
        # Earlier entries have records, but the last entry adds none. The answer must wait for a record of its own step, because an earlier
        # one is out of order, or was refused. So append an empty record.
        gathered.end = _record(opened, [])
    gathered.apply()
    end = gathered.end
    remark = f"{stale} receipt handles are stale, and their messages are delivered again: use a longer invisible time" if stale else None
    frame = encode_response(command, ResponseCode.NO_MESSAGE, remark=remark) if stale else plain_ok(command)
    return frame if end == 0 else _answer(opened, command, frame, end)


class GatheredAcks:
    """Collects the valid entries of a batch, so that consecutive entries share one record of the journal."""

    __slots__ = ("_offset_count", "_opened", "end", "entries")

    def __init__(self, opened: OpenStore) -> None:
        self._opened = opened
        self.entries: list[Acked] = []
        """The entries that are valid, but not yet applied."""
        self._offset_count = 0
        self.end: int | None = 0
        """The log offset at which the last record ends. 0 before the first record, and None once a record was not written."""

    def add(self, progress: Progress, offsets: list[int], ack: BatchAck) -> list[int]:
        """Collect those of an entry's offsets that are valid, and return them. This may call `apply`, and raises like it."""
        valid = _valid(progress, offsets, ack)
        # A collected entry may finish the same message under its newer handle. An ack of a finished message is valid, so check again.
        if len(valid) < len(offsets) and self.entries:
            self.apply()
            valid = _valid(progress, offsets, ack)
        if valid:
            self.entries.append((progress, valid, ack.revive_qid))
            self._offset_count += len(valid)
        if self._offset_count >= OFFSETS_A_RECORD:
            self.apply()
        return valid

    def apply(self) -> None:
        """Write one record for the collected entries, and finish their messages. Raises `WouldBlock`, and has then changed nothing."""
        if not self.entries:
            return
        written = _record(self._opened, _finished(self.entries))
        self.end = None if self.end is None else written
        _finish(self._opened, self.entries)
        self.entries = []
        self._offset_count = 0


def _offsets(ack: BatchAck) -> list[int]:
    """Decode an entry's bit field into offsets, in ascending order. Raises `RemoteProtocolError` for too many, or a negative start."""
    if len(ack.bits) == 1:
        offsets = []
        for bit in _SET_BITS[ack.bits[0]]:
            offsets.append(ack.start_offset + bit)
    else:
        found = islice(_NOT_ZERO.finditer(ack.bits), MESSAGES_MAX + 1)
        offsets = [ack.start_offset + 8 * byte.start() + bit for byte in found for bit in _SET_BITS[byte[0][0]]]
    if len(offsets) > MESSAGES_MAX or ack.start_offset < 0:
        complaint = (
            f"an entry of acks is invalid: it may name up to {MESSAGES_MAX} offsets of one pop, none of them negative; send one entry for "
            "each pop"
        )
        raise RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)
    return offsets


def _valid(progress: Progress, offsets: list[int], ack: BatchAck) -> list[int]:
    """Return the offsets whose ack succeeds: their messages are finished already, or are lent under this entry's handle.

    A strict ack counts as stale if it is late, or if the queue is orderly. Only `ack_message` has the strict rules for an orderly queue.
    """
    valid = []
    lender = ack.revive_qid if ack.revive_qid >= OF_A_SLAVE else 0
    for at in offsets:
        if (lease := progress.leases.get(at)) is None:
            if at < progress.next:
                valid.append(at)
        elif lease.pop_ms == ack.pop_ms and lease.lender == lender:
            is_strict = ack.trmq_strict is True and not lease.holder
            if not is_strict or (at not in progress.due and lease.attempt is None):
                valid.append(at)
    return valid


def _finished(entries: list[Acked]) -> list[Span]:
    """Return the journal's spans that say that these offsets are finished. Consecutive offsets of an entry share a span."""
    spans: list[Span] = []
    for progress, offsets, _ in entries:
        last: Span | None = None
        for offset in offsets:
            if last is not None and last.end == offset:
                last.end += 1
            else:
                spans.append(last := Span(progress.place, offset, offset + 1))
    return spans


def current_progress(opened: OpenStore, place: Place) -> Progress | None:
    """Return the group's pop state in a queue, or None if the topic, the queue or the group's offset is missing.

    Raises like `_check_state`, and like `PopStates.progress`.
    """
    _check_state(opened)
    return (opened.pops.states.unchanged(place) or _find_progress(opened, place)) if place.topic in opened.broker.topics.table else None


def _check_state(opened: OpenStore) -> None:
    """Raise `WouldBlock` or `RemoteProtocolError` unless this broker knows the leases and, under elections, that its log is committed."""
    opened.pops.check()
    if opened.failover is not None:
        opened.check_committed()


def _find_progress(opened: OpenStore, place: Place) -> Progress | None:
    """Look up the queue, and return `PopStates.progress` for it. This is the slow way, for when `PopStates.unchanged` has no result."""
    pops = opened.pops
    find = opened.store.find_queue
    _, topic, queue_id = place
    queue = find(topic, queue_id) if place in pops.table else read_nowait(opened.store.disk, partial(find, topic, queue_id))
    return None if queue is None else pops.states.progress(place, queue)


def _named(opened: OpenStore, header: PoppedMessage) -> tuple[Progress, Handle]:
    """Return the group's pop state in the queue that the request names, and the parsed handle.

    Raises `RemoteProtocolError` if the topic or the queue is unknown, the handle is malformed, or the group has not popped the offset. It
    does not check whether the handle is stale.
    """
    topic = header.topic
    queue_id = header.queue_id
    offset = header.offset
    config = opened.broker.topics.table.get(topic)
    if config is None:
        raise RemoteProtocolError(f"topic[{topic}] not exist, apply first please!", ResponseCode.TOPIC_NOT_EXIST)
    if not 0 <= queue_id < config.read_queue_nums:
        complaint = f"queueId[{queue_id}] is illegal, topic:[{topic}] topicConfig.readQueueNums:[{config.read_queue_nums}]"
        raise RemoteProtocolError(complaint, ResponseCode.MESSAGE_ILLEGAL)
    handle = Handle.parse(header.extra_info)
    progress = current_progress(opened, Place(header.consumer_group, topic, queue_id))
    _check_unordered(opened, handle.revive_qid)
    if progress is None or not 0 <= offset < progress.next:
        complaint = f"offset is illegal: group {header.consumer_group} has not popped offset {offset} in queue {queue_id} of {topic}"
        raise RemoteProtocolError(f"{complaint}; pop again", ResponseCode.NO_MESSAGE)
    return progress, handle


def _check_unordered(opened: OpenStore, revive_qid: int) -> None:
    """Raise `NeedsMaster` if a slave gets the handle of an orderly pop.

    A slave's commit would unlock the queue at the master, which may have lent the message again by then.
    """
    if revive_qid == ORDERLY:
        opened.pops.check_master("orderly groups")


def _is_lent(progress: Progress, offset: int, handle: Handle) -> bool:
    """Whether the handle is that of the message's present lease."""
    lender = handle.revive_qid if handle.revive_qid >= OF_A_SLAVE else 0
    return (lease := progress.leases.get(offset)) is not None and lease.pop_ms == handle.pop_ms and lease.lender == lender


def _check_handle(progress: Progress, offset: int, handle: Handle) -> None:
    if not _is_lent(progress, offset, handle):
        state = (
            "is finished (for example, it was acknowledged already)"
            if progress.is_finished(offset)
            else "has a newer handle: use that handle, or a longer invisible time"
        )
        raise RemoteProtocolError(f"the handle in extraInfo is stale: the message at offset {offset} {state}", ResponseCode.NO_MESSAGE)


def _record(opened: OpenStore, spans: list[Span]) -> int | None:
    """Append a record with these spans to the journal, and return its end in the log.

    Returns None on a slave, and if the disk is full. Raises `WouldBlock`, so call it before the change.
    """
    if opened.broker.is_slave:
        return None
    journal = opened.pops.writer.journal
    try:
        return journal.append(spans)
    except UNWRITABLE:
        journal.gaps += 1
        return None


def _finish(opened: OpenStore, entries: list[Acked]) -> None:
    """End the leases of these offsets, and wake the held pops that may get messages now."""
    pops = opened.pops
    most = leases_max(opened.broker.config)
    for progress, offsets, revive_qid in entries:
        was_full = len(progress.leases) >= most
        pops.states.finish(progress, offsets)
        # The queue was at its limit of leases, or an orderly queue is unlocked now. No arrival would wake the pops that wait for that.
        if was_full or (revive_qid == ORDERLY and not progress.locked):
            pops.states.wake(progress.place)


def _answer(opened: OpenStore, command: Command, frame: bytes, end: int | None) -> bytes | Stored:
    """Return the answer to an ack. It waits for the journal's record that ends at `end`, or is sent at once if `end` is None.

    Under elections, a success code means that every later master knows the ack. So this raises `RemoteProtocolError` there if the journal
    lacks this record or an earlier one.
    """
    if opened.failover is not None and (end is None or opened.pops.writer.journal.gaps):
        opened.batcher.commit_soon()
        remark = (
            "the ack is in effect, but a failover may undo it, because a record could not be written to the commit log: repeat the request"
        )
        raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)
    return frame if end is None else AckAnswer(command, None if command.is_oneway else frame, end, True)
