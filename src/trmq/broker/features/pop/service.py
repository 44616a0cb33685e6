"""`Pops`: the feature of pop consumption. It decides when this broker serves pops, and runs the parts that do.

A master serves pops when it has read the leases of earlier masters from the journal. A slave that stands in for its master
(`switching.stand_in`) reads the journal too, but writes nothing.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import trio

from trmq.broker.features.feature import READS_OF_A_RECORD, BrokerServices, Feature
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.errors import RemoteProtocolError
from trmq.host import WouldBlock
from trmq.message import RETRY_PREFIX, REVIVE_TOPIC_PREFIX
from trmq.wire.codes import ResponseCode
from trmq.wire.fate import FOR_POPS
from trmq.wire.hand_over import NeedsMaster
from trmq.wire.pop import OF_A_SLAVE

from .dead_letters import DeadLetters
from .decisions import Decisions
from .journal import QUEUE_ID, READER, InFlight, Replay
from .journal_writer import JournalWriter
from .lease_table import LeaseTable
from .loading import Loading
from .resends import Resends
from .retries import GroupRetries
from .revival import APACHE_QUEUES_MAX, Revival
from .snapshots import Snapshots
from .states import NextSnapshot, PopStates
from .stranded import StrandedRetries

HAND_BACK_S = 2.0
"""A slave finds its returned master within a second, and then hands its commits back. An earlier pop would repeat all the slave's work."""
EXPIRED_A_STEP = 1_000
"""The most invisible times that one step ends."""
SLAVE_IDS = 1 << 30
"""A slave's handles have its broker id modulo this, because a broker id has 64 bits, and a `revive_qid` only 32."""


