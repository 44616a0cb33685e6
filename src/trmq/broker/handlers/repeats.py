"""Answers a send that repeats a stored message with the place of that first copy, and stores nothing.

A send repeats a message if topic, UNIQ_KEY, body, flag and the producer's properties are equal. The queue does not count, because a retry
goes to another one. The born time does not count, because each try has its own. A Java program may change one `Message` and send it again
under the same key: that is a new message.

The answer waits like that of a new record at the log's end. That covers the first copy, and keeps the pending answers in the order of the
log. So a first copy that is not yet flushed, or not yet on a quorum, is not SEND_OK.

Source: ref:design#D6. Upholds P-ONCE-1, P-ONCE-2, P-ACK-1, P-FLUSH-1.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from functools import partial

import trio

from trmq.broker.detours import Draft, take_detour
from trmq.broker.duplicates import Duplicates
from trmq.broker.pending_acks import SendAnswer
from trmq.broker.state import BrokerState
from trmq.errors import CorruptRecord, DiskFailed, DiskFull, Unreadable
from trmq.host import Buffer, Held
from trmq.key_window import ABSENT
from trmq.log.cold_reads import read_nowait
from trmq.log.results import FRONT_SIZE, record_front
from trmq.message import (
    CLUSTER,
    COMPRESSED,
    MSG_REGION,
    POP_CK,
    REAL_QID,
    SCHEDULE_TOPIC,
    TRACE_ON,
    TRANSACTION_MASK,
    UNIQ_KEY,
    WAIT,
    StoredMessage,
    decode_properties,
    encode_host,
    message_id,
)
from trmq.record import decode_record
from trmq.wire.batch import PARTS_MAX, batch_parts
from trmq.wire.command import Command, send_ok
from trmq.wire.headers.send import SendMessage

NOT_COMPARED = frozenset({MSG_REGION, TRACE_ON, CLUSTER, POP_CK, REAL_QID, WAIT})
COMPARED_FLAGS = COMPRESSED | TRANSACTION_MASK
PARTS_A_STEP, BYTES_A_STEP = 50, 64 << 10


def repeated(broker: BrokerState, duplicates: Duplicates, command: Command, draft: Draft, hashed: int) -> SendAnswer | None:
    """The answer if `draft` repeats the message that the window has under `hashed`. Otherwise None, and the hash is free for `draft`.

    Raises `Held` while the first copy is not committed or not in memory, and the errors of a detour.
    """
    first = _read(broker, draft.topic, _candidate(duplicates, hashed))
    if first is None or not _same(first, take_detour(broker.detours, draft)):
        duplicates.window.remove(hashed)
        return None
    duplicates.answered += 1
    return _answer(broker, command, first, _id(first), draft.properties[UNIQ_KEY], waits=draft.properties.get(WAIT) != "false")


def first_key(command: Command) -> str:
    """The UNIQ_KEY of a batch's first message, or "". The window has the batch under this key."""
    _, _, properties = next(batch_parts(command.body, PARTS_MAX))
    return decode_properties(properties).get(UNIQ_KEY, "")


def repeated_batch(
    broker: BrokerState, duplicates: Duplicates, command: Command, header: SendMessage, common: bytes, hashed: int
) -> Generator[None, None, SendAnswer | None]:
    """`repeated` for a batch whose messages get the properties `common`. All of them must follow each other in one queue."""
    compared = ABSENT
    while (phy := _candidate(duplicates, hashed)) != compared:  # another connection may store the batch between two steps
        compared = phy
        if (answer := (yield from _compare_batch(broker, command, header, common, phy))) is not None:
            duplicates.answered += 1
            return answer
    duplicates.window.remove(hashed)
    return None


def _compare_batch(
    broker: BrokerState, command: Command, header: SendMessage, common: bytes, phy: int
) -> Generator[None, None, SendAnswer | None]:
    first, ids, size = None, list[str](), 0
    for flag, body, properties in batch_parts(command.body, PARTS_MAX):
        draft = Draft(header.topic, 0, body, decode_properties(properties + b"\x02" + common), flag, header.sys_flag)
        stored = _read(broker, header.topic, phy)
        if stored is None or UNIQ_KEY not in draft.properties or not _same(stored, draft):
            return None
        first = first or stored
        if (stored.queue_id, stored.queue_offset) != (first.queue_id, first.queue_offset + len(ids)):
            return None
        ids.append(_id(stored))
        phy, size = phy + stored.size, size + stored.size
        if not len(ids) % PARTS_A_STEP or size > BYTES_A_STEP:
            size = 0
            yield
    assert first is not None
    return _answer(broker, command, first, ",".join(ids), "", waits=decode_properties(common).get(WAIT) != "false")


def _candidate(duplicates: Duplicates, hashed: int) -> int:
    duplicates.settle()
    duplicates.window.expire(trio.current_time())
    return duplicates.window.find(hashed)


def _read(broker: BrokerState, topic: str, phy: int) -> StoredMessage | None:
    """The record at `phy`. None if there is none, if it is damaged, if a slave skipped it, or if `topic` was deleted since."""
    log = broker.store.log
    if phy == ABSENT or broker.deleted.covers(topic, phy) or not broker.replication.can_vouch_for(phy):
        return None
    if log.max_phy <= phy < log.next_phy:
        raise Held(partial(_commit, broker))

    def record() -> memoryview | None:
        front = log.read(phy, FRONT_SIZE)
        size = None if front is None else record_front(front, phy)
        return None if size is None or size > broker.store.config.record_bytes_max else log.read(phy, size)

    try:
        view = read_nowait(broker.host.disk, record)
        return None if view is None else decode_record(view, check_crc=False)
    except (CorruptRecord, Unreadable):
        return None


async def _commit(broker: BrokerState) -> None:
    try:
        await broker.commit()
    except DiskFull:
        pass  # the first copy has left the window, so this send counts as new
    except DiskFailed as error:
        broker.rounds.stop(error)


def _same(stored: StoredMessage, draft: Draft) -> bool:
    def content(topic: str, body: Buffer, flag: int, sys_flag: int, properties: Mapping[str, str]) -> tuple[object, ...]:
        own = {name: value for name, value in properties.items() if name not in NOT_COMPARED}
        return topic, flag, sys_flag & COMPARED_FLAGS, own, bytes(body)

    first = content(stored.topic, stored.body, stored.flag, stored.sys_flag, stored.properties)
    return first == content(draft.topic, draft.body, draft.flag, draft.sys_flag, draft.properties)


def _id(stored: StoredMessage) -> str:
    """The offset message id that the first answer had. It names the master of that time."""
    return message_id(encode_host(stored.store_host), stored.phy_offset)


def _answer(broker: BrokerState, command: Command, first: StoredMessage, ids: str, unique: str, *, waits: bool) -> SendAnswer:
    queue_id = int(first.properties.get(REAL_QID, 0)) if first.topic == SCHEDULE_TOPIC else first.queue_id
    answer = None if command.is_oneway else send_ok(command, 0, ids, queue_id, first.queue_offset, unique)
    end = broker.acks.repeats_end = broker.store.log.next_phy
    return SendAnswer(command, answer, end, waits, ids, queue_id, first.queue_offset, unique)
