"""`Transactions`: stores half messages, and commits them or rolls them back. Its `Checker` looks after those that stay open.

Retention never removes an open half message. The master rolls it first, and lets go when the copy is durable and replicated.
"""

from __future__ import annotations

import logging
import shlex
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from trmq.broker.base.census import BLOCK, Census, Part
from trmq.broker.base.master_work import beyond_the_disk_limit
from trmq.broker.base.reading_rule import must_read
from trmq.broker.features.feature import READS_OF_A_RECORD, BrokerServices, Feature
from trmq.broker.services.stats import Event
from trmq.broker.services.write.put_hooks import Encoded, PutRequest, RealTopics
from trmq.common.record import decode_record, record_size
from trmq.errors import DiskFull, MessageIllegal, OffsetOutOfRange, RemoteProtocolError
from trmq.host import WouldBlock
from trmq.log import Put
from trmq.log.base.cold_reads import loaded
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
    StoredMessage,
    encode_properties,
)
from trmq.runtime.signals import Broadcast, Signal
from trmq.wire.codes import ResponseCode
from trmq.wire.transaction import OF_A_COPY, RELEASED, TRANSACTION_ID, UNDECIDED_FIELD, renamed

from . import half
from .checker import Checker, first_look_s
from .ledger import NAMED_MAX, Copy, Ledger, State
from .recovery import Position, recover, shows_commit

if TYPE_CHECKING:
    from trmq._kernel import Commit

logger = logging.getLogger("trmq.broker")

OPEN_MAX = 400_000
"""The most open transactions. A producer group may have as many as there are free places, so one group alone gets half of them.

Groups whose checkers cannot decide thus leave room for the others.
"""
WARN_AFTER_MS = 600_000
"""The status warns of a transaction that has been open for this long, once its first check has been due."""
ROLL_WAIT_S = 5.0
"""How long one round of retention waits for rolls, and again for their flush. The next round goes on."""
SAVE_S = 1.0
"""The pause between a change of the ledger and the save of the `Position`."""
HOLD_S = 2.0
"""How long requests wait for the recovery, or for the replicas of their half message. Later ones are refused, and a check repeats them."""

# How many of the newest half messages are kept in memory, and the size of the largest. Others are read from the log.
RECENT_MAX = 1024
RECENT_BYTES_MAX = 16 << 10

_OP_FAILURES = (WouldBlock, DiskFull, *UNUSABLE)


