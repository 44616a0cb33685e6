"""`Checker`: the master's work for the transactions that stay open. It asks producers, and copies old half messages forward.

A question to a producer is a *check*. The checks go on until a producer decides, with the pauses of `agenda.pause_s`. Only under
`transactionCheckMax` is a transaction *discarded*: its message moves to `CHECK_MAX_TOPIC`.

Each check puts a copy in the place of the half message, with the number of checks so far. A *roll* does so without a check, so that an open
transaction holds back neither retention nor the `Position`. A check always names the first half message, as the producer's own commit does.

All times are on the monotonic clock, so no client's or broker's wall clock brings a check forward (ref:features#T7). They begin again when
a broker becomes the master; the number of checks is in the log.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Mapping
from contextlib import suppress
from math import inf
from typing import Protocol

import trio

from trmq.broker.base.master_work import wait_for_disk
from trmq.broker.features.feature import BrokerServices
from trmq.errors import DiskFull, MessageIllegal
from trmq.host import WouldBlock
from trmq.log.base.cold_reads import loaded
from trmq.log.base.damage import Damaged
from trmq.message import HALF_TOPIC, OP_HALF_TOPIC, REAL_TOPIC, UNIQ_KEY, StoredMessage, encode_host, message_id
from trmq.remoting import Connection
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import Signal, paced
from trmq.wire.codes import RequestCode
from trmq.wire.headers.send import CheckTransactionState
from trmq.wire.transaction import CHECK_TIMES, WAIT_LEFT_MS

from . import half
from .agenda import Undecided, pause_s
from .ledger import Ledger, State

logger = logging.getLogger("trmq.broker")

LATER_MAX = 10_000
"""A half message is rolled when about this many ended transactions follow it. The next master would have to read them."""
RETRY_S = 0.5
"""The pause before the next attempt of a check, if the half message cannot be read now, or all producers' connections are congested."""
UNSENT_BYTES_MAX = 1 << 20
"""A producer gets no check while the buffers of its connection hold more bytes than this."""
ROLL_OVERHEAD_BYTES = 256
"""About how many bytes a roll writes in addition to those of its half message: the op record, and the properties of a copy."""
GAIN_MIN = 0.25
"""Many half messages are rolled only if that frees at least this share of their own size."""


class Outcomes(Protocol):
    """The methods of `Transactions` that append the result of a look."""

    def end(self, ledger: Ledger, message: StoredMessage, wanted: State) -> int: ...
    def move(self, ledger: Ledger, message: StoredMessage, checks: int, added: Mapping[str, str]) -> None: ...
    def discard(self, ledger: Ledger, message: StoredMessage, checks: int) -> None: ...
    def drop(self, ledger: Ledger, offset: int, message: StoredMessage | None) -> None: ...
    def note_check(self) -> None: ...


