"""Rebuilds the `Ledger` of transactions from the log, when a broker becomes the master.

`recover` reads the half queue and the op queue from the offsets on that `Position` gives. A half message that no op record names
may have ended all the same, because a crash can lose the op record. So `Results` looks for its *result*: the message that a commit, a check
or a discard has stored. All this relies on the queues: a new master has dispatched its whole log.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Generator, Iterable, Iterator
from functools import partial

import trio
from msgspec.structs import replace

from trmq.broker.base.queue_unit import unit_at
from trmq.broker.base.reading_rule import must_read, unless_damaged
from trmq.broker.tables.offsets import OffsetTable
from trmq.common.record import decode_record
from trmq.errors import TooManyFiles
from trmq.log import Store
from trmq.log.base.cold_reads import loaded, read_in_steps, read_nowait
from trmq.log.base.index_files import UNUSABLE
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.index.key_index import QUERY_MAX
from trmq.log.index.key_search import KeySearch
from trmq.message import (
    CHECK_MAX_TOPIC,
    HALF_TOPIC,
    OP_HALF_TOPIC,
    REAL_TOPIC,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
    TRANSACTION_COMMIT,
    TRANSACTION_MASK,
    UNIQ_KEY,
    StoredMessage,
)
from trmq.remoting.service import Wait
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import paced
from trmq.wire.names import TRANSACTION_GROUP
from trmq.wire.transaction import RELEASED

from . import half
from .ledger import Copy, Ledger, State

FOR_EVER = 1 << 62
"""A store time beyond all records, as the end of a search in the key index."""


class Position:
    """The offsets in the half queue and in the op queue before which all transactions have ended.

    They are saved as committed offsets of the group `TRANSACTION_GROUP`, as in Apache. Op records follow their half messages in the log, so
    trmq derives the second offset from the first.
    """

    def __init__(self, store: Store, offsets: OffsetTable) -> None:
        self._store = store
        self._offsets = offsets

    @property
    def saved(self) -> int:
        """The saved offset in the half queue."""
        return self._offsets.query(TRANSACTION_GROUP, HALF_TOPIC, 0) or 0

    def start(self, halves: QueueIndex) -> int:
        """The offset of the half queue from which transactions may be open: the saved one, kept within the queue's limits."""
        return min(max(self.saved, halves.min_offset), halves.max_offset)

    def needed_from(self) -> int:
        """The log offset of the oldest half message that may be open, or the log's end. Retention keeps the log from there on."""
        try:
            halves = self._store.queue(HALF_TOPIC, 0)
            return self._store.max_phy if halves is None else self._phy(halves, self.start(halves))
        except UNUSABLE:
            return 0

    def records_end(self) -> int:
        """The log offset behind the last half message or op record, or 0. Raises one of `UNUSABLE`."""
        queues = (self._store.queue(topic, 0) for topic in (HALF_TOPIC, OP_HALF_TOPIC))
        units = (unit_at(queue, queue.max_offset - 1) for queue in queues if queue is not None and queue.min_offset < queue.max_offset)
        return max((unit.phy + unit.size for unit in units), default=0)

    def _phy(self, halves: QueueIndex, offset: int) -> int:
        """The log offset of the first half message from this queue offset on, or the log's end."""
        offset = max(offset, halves.min_offset)
        return unit_at(halves, offset).phy if offset < halves.max_offset else self._store.max_phy

    def first_op(self, offset: int) -> int:
        """The queue offset of the first op record that may name a half message from `offset` on."""
        halves = self._store.queue(HALF_TOPIC, 0)
        ops = self._store.queue(OP_HALF_TOPIC, 0)
        return 0 if halves is None or ops is None else ops.find(self._phy(halves, offset))

    async def save(self, offset: int) -> None:
        """Note that all half messages before this queue offset have ended. Raises one of `UNUSABLE`."""
        self._commit(offset, await loaded(self._store.disk, partial(self.first_op, offset)))

    def _commit(self, offset: int, first_op: int) -> None:
        """Store both offsets. They describe this broker's own log, so a slave does not hand them back to its master."""
        self._offsets.commit(TRANSACTION_GROUP, OP_HALF_TOPIC, 0, first_op, hand_back=False)
        self._offsets.commit(TRANSACTION_GROUP, HALF_TOPIC, 0, offset, hand_back=False)

    async def end_with(self, at: int) -> None:
        """Lower the offsets before the log is truncated at `at`. The transactions that ended after `at` are open again.

        An op record that cannot be read may name any half message. The next master then reads both queues from their beginning. This
        waits for no repair, because no member has a copy of a diverged tail.
        """
        if (saved := self._offsets.query(TRANSACTION_GROUP, HALF_TOPIC, 0)) is None:
            return
        try:
            if (ops := self._store.queue(OP_HALF_TOPIC, 0)) is not None:
                async for offset in paced(range(ops.find(at), ops.max_offset)):
                    op = await must_read(self._store.disk, partial(unless_damaged, half.read, self._store, ops, offset))
                    saved = 0 if op is None else min([saved, *half.named_by(op)])
                await self.save(saved)
        except UNUSABLE:
            self._commit(0, 0)


