"""`Transactions`: stores half messages, commits them or rolls them back, and asks producers about those that stay open.

Such a question is a *check*. Each check puts a copy in the place of the half message, with the number of checks so far. After too many
checks the transaction is *discarded*: its message moves to `CHECK_MAX_TOPIC`. An *orphan* is an open transaction whose producer group has
no producer that can be asked.

All times are on the monotonic clock, so no client's or broker's wall clock brings a check forward (ref:features#T7). They begin again when
a broker becomes the master; the number of checks is in the log.
"""

from __future__ import annotations

import logging
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from trmq.broker.base.census import BLOCK, Census, Part
from trmq.broker.base.master_work import wait_for_disk
from trmq.broker.base.reading_rule import must_read
from trmq.broker.features.feature import READS_OF_A_RECORD, BrokerServices, Feature
from trmq.broker.services.stats import Event
from trmq.broker.services.write.put_hooks import Encoded, PutRequest, RealTopics
from trmq.common.record import decode_record, record_size
from trmq.errors import DiskFull, MessageIllegal, RemoteProtocolError
from trmq.host import WouldBlock
from trmq.log import Put
from trmq.log.base.cold_reads import loaded
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNIT, UNUSABLE
from trmq.log.commitlog.parse import Scanned
from trmq.message import (
    CHECK_MAX_TOPIC,
    HALF_TOPIC,
    HOST_V6_SIZE,
    OP_HALF_TOPIC,
    PRODUCER_GROUP,
    PROPERTIES_BYTES_MAX,
    REAL_TOPIC,
    TRAN_MSG,
    TRANSACTION_COMMIT,
    TRANSACTION_MASK,
    UNIQ_KEY,
    StoredMessage,
    encode_host,
    encode_properties,
    message_id,
)
from trmq.remoting import Connection
from trmq.runtime.signals import Broadcast, Signal, paced
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.send import CheckTransactionState
from trmq.wire.transaction import AWAY_MS, CHECK_TIMES, OF_A_COPY, RELEASED, TRANSACTION_ID, WAIT_LEFT_MS, renamed

from . import half
from .ledger import NAMED_MAX, Copy, Ledger, State
from .orphans import REST_INTERVALS, Orphan, RestingOrphans, away_max_ms
from .recovery import Position, recover, shows_commit

if TYPE_CHECKING:
    from trmq._kernel import Commit

logger = logging.getLogger("trmq.broker")

OPEN_MAX = 200_000
"""The most open transactions. At the limit, new half messages are refused."""
LATER_MAX = 10_000
"""An orphan is copied to the queue's end when about this many ended transactions follow it. The next master would have to read them."""
ORPHANS_A_STEP = 100
"""How many orphans are passed in one step. With at most this many open transactions, each is simply read from the log at each look."""
UNNOTED_MS = 600_000
"""With many open transactions, an orphan is not copied again for a shorter wait than this. A failover may lengthen its wait that much."""
SAVE_S = 1.0
"""The pause between a change of the ledger and the save of the `Position`."""
RETRY_S = 1.0
"""The pause before the next attempt of a check, if the half message is damaged, or all producers' connections are congested."""
HOLD_S = 2.0
"""How long requests wait for the recovery, or for the replicas of their half message. Later ones are refused, and a check repeats them."""

# How many of the newest half messages are kept in memory, and the size of the largest. Others are read from the log.
RECENT_MAX = 1024
RECENT_BYTES_MAX = 16 << 10

UNSENT_BYTES_MAX = 1 << 20
"""A producer gets no check while the buffers of its connection hold more bytes than this."""

_OP_FAILURES = (WouldBlock, DiskFull, *UNUSABLE)