class Pops(Feature):
    """Starts and ends the serving of pops, as a master (`run`) or as a slave that stands in (`begin_as_slave`).

    A handler calls `check` first. In the same step, it may then find a group's `Progress` in `states`, change its leases in `table`, and
    give the spans of the change to `writer`.

    Invariants:

    * `check` passes only while the leases are known: from the end of `load` until the round or the standing in ends.
    * `table` is empty before each `load`. So nothing of an earlier round is used, except through the journal and the consumer offsets.
    """

    properties = frozenset({FOR_POPS})

    def __init__(self, broker: BrokerServices) -> None:
        super().__init__(broker)
        self.store = broker.store
        self.offsets = broker.offsets
        self.batcher = broker.batcher
        self.now_ms = broker.now_ms
        self.topic = REVIVE_TOPIC_PREFIX + broker.config.broker_cluster_name

        # The parts.
        next_snapshot = NextSnapshot()
        self._loading = Loading()
        self.table = LeaseTable()
        """The queues that have leases, or were used lately."""
        self.writer = JournalWriter(broker, self.topic, self._loading)
        self.states = PopStates(broker, table=self.table, writer=self.writer, loading=self._loading, snapshot=next_snapshot)
        self._snapshots = Snapshots(broker, states=self.states, writer=self.writer, due=next_snapshot, on_written=self._forget_decisions)
        self._dead_letters = DeadLetters(broker, self.states, self.writer)
        self.retries = GroupRetries(broker.topics, broker.groups, self.offsets)
        settle = partial(self.writer.settle, [])
        self._revival = Revival(broker, self.topic, settle, self.states.wake)
        self.resends = Resends(broker, settle, self.states.wake, self.writer.note)
        self.stranded = StrandedRetries(broker, self, self.resends)

        # What the handler of pops remembers between requests.
        self.decisions = Decisions()
        self.attempts: WeakValueDictionary[object, Any] = WeakValueDictionary()
        """The newest orderly pop of each group, queue and attempt id, while it is held."""
        self.dry: set[object] = set()
        """The searches that found nothing since `SuspendedPulls.marks` had the value `dry_at`. Equal held pops need not repeat them."""
        self.dry_at = 0

        # Slaves that stand in.
        self.hand_back_until = -math.inf
        """On a master: pops that are not orderly wait for this time. See `HAND_BACK_S`."""
        self.lender = 0
        """The `revive_qid` of new handles. It is 0 unless this slave stands in."""
        self.stood_in_at = -math.inf
        """When this broker last ceased to stand in."""
        self._lacks_master: Callable[[], bool] = lambda: False

    # --- for requests

    @property
    def stands_in(self) -> bool:
        return self.lender > 0

    def check_master(self, what: str) -> None:
        """Raises `NeedsMaster` on a slave. `what` names the kind of request in the error, in the plural."""
        if self.broker.is_slave:
            remark = (
                f"this broker is a slave, and {what} wait for the master of {self.broker.config.broker_name}, which alone serves them: "
                "send the request to the master"
            )
            raise NeedsMaster(remark, ResponseCode.NO_PERMISSION)

    def check(self) -> None:
        """Make sure that a request may use the leases now.

        Raises `WouldBlock` while the log is paused, while too many spans wait for a blocked log, and for up to `LOADING_S` while the
        journal is read. Raises `RemoteProtocolError` if the leases are unknown after that, and `NeedsMaster` on a slave that does not stand
        in.
        """
        # This slave does not stand in, or its master has returned since the request came.
        if self.broker.is_slave and not (self.stands_in and self._lacks_master()):
            self.check_master("pops")
        if self.store.paused is not None:
            raise WouldBlock(self.store.paused)
        if self._loading.is_done:
            if self.writer.journal.blocked is not None:
                self.writer.check_blocked()
            return
        self.end_head_start()
        if self._loading.may_wait:
            raise WouldBlock(self._loading.wait)
        raise RemoteProtocolError(
            "the request is refused, because this broker has not loaded yet which messages are popped: try again", ResponseCode.SYSTEM_BUSY
        )

    def check_offsets(self) -> None:
        """Make sure that a request may move a consumer offset now. Raises like `check` while a journal is read.

        The reading may raise a group's offset, and would so undo the move.
        """
        is_reading = self._loading.lowered is not None
        if is_reading and self.writer.journal.end:
            self.check()

    async def offsets_known(self) -> None:
        """Wait for the journal as long as a request may, and then call `check_offsets`."""
        await self._loading.wait()
        self.check_offsets()

    def times_max(self, group: str) -> int:
        """How often a message may be delivered to this group."""
        return self.retries.times_max(group)

    # --- the write path

    def put_hook(self, request: PutRequest) -> PutRequest | None:
        """Redirect a message with `FOR_POPS`, such as a resent dead letter, from a group's retry topic to the queue that its pops read."""
        if FOR_POPS not in request.properties or request.again or not request.topic.startswith(RETRY_PREFIX):
            return None
        self.check()
        return self.resends.moved(request)

    def arrived(self, queue_id: int, max_offset: int) -> None:
        """Pass on that the feature's topic has grown: the journal's queue, or one that Apache's broker writes."""
        if queue_id == QUEUE_ID:
            self.writer.journal.visible.advance(max_offset)
        elif queue_id < APACHE_QUEUES_MAX:
            self._revival.arrival.notify_all()

    # --- as a master

    async def run(self) -> None:
        """Read the journal, and then run the master's tasks."""
        self._hold_requests()
        self.writer.defers = not self.broker.config.elects
        if self._slave_may_have_served:
            self.hand_back_until = trio.current_time() + HAND_BACK_S
        try:
            await self.load()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.expire)
                nursery.start_soon(self._dead_letters.run)
                nursery.start_soon(self._snapshots.run)
                nursery.start_soon(self._revival.run)
                nursery.start_soon(self.resends.run)
                nursery.start_soon(self.stranded.run)
                await self.writer.run()
        finally:
            self._forget_leases()

    def stop(self) -> None:
        """Refuse requests at once, and cancel `run`."""
        self._loading.reset()
        super().stop()

    async def copied_out(self, end: int) -> bool:
        """Keep the leases of messages that are carried forward, or lie in later files. They are unknown until the journal is read."""
        return self._loading.is_done and await self._snapshots.renew_below(end)

    # --- as a slave that stands in

    def begin_as_slave(self, lacks_master: Callable[[], bool]) -> None:
        """Begin to stand in for the master. `lacks_master` says whether the master is still away.

        Requests wait from now on. Call `load` and `expire` next, and `end_as_slave` in any case.
        """
        self.lender = OF_A_SLAVE + self.broker.config.broker_id % SLAVE_IDS
        self._lacks_master = lacks_master
        self._hold_requests()

    def end_as_slave(self) -> None:
        """Stop standing in: drop all leases, and wake the requests that wait for the journal."""
        self.lender = 0
        self.stood_in_at = trio.current_time()
        self._forget_leases()
        self._loading.wake_requests()

    # --- in both roles

    def _hold_requests(self) -> None:
        """Prepare for `load`. Requests wait for it, for `LOADING_S` at most."""
        self.writer.restart()
        self._forget_decisions()
        self._loading.expect()

    async def load(self) -> None:
        """Read the journal, and begin to serve. Raises one of `UNUSABLE`."""
        assert not self.table, "leases of an earlier round are left"
        journal = self.writer.journal
        lowered = self._loading.begin()
        await journal.open()
        self._dead_letters.inherited_ms = self.store.last_store_ms
        self._snapshots.count_from(journal.end)
        if not self.broker.is_slave:
            last_snapshot = self.offsets.query(READER, self.topic, QUEUE_ID) or 0
            await self.give_head_start(READS_OF_A_RECORD * (journal.end - last_snapshot))
        replay = Replay(self.broker, self._stays_kept)
        last_phy = self.store.max_phy - 1
        found = await replay.read(self.topic, journal.end)
        for place, progress in found.items():
            if self.broker.is_slave and not self._lacks_master():  # the master is back, and its offsets may be newer than the journal
                break
            # The group or the topic may have been deleted during the reading. The next one of that name must not inherit these acks.
            if not self.broker.deleted.covers_offsets(progress.name, last_phy):
                self.states.restore(place, progress, was_lowered=place in lowered, reset_is_done=place in replay.popped_after_rewind)
            await trio.lowlevel.checkpoint()
        if replay.dropped_kept:  # without a snapshot, a second restart would read those leases as kept again
            self._snapshots.hurry()
        self.broker.holders.inherit(trio.current_time(), replay.holders)
        self._loading.finish()

    def _stays_kept(self, lent: InFlight) -> bool:
        """Whether a kept lease of the journal (see `clients.holders`) stays a kept one.

        It does not if the journal may lack its ack or its nack: the log may have lost its end, or a slave that stood in may have got it.
        The holder has then dropped the message, and a kept lease would hide it for hours. A slave gets neither for an orderly lease.
        """
        return not (self.broker.holders.log_may_lack_acks or (self._slave_may_have_served and lent.attempt is None))

    @property
    def _slave_may_have_served(self) -> bool:
        """Whether a slave may have stood in before this round. Only the slaves of a manual group do."""
        return not self.broker.config.elects and self.broker.group_file.known.slaves > 0

    async def expire(self) -> None:
        """End invisible times when they are over, and wake the held pops. Never returns.

        A message without attempts left becomes a dead letter. On a slave it stays as it is.
        """
        while True:
            progress = await self.table.next_due()
            group = progress.place.group
            kept_until = partial(self.broker.holders.kept_until, group, self.now_ms())
            exhausted = progress.expire(trio.current_time(), self.times_max(group), EXPIRED_A_STEP, kept_until)
            self.table.wake_at(progress, progress.deadline)
            if exhausted and not self.broker.is_slave:
                self._dead_letters.add(progress, exhausted)
            if progress.due:
                self.states.wake(progress.place)

    def _forget_leases(self) -> None:
        """Refuse requests, and drop all that this broker knew of the leases. Its tasks must have ended."""
        self._loading.reset()
        self.states.clear()
        self._dead_letters.clear()
        self._forget_decisions()
        self.writer.defers = False

    def _forget_decisions(self) -> None:
        """Empty the handler's cache. Its consumers may be gone, and its cursors keep dropped leases in memory."""
        self.decisions = Decisions()