async def _messages(store: Store, queue: QueueIndex, start: int) -> AsyncIterator[StoredMessage | None]:
    """The messages of a queue from offset `start` on. None stands for a record that is gone. It waits for repairs."""
    async for offset in paced(range(start, queue.max_offset)):
        yield await must_read(store.disk, partial(half.read, store, queue, offset))


class Results:
    """Finds the messages that a commit, a check or a discard has stored for a half message.

    It searches the key index. Without that index, it reads the topic's records after the last op record. That is enough: each op record
    also names the half messages whose results lack one. So a result that no op record covers lies after the last op record.

    Ask for the half messages in the order of their queue, because each topic is read only once, from the first of them on.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._after_ops: dict[str, dict[int, list[StoredMessage]]] = {}  # by topic and identity

    async def of(self, topic: str, message: StoredMessage) -> Iterable[StoredMessage]:
        """The messages in `topic` that belong to the transaction of this half message."""
        if self._store.index is not None:
            return _of_transaction(await _searched(self._store, topic, message), message)
        if topic not in self._after_ops:
            self._after_ops[topic] = await self._read(topic, message.phy_offset)
        return self._after_ops[topic].get(half.identity(message), ())

    async def _read(self, topic: str, oldest_half: int) -> dict[int, list[StoredMessage]]:
        """The commits and copies in a topic, by `half.identity` and without their bodies.

        It reads only the records after the last op record and after the log offset `oldest_half`.
        """
        store = self._store
        found = dict[int, list[StoredMessage]]()
        start = max(oldest_half, await must_read(store.disk, self._last_op))
        async for _, queue_id in paced(store.indexes.of_topic(topic)):
            if (queue := await must_read(store.disk, partial(store.queue, topic, queue_id))) is None:
                continue
            async for one in _messages(store, queue, await must_read(store.disk, partial(queue.find, start))):
                if one is not None and (_is_commit(one) or half.is_copy(one)):
                    found.setdefault(half.identity(one), []).append(replace(one, body=b""))
        return found

    def _last_op(self) -> int:
        """The log offset of the last op record, or 0."""
        ops = self._store.queue(OP_HALF_TOPIC, 0)
        return 0 if ops is None or ops.min_offset == ops.max_offset else unit_at(ops, ops.max_offset - 1).phy


async def recover(store: Store, position: Position) -> tuple[Ledger, list[int]]:
    """Read the state of each half message from the log.

    Returns the ledger, and the half messages that have ended but lack their op record. Raises one of `UNUSABLE`.
    """
    halves = await must_read(store.disk, partial(store.queue, HALF_TOPIC, 0))
    if halves is None:
        return Ledger(0), []
    ledger = Ledger(start := position.start(halves))
    lacking = list[int]()
    ledger.arrived(halves.max_offset, trio.current_time())
    if (ops := await must_read(store.disk, partial(store.queue, OP_HALF_TOPIC, 0))) is not None:
        async for op in _messages(store, ops, await must_read(store.disk, partial(position.first_op, start))):
            for offset in () if op is None else half.named_by(op):
                if offset < ledger.end:
                    ledger.mark(offset, State.ENDED)
    offset = start - 1
    results = Results(store)
    while (offset := ledger.next_open(offset + 1)) < ledger.end:
        await trio.lowlevel.checkpoint()
        if (message := await must_read(store.disk, partial(half.read, store, halves, offset))) is None:
            continue
        if (state := await _state(results, message)) != State.OPEN:
            ledger.mark(offset, state)
            lacking.append(offset)
        elif half.is_copy(message):
            ledger.set_copy(half.identity(message), Copy(offset, offset, half.checks_of(message), half.first_of(message).phy_offset))
    return ledger, lacking


async def _state(results: Results, message: StoredMessage) -> State:
    """The state of a half message that no op record names, judged by the results in the log.

    Apache's broker may copy a half message after its commit (ref:features#T6). So for a copy, an earlier commit counts too.
    """
    for topic in *_committed_into(message), HALF_TOPIC, CHECK_MAX_TOPIC:
        for found in await results.of(topic, message):
            is_later = found.phy_offset > message.phy_offset
            if _is_commit(found) and (is_later or half.is_copy(message)):
                return State.COMMITTED
            # A check or a discard has put a copy in the place of this half message.
            if is_later and topic in (HALF_TOPIC, CHECK_MAX_TOPIC) and half.is_copy(found):
                return State.ENDED
    return State.OPEN


async def _searched(store: Store, topic: str, message: StoredMessage) -> KeySearch:
    """Search the key index for the half message's UNIQ_KEY in a topic, in steps. Returns the finished search."""
    search = _search(store, topic, message)

    def step() -> bool:
        nonlocal search
        try:
            return search.step()
        # The error has ended this search, so the next attempt of `must_read` needs a new one.
        except TooManyFiles:
            search = _search(store, topic, message)
            raise

    while not await must_read(store.disk, step):
        await trio.lowlevel.checkpoint()
    return search