class Transactions(Feature):
    """The feature of transactions. Handlers call it to begin and end them, and the master's task checks the open ones.

    `ledger` has the state of each half message. It is None on a slave, and on a master until it has read the log.

    Requests and checks share the ledger. Each changes it in the same step in which it appends its records, so a transaction ends once.
    """

    topic = HALF_TOPIC
    properties = frozenset({TRAN_MSG})
    waiting = "open transactions"
    private_properties = OF_A_COPY.union(RELEASED)

    def __init__(self, broker: BrokerServices) -> None:
        super().__init__(broker)
        self._store = broker.store
        self._deleted = broker.deleted
        self._put = broker.put
        self._put_encoded = broker.put_encoded
        self.ledger: Ledger | None = None
        self.position = Position(broker.store, broker.offsets)
        self.census = Census(broker.store, broker.deleted)
        self.counts: Counter[State] = Counter()
        self._checks = 0
        self._repeated: OrderedDict[int, float] = OrderedDict()
        """`half.identity` -> when a producer last repeated that half message. The oldest entry comes first."""
        self._recent: dict[int, half.Recent] = {}
        """The newest half messages, by queue offset % `RECENT_MAX`. Their commits need no read of the log."""
        self._orphans: dict[int, Orphan] = {}
        """By queue offset: what the next look at an orphan needs, so that it need not read the record."""
        self._real_topics = RealTopics(broker.topics, broker.deleted, broker.put)
        self._sooner = Signal()
        """Wakes `_keep_checking` when something may be due before `_wake_at`."""
        self._changed = Signal()
        """Wakes `_keep_saving`."""
        self._progress = Broadcast()
        """Wakes the requests that wait in `ready`."""
        self._resting = RestingOrphans()
        self._wake_at = self._hold_until = inf
        self._end = 0
        """The end of the half queue, as far as `arrived` knows."""

    # --- half messages

    def put_hook(self, request: PutRequest) -> PutRequest | None:
        """Turn a message that begins a transaction into a half message. Returns None for any other message.

        It also refuses a message that the commit would refuse. At this point the producer has not begun its local transaction.
        """
        if not half.asks_for_transaction(request):
            return None
        self._admit()
        moved = half.as_half(request)
        self._must_fit(request, len(encode_properties(moved.properties)))
        # The message has a delay or a timer, which begins at the commit. Let the other hooks check it now, and drop their result.
        if not RELEASED.keys().isdisjoint(moved.properties):
            self.broker.put_hooks.apply(replace(request, properties=renamed(request.properties, RELEASED)), but=self.put_hook)
        return moved

    def begin(self, message: Encoded, group: str) -> Put:
        """The fast path of `put_hook`: append an encoded message as a half message, and keep it in memory for its commit.

        The message must need only added properties. Its first key is its UNIQ_KEY.
        """
        self._admit()
        own = message.properties + f"{TRANSACTION_ID}\x01{message.keys[0]}\x02".encode()
        sys_flag = message.sys_flag & ~TRANSACTION_MASK
        properties = own + message.real_queue.encode()
        self._must_fit(message, len(properties))
        put = self._put_encoded(replace(message, topic=HALF_TOPIC, queue_id=0, properties=properties, sys_flag=sys_flag))
        if put.size <= RECENT_BYTES_MAX and self.ledger is not None:
            committed = replace(message, properties=own, sys_flag=sys_flag | TRANSACTION_COMMIT, prepared_offset=put.phy_offset, again=True)
            self._recent[put.queue_offset % RECENT_MAX] = half.Recent(put.queue_offset, group, committed)
        return put

    def _admit(self) -> None:
        if (refusal := self.refusal()) is not None:
            raise refusal

    def refusal(self) -> RemoteProtocolError | None:
        """Why the broker takes no half message now, or None if it takes them."""
        config = self.broker.config
        if config.reject_transaction_message:
            remark = f"the broker[{config.broker_ip1}] sending transaction message is forbidden: rejectTransactionMessage is true"
            return RemoteProtocolError(remark, ResponseCode.NO_PERMISSION)
        if self.ledger is not None and len(self.ledger) >= OPEN_MAX:
            return RemoteProtocolError(
                f"{OPEN_MAX} transactions are open, which is the limit: commit or roll back some, then try again", ResponseCode.SYSTEM_BUSY
            )
        return None

    def _must_fit(self, message: PutRequest | Encoded, properties_size: int) -> None:
        """Raise `MessageIllegal` unless the half message can be stored, also with the properties that its copies add."""
        size = properties_size + half.ADDED_BYTES_MAX
        if size > PROPERTIES_BYTES_MAX:
            raise MessageIllegal(f"the half message's properties take {size} bytes, at most {PROPERTIES_BYTES_MAX} can be stored")
        self._store.log.must_fit(record_size(len(message.body), len(message.topic.encode()), size, HOST_V6_SIZE, HOST_V6_SIZE))

    def arrived(self, queue_id: int, max_offset: int) -> None:
        """Enter newly dispatched half messages into the ledger, and wake the tasks that wait for them."""
        self._end = max_offset
        self._hold_until = inf
        if self.ledger is not None and not queue_id:
            self.ledger.arrived(max_offset, trio.current_time())
            if self.ledger.next_due(self._first_s) < self._wake_at:
                self._sooner.set()
            self._progress.notify_all()

    def ready(self, offset: int = -1) -> Ledger:
        """Return the ledger, once it knows the half message at this queue offset, or once it is clear that there is none.

        Raises `WouldBlock` while the recovery runs, or while that half message is not dispatched. After `HOLD_S` without progress, it
        raises `RemoteProtocolError` instead. All waiting requests share that deadline.
        """
        ledger = self.ledger
        if ledger is not None and (offset < ledger.end or offset >= self._store.open_queue_nowait(HALF_TOPIC, 0).next_offset):
            return ledger
        self.end_head_start()
        self._hold_until = until = min(self._hold_until, trio.current_time() + HOLD_S)
        if trio.current_time() >= until:
            why = (
                "the broker is reading its open transactions"
                if ledger is None
                else ("the half message is not yet on the disk or on a slave")
            )
            raise RemoteProtocolError(
                f"{why}: try again, or wait until the broker asks the producer for the transaction's outcome", ResponseCode.SYSTEM_BUSY
            )

        async def wait() -> None:
            with trio.move_on_at(until):
                await self._progress.wait()

        raise WouldBlock(wait)

    def may_deliver(self, message: StoredMessage) -> bool:
        """Whether this half message is known to be open or committed. Raises like `ready`."""
        ledger = self.ready()
        # The ledger does not know the outcome. The transaction may go on in a copy, or the key index may show its commit.
        if (state := ledger.state(message.queue_offset)) == State.ENDED:
            return half.identity(message) in ledger.copies or shows_commit(self._store, message)
        return state in (State.OPEN, State.COMMITTED)

    def sent_again(self, message: StoredMessage) -> None:
        """Note that a producer has repeated this half message, perhaps for a second try of its local transaction."""
        self._repeated[identity := half.identity(message)] = trio.current_time()
        self._repeated.move_to_end(identity)
        if len(self._repeated) > OPEN_MAX or next(iter(self._repeated.values())) < trio.current_time() - self._first_s:
            self._repeated.popitem(last=False)

    def is_at_work(self, message: StoredMessage) -> bool:
        """Whether a producer has repeated this half message so recently that its second try would not be checked yet.

        A rollback that answers a check is then about the first try, and must not end the transaction.
        """
        return trio.current_time() < self._repeated.get(half.identity(message), -inf) + self._first_s

    # --- ending them; each method appends its records and changes the ledger in one step

    def end(self, ledger: Ledger, message: StoredMessage, wanted: State) -> int:
        """Commit or roll back the transaction of this half message, if it is open. Returns its state afterwards.

        `message` may be an earlier copy (ref:features#T6).
        """
        offset = message.queue_offset
        checks = half.checks_of(message)
        identity = half.identity(message)
        if (state := ledger.state(offset)) != State.OPEN:
            # A check may have replaced this half message by a copy, while the producer names the original. Then end that copy.
            if state != State.ENDED or (copy := ledger.copies.get(identity)) is None:
                return state
            offset = copy.offset
            checks = copy.checks
        self._open_ops()
        if wanted == State.COMMITTED:
            sys_flag = message.sys_flag & ~TRANSACTION_MASK | TRANSACTION_COMMIT
            if self._real_topics.deliver(
                message, half.own_properties(message, checks), sys_flag=sys_flag, prepared_offset=message.phy_offset
            ):
                self._close(ledger, identity, offset, wanted)
                self.broker.stats.note(Event.COMMITTED, message.properties[REAL_TOPIC], message.born_ms)
                return wanted
        # A rollback, or a commit that has no topic to go to: only the op record is stored.
        self._put_op(ledger, offset)
        self._note(ledger, identity, offset, wanted, None)
        if wanted == State.ROLLED_BACK and (topic := message.properties.get(REAL_TOPIC, "")) in self.broker.topics:
            self.broker.stats.note(Event.ROLLED_BACK, topic)
        return wanted

    def commit_recent(self, ledger: Ledger, recent: half.Recent) -> bool:
        """Commit a half message that is in memory, without a read of the log.

        Returns False, and changes nothing, if this half message is not open or its topic was deleted.
        """
        message = recent.committed
        if ledger.state(recent.offset) != State.OPEN or self._deleted.covers(message.topic, message.prepared_offset):
            return False
        self._open_ops()
        queue_id = self._real_topics.read_queue(message.topic, message.queue_id)
        self._put_encoded(message if queue_id == message.queue_id else replace(message, queue_id=queue_id))
        self._close(ledger, recent.identity() if ledger.copies else 0, recent.offset, State.COMMITTED)
        self.broker.stats.note(Event.COMMITTED, message.topic, message.born_ms)
        return True

    def take_recent(self, offset: int) -> half.Recent | None:
        """Remove and return the half message at this queue offset, if it is in memory. Call `ready` first."""
        recent = self._recent.get(offset % RECENT_MAX)
        return self._recent.pop(offset % RECENT_MAX) if recent is not None and recent.offset == offset else None

    def open_half(self, offset: int, phy: int) -> bytes | None:
        """The record of a half message that the kernel may commit. None leaves the commit to the Python handler.

        The half message must be open, have no copy, and be among the log's recent writes, at the log offset `phy`.
        """
        ledger = self.ledger
        queue = self._store.opened_queue((HALF_TOPIC, 0))
        if ledger is None or queue is None or offset >= ledger.end or ledger.state(offset) != State.OPEN:
            return None
        # Some results lack their op record. The next op record must name them, and the kernel's would not.
        if ledger.lacking:
            return None
        if not (unit := queue.index.units_in_memory(offset, 1)):
            return None
        start, size, _ = UNIT.unpack(unit)
        recent = self._store.log.blocks.recent
        record = recent.get(start, size) if recent is not None and start == phy else None
        return None if record and ledger.copies and half.identity(decode_record(record)) in ledger.copies else record

    def note_committed(self, commits: Sequence[Commit]) -> None:
        """Enter the commits into the ledger that the kernel has appended, each with its op record."""
        assert self.ledger is not None
        for offset, end, topic, born_ms, _ in commits:
            self.ledger.change(0, offset, State.COMMITTED, None, end)
            self.broker.stats.note(Event.COMMITTED, topic, born_ms)
        self.counts[State.COMMITTED] += len(commits)
        self._changed.set()

    def resume(self, ledger: Ledger, discarded: StoredMessage) -> None:
        """Open a discarded transaction again, unless it is open. Raises `RemoteProtocolError` if it has committed since."""
        if shows_commit(self._store, discarded):
            raise RemoteProtocolError(
                "the transaction has ended: it was resumed before (reopened after the broker had discarded it), and its message was "
                "committed, so it cannot be resumed again",
                ResponseCode.TRANSACTION_FAILED,
            )
        if (identity := half.identity(discarded)) not in ledger.copies:
            if ledger.has_changed(identity, self._store.dispatched):  # perhaps by a commit that the key index does not have yet
                raise RemoteProtocolError(
                    "the transaction's outcome is not yet on the disk or on a slave: try again", ResponseCode.SYSTEM_BUSY
                )
            offset = self._put(half.copy_of(discarded, {CHECK_TIMES: "0", AWAY_MS: "0"})).queue_offset
            self._note(ledger, identity, None, State.ENDED, Copy(offset, offset, 0))

    def _move(self, ledger: Ledger, message: StoredMessage, checks: int, added: Mapping[str, str]) -> None:
        """Replace a half message by a copy at the queue's end, with the `added` properties. The transaction stays open.

        The old record then holds back neither the `Position` nor retention.
        """
        identity = half.identity(message)
        offset = self._put(half.copy_of(message, added)).queue_offset
        first = ledger.copies[identity].first if identity in ledger.copies else message.queue_offset
        self._close(ledger, identity, message.queue_offset, State.ENDED, Copy(offset, first, checks))

    def _discard(self, ledger: Ledger, message: StoredMessage, checks: int) -> None:
        """Give a transaction up, and move its message to `CHECK_MAX_TOPIC`. Only the 1st, 2nd, 4th, 8th and so on is logged."""
        self.broker.topics.create(CHECK_MAX_TOPIC, 1)
        self._put(half.copy_of(message, {}, CHECK_MAX_TOPIC))
        self._close(ledger, half.identity(message), message.queue_offset, State.DISCARDED)
        if (count := self.counts[State.DISCARDED]).bit_count() == 1:
            group = message.properties.get(PRODUCER_GROUP)
            text = (
                "a transaction of group %.255r had no outcome after %d checks and was moved to %s (%d so far), so its message is not "
                "delivered: check its producers"
            )
            logger.warning(text, group, checks, CHECK_MAX_TOPIC, count)

    def _open_ops(self) -> None:
        """Open the op queue. Call this before a result is appended, so that no `WouldBlock` comes between the result and its op record."""
        self._store.open_queue_nowait(OP_HALF_TOPIC, 0)

    def _put_op(self, ledger: Ledger, offset: int) -> None:
        """Append the op record for the half message at this queue offset.

        It also names the half messages whose results lack an op record. Without the key index, `recovery` looks for results only after the
        last op record.
        """
        others = ledger.unnamed(self._store.max_phy) if ledger.lacking else ()
        self._put_encoded(half.op_record(offset, self.broker.now_ms(), self._store.config.store_host, others))
        for other in others:
            ledger.lacking[other] = self._store.log.next_phy

    def _close(self, ledger: Ledger, identity: int, offset: int, state: State, copy: Copy | None = None) -> None:
        """End a half message whose result is appended already: append its op record, and change the ledger.

        The ledger changes even if the op record fails, because the result must not be stored twice. `recovery` can do without that record.
        """
        try:
            self._put_op(ledger, offset)
        except _OP_FAILURES:
            ledger.lacking[offset] = inf
        self._note(ledger, identity, offset, state, copy)

    def _note(self, ledger: Ledger, identity: int, offset: int | None, state: State, copy: Copy | None) -> None:
        """Enter a change into the ledger. Its records must be appended already."""
        ledger.change(identity, offset, state, copy, self._store.log.next_phy)
        self.counts[state] += 1
        self._changed.set()

    def refused(self) -> None:
        """Undo the changes of the ledger whose records the full disk has refused."""
        self._recent.clear()
        if self.ledger is not None:
            self.ledger.undo(self._store.max_phy, trio.current_time())
            self._sooner.set()

    def needed_from(self) -> int:
        return self.position.needed_from()

    async def truncating(self, at: int, tail: Iterable[Scanned]) -> None:
        await self.position.end_with(at)

    # --- the master's work

    async def run(self) -> None:
        """Rebuild the ledger from the log, and then check the open transactions until cancelled.

        At a stop, the saved `Position` may stay behind. That only makes the next master read more.
        """
        self._end = 0
        self._hold_until = inf
        self.census = Census(self._store, self._deleted)
        try:
            ledger = await self._recover()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._keep_saving, ledger)
                await self._keep_checking(ledger)
        finally:
            self.ledger = None
            self._orphans.clear()
            self._resting = RestingOrphans()
            self._recent.clear()

    async def _recover(self) -> Ledger:
        """Read the ledger from the log, append the op records that are missing, and put the ledger into use."""
        if (halves := await must_read(self._store.disk, partial(self._store.queue, HALF_TOPIC, 0))) is not None:
            await self.give_head_start(READS_OF_A_RECORD * (halves.max_offset - self.position.start(halves)))
        ledger, lacking = await recover(self._store, self.position)
        # If the disk takes nothing now, the rest goes into `ledger.lacking`, and later op records name it.
        with suppress(WouldBlock, DiskFull):
            while lacking:
                self._put_encoded(half.op_record(lacking[0], self.broker.now_ms(), self._store.config.store_host, lacking[1:NAMED_MAX]))
                await self.broker.commit()
                del lacking[:NAMED_MAX]
                await trio.lowlevel.checkpoint()
        ledger.lacking = dict.fromkeys(lacking, inf)
        self.ledger = ledger
        # More half messages may have been dispatched during the recovery.
        self.arrived(0, max(ledger.end, self._end))
        if ledger.end:
            self._changed.set()
        return ledger

    async def _keep_saving(self, ledger: Ledger) -> None:
        """Move the saved `Position` to the oldest half message that may be open, at most every `SAVE_S`. Never returns."""
        while True:
            await self._changed.wait()
            await trio.sleep(SAVE_S)
            with suppress(DiskFull):  # no free descriptor: older offsets only make the next master read more
                await self.position.save(ledger.settle(self._store.dispatched))
            if not ledger.settled:
                self._changed.set()

    @property
    def _first_s(self) -> float:
        """How long after its arrival a half message gets its first look. Its first check may be due later."""
        config = self.broker.config
        return min(config.transaction_time_out, config.transaction_check_interval) / 1000

    async def _keep_checking(self, ledger: Ledger) -> None:
        """Look at each open half message when its time has come. Never returns."""
        passed = 0
        while True:
            if trio.current_time() >= self._resting.look_at:
                await self._look_at_resting(ledger)
            if (due := ledger.take_due(trio.current_time(), self._first_s)) is None:
                self._wake_at = min(ledger.next_due(self._first_s), self._resting.look_at)
                with trio.move_on_at(self._wake_at):
                    await self._sooner.wait()
                continue
            if self._passes_orphan(ledger, *due):
                passed += 1
                if not passed % ORPHANS_A_STEP:
                    await trio.lowlevel.checkpoint()
                continue
            try:
                await self._visit(ledger, *due)
            except (WouldBlock, DiskFull) as error:
                ledger.look_again(0.0, *due)
                await wait_for_disk(error)
            # No member has a sound copy now. This transaction stays open, and the others go on.
            except Damaged:
                ledger.look_again(trio.current_time() + RETRY_S, *due)
            await trio.lowlevel.checkpoint()

    def _passes_orphan(self, ledger: Ledger, offset: int, since: float) -> bool:
        """Plan the next look at a known orphan without reading its record. Returns False if it needs a `_visit`.

        It needs one if a producer has connected, if its topic was deleted, or if it is to be copied or discarded.
        """
        orphan = self._orphans.pop(offset, None)
        config = self.broker.config
        now = trio.current_time()
        if orphan is None or ledger.state(offset) != State.OPEN:
            return False
        has_news = self.broker.clients.producers.get(orphan.group) or self._deleted.covers(orphan.topic, orphan.phy)
        away_ms = orphan.away_ms(config, now - since)
        if has_news or away_ms >= away_max_ms(config) or self._needs_copy(ledger, offset, orphan, away_ms):
            return False
        self._orphans[offset] = orphan
        interval_ms = config.transaction_check_interval
        # An orphan that is far from being discarded *rests*: one look in each check interval serves all resting orphans together.
        if away_ms + (REST_INTERVALS + 1) * interval_ms < away_max_ms(config):
            self._resting.add(orphan, (offset, since), self._circumstances(ledger), now, interval_ms / 1000)
        else:
            ledger.look_again(now + interval_ms / 1000, offset, since)
        return True

    def _circumstances(self, ledger: Ledger) -> object:
        """What a look at an orphan depends on, besides the time and the producers. The resting orphans wake when this value changes."""
        store = self._store
        return self.broker.config, self._deleted.changes, store.min_phy, store.max_phy // store.log.segment_size, ledger.end // LATER_MAX

    async def _look_at_resting(self, ledger: Ledger) -> None:
        """Give each resting orphan a look of its own, if a producer has connected, the rest is over, or `_circumstances` has changed."""
        resting = self._resting
        now = trio.current_time()
        has_producer = not self.broker.clients.producers.keys().isdisjoint(resting.groups)
        if has_producer or now >= resting.until or resting.circumstances != self._circumstances(ledger):
            self._resting = RestingOrphans()
            async for offset, since in paced(resting.waits):
                ledger.look_again(now, offset, since)
        else:
            resting.look_at = now + self.broker.config.transaction_check_interval / 1000

    async def _visit(self, ledger: Ledger, offset: int, since: float) -> None:
        """Read an open half message and do what is due for it. `since` is the Trio time from which its wait counts.

        A producer is asked only after the commit of the copy that counts this check.
        """
        store = self._store
        if ledger.state(offset) != State.OPEN:
            return
        message = await loaded(store.disk, lambda: half.read(store, store.queue(HALF_TOPIC, 0), offset), is_patient=False)
        # A request may have ended the transaction during the read.
        if ledger.state(offset) != State.OPEN:
            return
        self._open_ops()
        try:
            if message is None or REAL_TOPIC not in message.properties:
                raise MessageIllegal("its record has expired, was damaged and discarded by an operator, or has no destination topic")
            if self._deleted.covers(message.properties[REAL_TOPIC], message.phy_offset):
                self.end(ledger, message, State.ROLLED_BACK)
                producer = None
            else:
                producer = self._act(ledger, message, since)
        except MessageIllegal as error:
            logger.error(
                "the half message at offset %d is dropped: %s; its transaction is closed, and the message will not be delivered",
                offset,
                error,
            )
            self._close(ledger, 0 if message is None else half.identity(message), offset, State.ENDED)
            producer = None
        await self.broker.commit()
        if producer is not None and message is not None:
            self._ask(producer, message)

    def _act(self, ledger: Ledger, message: StoredMessage, since: float) -> Connection | None:
        """Decide for an open half message: look again later, copy it, discard it, or check it. Returns the producer to ask, if any.

        A check counts only if a producer gets it.
        """
        config = self.broker.config
        now = trio.current_time()
        checks = half.checks_of(message)
        interval_s = config.transaction_check_interval / 1000
        own_s = half.own_wait_s(message)
        first_s = config.transaction_time_out / 1000 if own_s is None else min(own_s, config.file_reserved_time * 3600)
        due = since + (interval_s if checks or half.away_ms(message) else first_s)
        if now < (next_look := min(due, since + interval_s)):
            ledger.look_again(next_look, message.queue_offset, since)
        elif now < due:
            # The wait before the first check is longer than a check interval. The copy carries the rest of that wait.
            self._move(ledger, message, 0, {WAIT_LEFT_MS: str(round((due - now) * 1000))})
        elif checks >= config.transaction_check_max:
            self._discard(ledger, message, checks)
        elif not (producers := self._producers(message)):
            self._wait_for_producers(ledger, message, since)
        elif free := [conn for conn in producers if conn.counted <= UNSENT_BYTES_MAX]:
            self._move(ledger, message, checks + 1, {CHECK_TIMES: str(checks + 1)})
            # The producers take turns, because one of them may never answer.
            return free[(message.born_ms + checks) % len(free)]
        else:
            # The connections of all producers are congested.
            ledger.look_again(now + RETRY_S, message.queue_offset, since)
        return None

    def _wait_for_producers(self, ledger: Ledger, message: StoredMessage, since: float) -> None:
        """Handle a half message whose check is due while no producer can be asked.

        It is discarded after `away_max_ms`. Until then it waits, and a copy sometimes notes in the log for how long.
        """
        config = self.broker.config
        now = trio.current_time()
        checks = half.checks_of(message)
        properties = message.properties
        interval_ms = config.transaction_check_interval
        orphan = Orphan(properties.get(PRODUCER_GROUP, ""), properties[REAL_TOPIC], message.phy_offset, half.away_ms(message))
        away_ms = orphan.away_ms(config, now - since)
        if away_ms >= away_max_ms(config):
            self._discard(ledger, message, checks)
        elif self._needs_copy(ledger, message.queue_offset, orphan, away_ms):
            self._move(ledger, message, checks, {CHECK_TIMES: str(checks), AWAY_MS: str(away_ms + interval_ms)})
        else:
            ledger.look_again(now + interval_ms / 1000, message.queue_offset, since)
            if len(ledger) > ORPHANS_A_STEP:
                self._orphans[message.queue_offset] = orphan

    def _needs_copy(self, ledger: Ledger, offset: int, orphan: Orphan, away_ms: int) -> bool:
        """Whether an orphan is to be replaced by a copy at the queue's end.

        Its wait may take days, and a copy at each look would fill the disk. So it is copied only when its wait has doubled, when it lies in
        the older half of the log, where retention comes near, or when the next master would have to read many later transactions.
        """
        is_old = 2 * orphan.phy < self._store.min_phy + self._store.max_phy
        is_too_soon = len(ledger) > ORPHANS_A_STEP and orphan.noted_ms > 0 and away_ms < UNNOTED_MS
        has_doubled = away_ms >= 2 * orphan.noted_ms and not is_too_soon
        return has_doubled or is_old or ledger.end - offset > LATER_MAX + 4 * len(ledger)

    def _producers(self, message: StoredMessage) -> list[Connection]:
        """The connected producers that may be asked about this half message.

        They need the right to publish to its topic, because any user can join the group, and a check shows the message.
        """
        members = self.broker.clients.producers.get(message.properties.get(PRODUCER_GROUP, ""), ())
        return [conn for conn in members if self.broker.guard.may_be_told(conn, message.properties[REAL_TOPIC], "Pub")]

    def _ask(self, producer: Connection, message: StoredMessage) -> None:
        """Send a check to a producer.

        The header has the message's real topic, because the producer copies it into its answer (ref:features#T9).
        """
        topic = message.properties[REAL_TOPIC]
        key = message.properties.get(UNIQ_KEY)
        offset_id = message_id(encode_host(message.store_host), message.phy_offset)
        header = CheckTransactionState(
            tran_state_table_offset=message.queue_offset,
            commit_log_offset=message.phy_offset,
            topic=topic,
            msg_id=key,
            transaction_id=key,
            offset_msg_id=offset_id,
            bname=self.broker.config.broker_name,
        )
        producer.oneway(RequestCode.CHECK_TRANSACTION_STATE, header, half.as_checked(message, half.checks_of(message) + 1))
        self._checks += 1

    def parts(self) -> Iterator[Part]:
        """The open transactions, for the census."""
        ledger = self.ledger
        offset = 0
        while ledger is not None and (offset := ledger.next_open(offset)) < ledger.end:
            start = offset // BLOCK * BLOCK
            offset = min(start + BLOCK, ledger.end)
            size = ledger.count_open(start, offset)
            yield Part(
                name=start,
                topic=HALF_TOPIC,
                queue_id=0,
                start=start,
                size=size,
                version=(size, offset),
                offsets=partial(ledger.open_offsets, start, offset),
            )

    def report(self) -> dict[str, str]:
        """The transactions' keys of GET_BROKER_RUNTIME_INFO.

        Apache has none of these keys. The totals count from the start of the process.
        """
        totals = {"Committed": State.COMMITTED, "RolledBack": State.ROLLED_BACK, "Discarded": State.DISCARDED}
        numbers = {"Open": len(self.ledger or ()), **{name: self.counts[state] for name, state in totals.items()}, "Checks": self._checks}
        return {f"transactions{name}": str(number) for name, number in numbers.items()}