class Checker:
    """Looks after the open transactions of one ledger, for one term of a master.

    Requests, checks and rolls run side by side. So after each `await`, the code asks again whether its half message is open.
    """

    def __init__(self, broker: BrokerServices, outcomes: Outcomes, ledger: Ledger) -> None:
        self._broker = broker
        self._store = broker.store
        self._outcomes = outcomes
        self._ledger = ledger
        self._agenda = ledger.agenda
        self._sooner = Signal()
        """Wakes `_keep_checking` when something may be due before `_wake_at`."""
        self._wake_at = inf
        self._sweep = Signal()
        """Wakes `_keep_sweeping`."""
        self._roll_below = 0
        self._rolled: trio.Event | None = None
        """Set when the half messages below the log offset `_roll_below` have had their turn. None if nobody waits for that."""
        self._deletions = broker.deleted.changes

    async def run(self) -> None:
        """Work until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_sweeping)
            await self._keep_checking()

    def ledger_changed(self) -> None:
        """Note that half messages have arrived, or are open again."""
        if self._ledger.next_due(first_look_s(self._broker)) < self._wake_at:
            self._sooner.set()

    @property
    def _interval_s(self) -> float:
        return self._broker.config.transaction_check_interval / 1000

    def _plan(self, one: Undecided, at: float) -> None:
        self._agenda.plan(one, at)
        if at < self._wake_at:
            self._sooner.set()

    # --- checks

    async def _keep_checking(self) -> None:
        """Look at each open half message when its time has come. Never returns."""
        ledger = self._ledger
        pace = Pace()
        while True:
            now = trio.current_time()
            if self._agenda.next_due <= now:
                if (one := self._agenda.take_due()) is not None:
                    await self._look(one)
            elif (new := ledger.take_due(now, first_look_s(self._broker))) is not None:
                await self._look_first(*new)
            else:
                self._wake_at = min(ledger.next_due(first_look_s(self._broker)), self._agenda.next_due)
                with trio.move_on_at(self._wake_at):
                    await self._sooner.wait()
            if pace.due():
                await trio.lowlevel.checkpoint()

    async def _look_first(self, offset: int, since: float) -> None:
        """Put an open half message on the agenda. `since` is the time from which its wait counts."""
        if offset in self._agenda.entries:  # this master has made the copy
            return
        try:
            if (message := await self._read(offset)) is not None:
                self._entry(message, since)
        except (WouldBlock, DiskFull) as error:
            self._ledger.look_again(0.0, offset, since)
            await wait_for_disk(error)
        # No member has a sound copy now. This transaction stays open, and the others go on.
        except Damaged:
            self._ledger.look_again(trio.current_time() + RETRY_S, offset, since)

    def _entry(self, message: StoredMessage, since: float) -> Undecided:
        """Return the entry of an open half message. A new one gets the time of its next check, counted from `since`."""
        if (one := self._agenda.entries.get(message.queue_offset)) is not None:
            return one
        config = self._broker.config
        checks = half.checks_of(message)
        own_s = half.own_wait_s(message)
        first_s = config.transaction_time_out / 1000 if own_s is None else min(own_s, config.file_reserved_time * 3600)
        one = Undecided(
            offset=message.queue_offset,
            phy=message.phy_offset,
            size=message.size,
            group=half.group_of(message),
            topic=sys.intern(message.properties[REAL_TOPIC]),
            began_ms=half.first_of(message).store_ms,
            checks=checks,
            # A new master does not know how much of a long pause is over. With frequent restarts, such a pause would never end.
            due=since + (self._interval_s if checks else first_s),
        )
        self._agenda.add(one)
        if checks:
            self._agenda.note_overdue(one)
        self._plan(one, min(one.due, since + self._interval_s))
        return one

    async def _look(self, one: Undecided) -> None:
        """Do what is due for a transaction, and plan its next look.

        A producer is asked only after the commit of the copy that counts this check.
        """
        now = trio.current_time()
        if one.due <= now:
            self._agenda.note_overdue(one)
            if not (self._producers(one) or self._is_out_of_checks(one) or self._broker.deleted.covers(one.topic, one.phy)):
                self._agenda.wait_for_producer(one)
                return
        try:
            if (message := await self._read(one.offset)) is None:
                self._plan(one, now + RETRY_S)  # a roll may have replaced the record, or its copy is not dispatched yet
                return
            producer = self._act(one, message)
            await self._broker.commit()
        except (WouldBlock, DiskFull) as error:
            self._plan(one, now)
            await wait_for_disk(error)
        except Damaged:
            self._plan(one, trio.current_time() + RETRY_S)
        else:
            if producer is not None:
                self._ask(producer, message, one.checks)
        await trio.lowlevel.checkpoint()

    async def _read(self, offset: int) -> StoredMessage | None:
        """Read a half message. Returns None unless it is open and dispatched. One that can never be delivered is closed here."""
        store = self._store
        ledger = self._ledger
        if offset >= ledger.end or ledger.state(offset) != State.OPEN:
            return None
        message = await loaded(store.disk, lambda: half.read(store, store.queue(HALF_TOPIC, 0), offset), is_patient=False)
        # A request may have ended the transaction during the read.
        if ledger.state(offset) != State.OPEN:
            return None
        store.open_queue_nowait(OP_HALF_TOPIC, 0)  # so that no `WouldBlock` comes between a result and its op record
        if message is None or REAL_TOPIC not in message.properties:
            self._drop(offset, message, "its record has expired, was damaged and discarded by an operator, or has no destination topic")
        elif self._broker.deleted.covers(message.properties[REAL_TOPIC], message.phy_offset):
            self._outcomes.end(ledger, message, State.ROLLED_BACK)
        else:
            return message
        await self._broker.commit()
        return None

    def _drop(self, offset: int, message: StoredMessage | None, why: object) -> None:
        text = "the half message at offset %d is dropped: %s; its transaction is closed, and the message will not be delivered"
        logger.error(text, offset, why)
        self._outcomes.drop(self._ledger, offset, message)

    def _act(self, one: Undecided, message: StoredMessage) -> Connection | None:
        """Let an open transaction wait, discard it, or count a check. Returns the producer to ask, if any.

        A check counts only if a producer gets it.
        """
        now = trio.current_time()
        # A disk that is too full for sends gets no copy that can be spared. The checks go on, and only the next master misses their count.
        may_copy = self._store.refuse_writes is None
        if now < one.due:
            # The wait before the first check is longer than a check interval. The copy carries the rest of that wait.
            if may_copy and not one.checks:
                self._copy(one, message, 0)
            self._plan(one, one.due if one.checks else min(one.due, now + self._interval_s))
        elif self._is_out_of_checks(one):
            try:
                self._outcomes.discard(self._ledger, message, one.checks)
            except MessageIllegal as error:
                self._drop(one.offset, message, error)
        elif free := [conn for conn in self._producers(one) if conn.counted <= UNSENT_BYTES_MAX]:
            # The producers take turns, because one of them may never answer.
            producer = free[(message.born_ms + one.checks) % len(free)]
            if may_copy:
                self._copy(one, message, one.checks + 1)
            one.checks += 1
            one.due = now + pause_s(self._broker.config, one.checks)
            self._plan(one, one.due)
            return producer if one in self._agenda else None
        else:
            # The connections of all producers are congested, or the last producer has just left.
            self._plan(one, now + RETRY_S)
        return None

    def _copy(self, one: Undecided, message: StoredMessage, checks: int) -> None:
        """Replace a half message by a copy. It has the number of checks, or the rest of the wait for the first one."""
        left_ms = round(max(0.0, one.due - trio.current_time()) * 1000)
        added = {CHECK_TIMES: str(checks)} if checks else {WAIT_LEFT_MS: str(left_ms)}
        try:
            self._outcomes.move(self._ledger, message, checks, added)
        except MessageIllegal as error:
            self._drop(one.offset, message, error)

    def _is_out_of_checks(self, one: Undecided) -> bool:
        return 0 < self._broker.config.transaction_check_max <= one.checks

    def _producers(self, one: Undecided) -> list[Connection]:
        """The connected producers that may be asked about this transaction.

        They need the right to publish to its topic, because any user can join the group, and a check shows the message.
        """
        members = self._broker.clients.producers.get(one.group, ())
        return [conn for conn in members if self._broker.guard.may_be_told(conn, one.topic, "Pub")]

    def _ask(self, producer: Connection, message: StoredMessage, checks: int) -> None:
        """Send a check to a producer.

        The header has the message's real topic, because the producer copies it into its answer (ref:features#T9).
        """
        first = half.first_of(message)
        key = message.properties.get(UNIQ_KEY)
        header = CheckTransactionState(
            tran_state_table_offset=first.queue_offset,
            commit_log_offset=first.phy_offset,
            topic=message.properties[REAL_TOPIC],
            msg_id=key,
            transaction_id=key,
            offset_msg_id=message_id(encode_host(first.store_host), first.phy_offset),
            bname=self._broker.config.broker_name,
        )
        producer.oneway(RequestCode.CHECK_TRANSACTION_STATE, header, half.as_checked(first, checks))
        self._outcomes.note_check()

    # --- what concerns many transactions at once

    async def roll(self, below: int) -> None:
        """Roll the open half messages below this log offset, up to one log file of them. Returns when their copies are written."""
        self._roll_below = max(self._roll_below, below)
        self._rolled = self._rolled or trio.Event()
        self._sweep.set()
        await self._rolled.wait()

    def is_worth_rolling(self, needed: int) -> bool:
        """Whether rolls would free space, if the oldest open half message lies at the log offset `needed`.

        A disk may stay full, for example with another program's files. Retention then also wants the files of fresh copies, and the master
        would copy those for ever.
        """
        copied_bytes = self._agenda.bytes + ROLL_OVERHEAD_BYTES * len(self._agenda.entries)
        other_bytes = self._store.max_phy - needed - copied_bytes
        return 2 * copied_bytes < self._store.log.segment_size or other_bytes > GAIN_MIN * copied_bytes

    async def _keep_sweeping(self) -> None:
        """Sweep once in each check interval, and when retention asks for rolls. Never returns."""
        while True:
            with trio.move_on_after(self._interval_s):
                await self._sweep.wait()
            below = self._roll_below
            rolled = self._rolled
            self._roll_below = 0
            self._rolled = None
            await self._plan_the_concerned()
            with suppress(DiskFull):  # the next sweep tries again
                await self._roll_oldest(below)
            if rolled is not None:
                rolled.set()

    async def _plan_the_concerned(self) -> None:
        """Plan a look at the orphans whose group has a producer now, and at the transactions whose topic was deleted."""
        agenda = self._agenda
        deleted = self._broker.deleted
        pace = Pace()
        async for group in paced(list(agenda.orphans), pace):
            if group in self._broker.clients.producers:
                async for one in paced(list(agenda.orphans.get(group, ())), pace):
                    self._plan(one, trio.current_time())
        if self._deletions != deleted.changes:
            self._deletions = deleted.changes
            async for one in paced(list(agenda.entries.values()), pace):
                if deleted.covers(one.topic, one.phy):
                    self._plan(one, trio.current_time())

    async def _roll_oldest(self, below: int) -> None:
        """Roll the open half messages that lie below this log offset, or before very many ended ones. Raises `DiskFull`.

        It stops after one log file of copies. On a full disk, retention must first free the space of their originals.
        """
        ledger = self._ledger
        end = ledger.end
        offset = -1
        room = self._store.log.segment_size
        while room > 0 and (offset := ledger.next_open(offset + 1, end)) < end:
            await trio.lowlevel.checkpoint()
            one = self._agenda.entries.get(offset)
            is_far_behind = one is not None and end - offset > LATER_MAX + 4 * len(ledger) and self._store.refuse_writes is None
            if not is_far_behind and below <= (0 if one is None else one.phy):
                return
            try:
                if (message := await self._read(offset)) is None:
                    continue
                if not is_far_behind and below <= message.phy_offset:
                    return
                one = self._entry(message, trio.current_time())
                self._copy(one, message, one.checks)
                room -= message.size
                await self._broker.commit()
            except WouldBlock as blocked:
                await blocked.over()
                offset -= 1
            # It holds the log until a repair, or until an operator gives it up. So rolls of later ones would free nothing.
            except Damaged:
                return

    async def find_oldest(self) -> None:
        """Set the agenda's `oldest` anew, if that transaction has ended."""
        agenda = self._agenda
        if agenda.oldest is not None and agenda.oldest not in agenda:
            agenda.oldest = None
            async for one in paced(list(agenda.entries.values())):
                if one.is_overdue:
                    agenda.note_overdue(one)


def first_look_s(broker: BrokerServices) -> float:
    """How long after its arrival a half message gets its first look. Its first check may be due later."""
    config = broker.config
    return min(config.transaction_time_out, config.transaction_check_interval) / 1000