def shows_commit(store: Store, message: StoredMessage) -> bool:
    """Whether one step of a search finds the commit of this half message. False proves nothing. Raises `WouldBlock`."""
    for topic in _committed_into(message):
        search = _search(store, topic, message)
        read_nowait(store.disk, search.step)
        if any(map(_is_commit, _of_transaction(search, message))):
            return True
    return False


def was_resumed(store: Store, discarded: StoredMessage) -> Generator[Wait | None, None, bool]:
    """Whether a discarded transaction was opened again, which shows as a later copy in the half queue.

    This needs no key index. It reads in steps, and the last step has seen the queue's end. So the result holds in the step that gets it.
    """
    if (halves := (yield from read_in_steps(store.disk, partial(store.queue, HALF_TOPIC, 0)))) is None:
        return False
    identity = half.identity(discarded)
    pace = Pace()
    offset = yield from read_in_steps(store.disk, partial(halves.find, discarded.phy_offset))
    while offset < halves.max_offset:
        message = yield from read_in_steps(store.disk, partial(half.read, store, halves, offset), is_patient=False)
        if message is not None and half.is_copy(message) and half.identity(message) == identity:
            return True
        offset += 1
        if pace.due():
            yield None
    return False


def _committed_into(message: StoredMessage) -> tuple[str, ...]:
    """The topics in which the commit of this half message may be: the real one, and for a delayed message also those where it waits."""
    waits_in = () if RELEASED.keys().isdisjoint(message.properties) else (SCHEDULE_TOPIC, TIMER_TOPIC)
    return message.properties.get(REAL_TOPIC, HALF_TOPIC), *waits_in


def _search(store: Store, topic: str, message: StoredMessage) -> KeySearch:
    return store.search(topic, message.properties.get(UNIQ_KEY, ""), QUERY_MAX, 0, FOR_EVER)


def _of_transaction(search: KeySearch, message: StoredMessage) -> Iterator[StoredMessage]:
    """The messages found so far that belong to this transaction. Other messages may have the same key."""
    found = (decode_record(view, check_crc=False) for view in search.found)
    identity = half.identity(message)
    return (one for one in found if half.identity(one) == identity)


def _is_commit(message: StoredMessage) -> bool:
    return message.sys_flag & TRANSACTION_MASK == TRANSACTION_COMMIT