class Transactions(Feature):
    """The feature of transactions. Handlers call it to begin and end them, and the master's task checks the open ones.

    `ledger` has the state of each half message. It is None on a slave, and on a master until it has read the log.

    Requests and checks share the ledger. Each changes it in the same step in which it appends its records, so a transaction ends once.
    """

    topic = HALF_TOPIC
    properties = frozenset({TRAN_MSG})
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
        self._real_topics = RealTopics(broker.topics, broker.deleted, broker.put)
        self._checker: Checker | None = None
        self._changed = Signal()
        """Wakes `_keep_saving`."""
        self._saved = Broadcast()
        """Wakes `_roll` after a save of the `Position`."""
        self._progress = Broadcast()
        """Wakes the requests that wait in `ready`."""
        self._hold_until = inf
        self._end = 0
        """The end of the half queue, as far as `arrived` knows."""

    # --- half messages

    def put_hook(self, request: PutRequest) -> PutRequest | None:
        """Turn a message that begins a transaction into a half message. Returns None for any other message.

        It also refuses a message that the commit would refuse. At this point the producer has not begun its local transaction.
        """
        if not half.asks_for_transaction(request):
            return None
        self.admit(request.properties.get(PRODUCER_GROUP, ""))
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
        self.admit(group)
        own = message.properties + f"{TRANSACTION_ID}\x01{message.keys[0]}\x02".encode()
        sys_flag = message.sys_flag & ~TRANSACTION_MASK
        properties = own + message.real_queue.encode()
        self._must_fit(message, len(properties))
        put = self._put_encoded(replace(message, topic=HALF_TOPIC, queue_id=0, properties=properties, sys_flag=sys_flag))
        if put.size <= RECENT_BYTES_MAX and self.ledger is not None:
            committed = replace(message, properties=own, sys_flag=sys_flag | TRANSACTION_COMMIT, prepared_offset=put.phy_offset, again=True)
            self._recent[put.queue_offset % RECENT_MAX] = half.Recent(put.queue_offset, group, committed)
        return put

    @property
    def admits_all(self) -> bool:
        """Whether the broker takes the half messages of any producer group now. Then they need not pass `admit`."""
        return not self.broker.config.reject_transaction_message and 2 * len(self.ledger or ()) < OPEN_MAX

    def admit(self, group: str) -> None:
        """Raise `RemoteProtocolError` unless this producer group may begin a transaction. Call it just before the append."""
        config = self.broker.config
        if config.reject_transaction_message:
            remark = f"the broker[{config.broker_ip1}] sending transaction message is forbidden: rejectTransactionMessage is true"
            raise RemoteProtocolError(remark, ResponseCode.NO_PERMISSION)
        if self.ledger is None or self.admits_all:
            return
        agenda = self.ledger.agenda
        group = group[: half.GROUP_CHARS_MAX]
        offset = self._store.open_queue_nowait(HALF_TOPIC, 0).next_offset
        agenda.drop(offset)  # the claim of a half message that was not stored
        if (count := agenda.counts[group]) >= OPEN_MAX - len(self.ledger):
            remark = (
                f"producer group {group!r:.255} has {count} open transactions, which is its limit while {len(self.ledger)} are open in "
                "all groups: let its producers or their checker decide some, then try again"
            )
            raise RemoteProtocolError(remark, ResponseCode.SYSTEM_BUSY)
        agenda.claim(offset, group)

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
            if self._checker is not None:
                self._checker.ledger_changed()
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

    def present_offset(self, ledger: Ledger, offset: int, phy: int) -> int:
        """The queue offset at which to read the half message that a request names by these offsets. Raises like `ready`.

        That is the offset of its open copy, if it has one, because retention may have removed the original.
        """
        copy = ledger.by_first_phy.get(phy)
        # A new copy cannot be read before it is on the disk and on the slaves. The original saves that wait.
        if copy is None or (copy.offset >= ledger.end and phy >= self._store.min_phy):
            return offset
        self.ready(copy.offset)
        return copy.offset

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
        if len(self._repeated) > OPEN_MAX or next(iter(self._repeated.values())) < trio.current_time() - first_look_s(self.broker):
            self._repeated.popitem(last=False)

    def is_at_work(self, message: StoredMessage) -> bool:
        """Whether a producer has repeated this half message so recently that its second try would not be checked yet.

        A rollback that answers a check is then about the first try, and must not end the transaction.
        """
        return trio.current_time() < self._repeated.get(half.identity(message), -inf) + first_look_s(self.broker)

    # --- ending them; each method appends its records and changes the ledger in one step, also if the disk is too full for sends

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
            properties = half.own_properties(message, checks)
            with beyond_the_disk_limit(self._store):
                has_topic = self._real_topics.deliver(message, properties, sys_flag=sys_flag, prepared_offset=message.phy_offset)
            if has_topic:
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
        with beyond_the_disk_limit(self._store):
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
            put = self._put(half.resumed(discarded))
            self._note(ledger, identity, None, State.ENDED, Copy(put.queue_offset, put.queue_offset, 0, put.phy_offset))

    def move(self, ledger: Ledger, message: StoredMessage, checks: int, added: Mapping[str, str]) -> None:
        """Replace a half message by a copy at the queue's end, with the `added` properties. The transaction stays open.

        The old record then holds back neither the `Position` nor retention.
        """
        identity = half.identity(message)
        original = half.first_of(message)
        with beyond_the_disk_limit(self._store):
            put = self._put(half.copy_of(message, {**added, **half.naming(original)}))
        first = ledger.copies[identity].first if identity in ledger.copies else message.queue_offset
        ledger.agenda.move(message.queue_offset, put.queue_offset, put.phy_offset)
        self._close(ledger, identity, message.queue_offset, State.ENDED, Copy(put.queue_offset, first, checks, original.phy_offset))

    def drop(self, ledger: Ledger, offset: int, message: StoredMessage | None) -> None:
        """Close a half message that can never be delivered."""
        self._close(ledger, 0 if message is None else half.identity(message), offset, State.ENDED)

    def note_check(self) -> None:
        self._checks += 1

    def discard(self, ledger: Ledger, message: StoredMessage, checks: int) -> None:
        """Give a transaction up, and move its message to `CHECK_MAX_TOPIC`. Only the 1st, 2nd, 4th, 8th and so on is logged."""
        self.broker.topics.create(CHECK_MAX_TOPIC, 1)
        with beyond_the_disk_limit(self._store):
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
        with beyond_the_disk_limit(self._store):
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
        if self._checker is not None:
            self._checker.ledger_changed()

    # --- the two ends of the log

    def needed_from(self) -> int:
        return self.position.needed_from()

    async def kept_from(self, wanted: int) -> int:
        """The lowest log offset that open transactions need. The working master first rolls their half messages below `wanted`.

        The answer passes a half message only when the `Position` has, and when the record that has replaced or ended it is on the disk.
        """
        disk = self._store.disk
        service = self.broker.store_service
        # These errors mean that the process has no free descriptor, that a queue cannot be read, or that a new role has truncated the log.
        with suppress(DiskFull, OffsetOutOfRange, *UNUSABLE):
            if (needed := await loaded(disk, self.needed_from)) < wanted:
                with trio.move_on_after(ROLL_WAIT_S):
                    await self._roll(needed, wanted)
                needed = await loaded(disk, self.needed_from)
            end = await loaded(disk, self.position.records_end)
            with trio.move_on_after(ROLL_WAIT_S):
                service.request_flush(end)
                await service.flushed.reach(end)
                # A failover may still remove a copy that the queues show.
                return 0 if end and self.broker.unsure() else needed
        return 0

    async def _roll(self, needed: int, wanted: int) -> None:
        """Roll the half messages from the log offset `needed` up to `wanted`, and wait until the saved `Position` has followed."""
        ledger = self.ledger
        checker = self._checker
        if ledger is None or checker is None or not self.working:
            return
        if checker.is_worth_rolling(needed):
            await checker.roll(wanted)
        first_open = ledger.next_open(0)
        while self.ledger is ledger and self.position.saved < first_open:
            self._changed.set()
            await self._saved.wait()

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
            checker = self._checker = Checker(self.broker, self, ledger)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._keep_saving, ledger, checker)
                await checker.run()
        finally:
            self.ledger = None
            self._checker = None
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

    async def _keep_saving(self, ledger: Ledger, checker: Checker) -> None:
        """Move the saved `Position` to the oldest half message that may be open, at most every `SAVE_S`. Never returns."""
        while True:
            await self._changed.wait()
            await trio.sleep(SAVE_S)
            with suppress(DiskFull):  # no free descriptor: older offsets only make the next master read more
                await self.position.save(ledger.settle(self._store.dispatched))
            self._saved.notify_all()
            if not ledger.settled:
                self._changed.set()
            await checker.find_oldest()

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
        return {f"transactions{name}": str(number) for name, number in numbers.items()} | self._warning()

    @property
    def oldest_age_ms(self) -> int:
        """The age of the oldest open transaction whose first check has been due, or 0."""
        oldest = None if self.ledger is None else self.ledger.agenda.oldest
        return 0 if oldest is None else max(0, self.broker.now_ms() - oldest.began_ms)

    def _warning(self) -> dict[str, str]:
        """The status's warning about the oldest open transaction, if it is old enough for one."""
        if self.ledger is None or (oldest := self.ledger.agenda.oldest) is None or self.oldest_age_ms < WARN_AFTER_MS:
            return {}
        if oldest.group in self.broker.clients.producers:
            remedy = f"its checker has not decided it in {oldest.checks} checks, so look at the checker and its database"
        else:
            remedy = "no producer of that group is connected, so start one that has a checker"
        text = (
            f"a transaction of producer group {oldest.group!r:.255} has been open for {self.oldest_age_ms // 60_000:,} minutes: {remedy}; "
            f"`trmq message transactions {shlex.quote(oldest.topic)}` lists it"
        )
        return {UNDECIDED_FIELD: text}
