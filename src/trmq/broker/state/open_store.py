"""`OpenStore`: the parts of a broker that live as long as its store is open, in any role."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, NewType

import attrs
import msgspec

from trmq import kernel
from trmq.broker.base.commit.ack_service import AckService
from trmq.broker.base.commit.batcher import WriteBatcher
from trmq.broker.base.commit.pending_acks import PendingBatch
from trmq.broker.base.latest import Latest
from trmq.broker.features.clock.keeper import ClockKeeper
from trmq.broker.features.compaction.service import Compaction
from trmq.broker.features.dedup.duplicates import Duplicates
from trmq.broker.features.delay.service import DelayService
from trmq.broker.features.feature import BrokerServices, Features
from trmq.broker.features.lite.service import LiteTopics
from trmq.broker.features.pop.progress import Place
from trmq.broker.features.pop.service import Pops
from trmq.broker.features.retention.carrier import Carrier
from trmq.broker.features.retention.debts import Debts, Progresses, Unfinished
from trmq.broker.features.retention.elsewhere import Elsewhere
from trmq.broker.features.retention.expiry import TopicExpiry
from trmq.broker.features.retention.owed import OwedMessages
from trmq.broker.features.retention.policy import BrokerRetention
from trmq.broker.features.timers.service import TimerService
from trmq.broker.features.transactions.service import Transactions
from trmq.broker.services.changes.deletions import DeletionCopy
from trmq.broker.services.cluster.log_origin import LogOrigin
from trmq.broker.services.fitness.check import FitnessCheck
from trmq.broker.services.write.appender import Appender
from trmq.broker.services.write.put_hooks import PutHooks
from trmq.broker.tables import deletion
from trmq.broker.tables.log_start import LogStart
from trmq.broker.tables.role_file import save_identity
from trmq.errors import DiskFull, RemoteProtocolError
from trmq.log import Store, StoreService
from trmq.log.durability.cleaner import Cleaner
from trmq.log.entries import Queue
from trmq.message import MSG_REGION, TIMERS, TRACE_ON, TRAN_MSG
from trmq.replica.standing.assignment import Failover
from trmq.replica.standing.group_file import GroupFile
from trmq.replica.standing.identity import Identity
from trmq.replica.standing.lost_tail import LostTail
from trmq.replica.standing.replica_state import Loss, ReplicaState, loss_at_start
from trmq.wire.codes import VERSION, ResponseCode
from trmq.wire.command import encode_response
from trmq.wire.names import NOT_SENDABLE_TOPICS

from .mending import Mending
from .process import BrokerProcess
from .validity import BestKnown, OnceStoreIsLoaded, WhileMasterServes, WhileRoundServes, WhileStoreRunsRounds

if TYPE_CHECKING:
    from trmq._kernel import Stamp


class OpenStore:
    """One open store, with the features that keep their state in it. It outlives the rounds.

    A broker opens its store a second time only to repair it, and then makes a new object.
    """

    broker: BrokerProcess
    store_service: WhileStoreRunsRounds[StoreService]
    store: OnceStoreIsLoaded[Store]
    """Its queues hide deleted messages by the table of deletions. Its `config.store_host` is guessed like `message_id_prefix`."""
    last_stop: str
    """How the store was last left, as `RecoveryReport.how` names it: for example "new" or "clean". After a round it is "clean"."""
    phy_at_start: int
    """The log's end when the store was opened. A truncation may lower it."""

    # --- the broker's place in its group
    group_file: GroupFile
    identity: Identity
    """The content of role.json. `note_role` replaces it."""
    lost_tail: LostTail
    """That of `broker`. `replica` reads it here, with the two files above."""
    origin: WhileStoreRunsRounds[LogOrigin]
    replica: WhileStoreRunsRounds[ReplicaState]
    """Whether the log may lead, serve or be truncated."""
    failover: Final[WhileStoreRunsRounds[Failover] | None]
    """None unless an election chooses the master. No election begins before the first round has opened its ports."""
    fitness: WhileRoundServes[FitnessCheck]
    mending: WhileStoreRunsRounds[Latest[Mending]]

    # --- writing
    message_id_prefix: BestKnown[str]
    """Hex of the store host: an offset message id without its offset."""
    duplicates: Final[WhileRoundServes[Duplicates] | None]
    """None unless duplicateWindowKeys is set."""
    put_hooks: WhileMasterServes[PutHooks]
    appender: WhileMasterServes[Appender]
    batcher: WhileRoundServes[WriteBatcher]
    """Group commit."""
    latest_acks: WhileRoundServes[Latest[AckService]]
    """Those of the newest round. They answer the sends that `batcher` has written."""
    not_sendable: frozenset[str]

    # --- the features. A master's role starts their tasks.
    services: WhileMasterServes[BrokerServices]
    """What the features use."""
    features: WhileMasterServes[Features]
    clock_keeper: WhileRoundServes[ClockKeeper]
    transactions: WhileMasterServes[Transactions]
    delay: WhileMasterServes[DelayService]
    timers: WhileMasterServes[TimerService]
    pops: WhileMasterServes[Pops]
    """It also knows the leases while a slave stands in for its master."""
    lite: WhileMasterServes[LiteTopics]
    compaction: WhileRoundServes[Compaction]
    carrier: WhileStoreRunsRounds[Carrier]
    system_queues: WhileRoundServes[dict[str, Callable[[int, int], None]]]
    """System topic -> its reader's `arrived`. Each role enters the topic of the changes."""

    # --- which messages are kept
    log_start: WhileStoreRunsRounds[LogStart]
    retention: WhileStoreRunsRounds[TopicExpiry]
    owed: WhileStoreRunsRounds[OwedMessages]
    elsewhere: WhileStoreRunsRounds[Elsewhere]
    retention_policy: WhileStoreRunsRounds[BrokerRetention]

    def __init__(self, broker: BrokerProcess, service: StoreService, group_file: GroupFile, identity: Identity) -> None:
        """Make the parts for a store that was just opened. Its tables are not loaded yet. Raises `StoreMismatch` for a damaged file."""
        self.broker = broker
        self.store_service = service
        self.store = service.store
        self.group_file = group_file
        self.identity = identity
        self.lost_tail = broker.lost_tail
        self.last_stop = service.report.how
        self.phy_at_start = self.store.max_phy
        self.message_id_prefix = self.store.config.store_host.hex().upper()
        self.store.now_ms = service.clock.now_ms
        broker.store_opened(service)
        broker.lost_tail.damaged_at = None
        broker.forced_tails.load()
        self.duplicates = Duplicates(broker.config, service) if broker.config.duplicate_window_keys else None
        self.fitness = FitnessCheck(broker.host, self.store, broker.metadata, broker.registration, broker.rounds, broker.damage)
        self.mending = Latest()
        self.put_hooks = PutHooks()
        self.appender = Appender(service, self.put_hooks, broker.topics, broker.stats)
        self.latest_acks = Latest()
        self.batcher = WriteBatcher(service, self._commit, self._committed, self.refuse)
        self.services = self._new_services()
        self.features = Features(self.services)
        self._add_features(self.features)
        self.system_queues = {one.topic: one.arrived for one in self.features if one.topic}
        self.not_sendable = NOT_SENDABLE_TOPICS.union(self.system_queues)
        self._make_retention(service.cleaner)
        self.origin = LogOrigin(self.store, identity.store_id)
        self.replica = ReplicaState(self.store, self)
        self.failover = self._new_failover() if broker.config.elects else None
        self.store.on_arrival = self._arrived
        broker.groups.on_made = self._group_made
        broker.topics.on_made = self._topic_made
        broker.delay_table.service.value = self.delay

    def _new_services(self) -> BrokerServices:
        broker = self.broker
        return BrokerServices(
            current_config=broker.current_config,
            now_ms=broker.now_ms,
            metadata=broker.metadata,
            topics=broker.topics,
            groups=broker.groups,
            offsets=broker.offsets,
            deleted=broker.deleted,
            clients=broker.clients,
            holds=broker.holds,
            holders=broker.holders,
            disputes=broker.disputes,
            guard=broker.guard,
            stats=broker.stats,
            disk_full=broker.disk_full,
            group_file=self.group_file,
            store=self.store,
            store_service=self.store_service,
            batcher=self.batcher,
            put_hooks=self.put_hooks,
            unsure=self.unsure,
            commit=self.commit,
            put=self.appender.put,
            put_as_it_is=self.appender.put_as_it_is,
            put_encoded=self.appender.put_encoded,
            round=Latest(),
        )

    def _add_features(self, features: Features) -> None:
        """Make the features. Their order matters, because the first put hook that takes a message decides what becomes of it.

        So the delay of a transactional message begins at its commit, and a delay level wins over a timer.
        """
        # The address is read at each use, because its port may be known only when the broker listens.
        self.clock_keeper = features.add(partial(ClockKeeper, lambda: self.broker.public_address, self._clock_changed))
        self.transactions = features.add(Transactions)
        self.delay = features.add(DelayService)
        self.timers = features.add(TimerService)
        self.pops = features.add(Pops)
        self.lite = features.add(LiteTopics)
        self.compaction = features.add(Compaction)
        self.carrier = features.add(Carrier)

    def _make_retention(self, cleaner: Cleaner) -> None:
        """Make the parts that decide which messages are kept, and give the store's `cleaner` its policy."""
        broker = self.broker
        self.log_start = LogStart(self.store_service, self.group_file, elects=broker.config.elects)
        self.retention = TopicExpiry(self.services, self._is_working_master, self.note_hidden, self._deletions_shared, self.carrier)
        progresses = Progresses(self.delay.safe.first_undelivered, self.delay.safe.note, self._unacknowledged, self.lite.first_unfinished)
        self.owed = OwedMessages(self.services, Debts(self.services, progresses), self.carrier, self._is_working_master)
        self.elsewhere = Elsewhere(self.services)
        self.retention_policy = cleaner.policy = BrokerRetention(
            broker=self.services,
            features=self.features,
            log_start=self.log_start,
            expiry=self.retention,
            owed=self.owed,
            elsewhere=self.elsewhere,
            carrier=self.carrier,
            reserve=broker.reserve,
        )

    def _unacknowledged(self, group: str, queue: Queue, offset: int) -> Unfinished | None:
        """What a group that pops has not finished of a queue. None unless its leases are known, and agree with its `offset`."""
        progress = self.pops.table.get(Place(group, queue.topic, queue.queue_id))
        if progress is None or progress.number != queue.number or progress.floor != offset:
            return None
        return Unfinished(progress.next, list(progress.leases))

    def _new_failover(self) -> Failover:
        """Make the state of the elections, from what the last stop may have taken from the log."""
        loss = loss_at_start(
            self.identity,
            self.last_stop,
            self.broker.host.boot_id,
            sync_flush=self.store.config.sync_flush,
            has_cut_bytes=self.store_service.report.has_cut_bytes,
        )
        self.identity.catches_up = loss is not Loss.NOTHING  # saved with the new boot id, before a port is opened
        return Failover(self.store, self.replica, self.broker.rounds.restart_role, loss, self.broker.inventory)

    # --- for handlers and roles

    async def commit(self) -> None:
        """Write all appended records. Raises `DiskFull`; then none of them is stored."""
        await self.batcher.commit()

    def check_committed(self) -> None:
        """Raises `RemoteProtocolError` while the queues and the key index may show records that a failover can remove."""
        if self.unsure():
            raise RemoteProtocolError(
                "this broker does not know yet whether its newest messages are committed (safe from a failover): try again",
                ResponseCode.SYSTEM_BUSY,
            )

    def unsure(self) -> bool:
        """Whether the queues may show records that a failover can remove."""
        return self.failover is not None and not self.replica.may_serve_reads

    def use_store_host(self, store_host: bytes) -> None:
        """Put this encoded address into new records and message ids."""
        self.store.config = attrs.evolve(self.store.config, store_host=store_host)
        self.message_id_prefix = store_host.hex().upper()

    def deletion_copy(self) -> DeletionCopy:
        broker = self.broker
        return DeletionCopy(self.store, broker.offsets, broker.deleted, broker.metadata, broker.holds, broker.stats, self.retention.hide)

    async def note_role(self, *, demoted: bool = False, changed: bool = False) -> None:
        """Save the current role in the store; see `save_identity`."""
        broker = self.broker
        self.identity = await save_identity(broker.host, self.identity, broker.config, broker.metadata, demoted=demoted, changed=changed)

    def stamp(self) -> Stamp:
        """Build the kernel's `Stamp`: what this broker adds to each message and answer, and its size limits."""
        config = self.store.config
        own = self.broker.own_properties
        fields = [(name.encode(), own[name].encode(), msgspec.json.encode(own[name])[1:-1]) for name in (TRACE_ON, MSG_REGION)]
        # The kernel does not copy a timer or a half message into its own topic if it has one of these properties.
        rare = (self.put_hooks.alone - {TRAN_MSG, *TIMERS}) | {name for feature in self.features for name in feature.private_properties}
        return kernel.native.Stamp(
            config.store_host,
            self.broker.properties_suffix,
            config.max_message_size,
            config.batch_bytes_max,
            self.message_id_prefix.encode(),
            fields,
            VERSION,
            [name.encode() for name in rare],
        )

    # --- callbacks of group commit

    def _commit(self) -> int:
        """Write the appended records, serve the pulls that waited for them, and return the log's end. Raises `DiskFull`."""
        broker = self.broker
        # `serve_at_once` follows, so the arrivals need not wake the task that serves the holds.
        broker.holds.quiet = True
        try:
            end = self.store.commit()
        except DiskFull:
            if self.duplicates is not None:
                self.duplicates.refused()
            for feature in self.features:
                feature.refused()
            raise
        finally:
            broker.holds.quiet = False
        if broker.disk_full.last:
            broker.disk_full.last = ""
        broker.holds.serve_at_once()
        return end

    def _committed(self, batch: PendingBatch) -> list[bytes]:
        """Pass a written batch to the round that has appended it. Returns the answers that are ready."""
        return self.latest_acks.require().pending.add(batch)

    def refuse(self, batch: PendingBatch, error: DiskFull) -> list[bytes]:
        """Report and count a batch that a full disk has refused. Returns the error answers for its requests that want an answer."""
        self.broker.disk_full.refused(error)
        code = ResponseCode.SERVICE_NOT_AVAILABLE
        remark = f"service not available now, nothing was stored: {error}"
        self.broker.stats.refused(batch.answers, (self.batcher.now() - batch.began) * 1000, code)
        requests = [one.request for one in batch.singly() if one.answer is not None]
        return [self.broker.disk_full.for_successor(one, error) or encode_response(one, code, remark=remark) for one in requests]

    # --- callbacks of the store, the tables and the features

    def _arrived(self, topic: str, queue_id: int, max_offset: int) -> None:
        """Tell the holds and the features that messages have reached a queue.

        The store calls this once for each queue and commit, in the middle of the commit.
        """
        self.broker.holds.arrived(topic, queue_id, max_offset)
        if self.lite.index.unsettled:  # the messages of lite topics are stored in ordinary topics
            self.lite.dispatched()
        if topic in self.system_queues:
            self.system_queues[topic](queue_id, max_offset)

    def _group_made(self, group: str) -> None:
        """Note the log's end at the creation of a group, if a deletion or a loss is recorded and this broker serves as the master.

        The check of offsets then knows that the group's consumers have no offsets from before that change. Nothing is noted for a group
        that had been deleted itself, nor when a group's record is replayed: that says nothing about the group's age.
        """
        broker = self.broker
        is_made_again = deletion.GROUP + group in broker.deleted.table
        has_change = bool(broker.deleted.table) or broker.divergences.may_reuse_offsets
        if has_change and not is_made_again and not broker.is_slave and broker.rounds.serving:
            broker.divergences.note_made(deletion.GROUP + group, self.store.max_phy)

    def _topic_made(self, topic: str) -> None:
        """Note the log's end at the creation of a topic, if this master may lack queues whose messages had all expired.

        The check of offsets then knows that the topic is too new to have such a queue.
        """
        broker = self.broker
        if any(one.lacks_only_queues for one in broker.divergences.known) and not broker.is_slave and broker.rounds.serving:
            broker.divergences.note_made(topic, self.store.max_phy)

    def _clock_changed(self) -> None:
        self.timers.clock_changed()
        self.delay.worker.clock_changed()

    def _is_working_master(self) -> bool:
        """Whether this broker runs the features, and its queues show only committed records."""
        return self.delay.working and not self.unsure()

    def note_hidden(self, name: str, end: int) -> None:
        """Enter a purge or an expiry into the table of deletions. An elected master does that when its group has committed it."""
        self.broker.latest_changes.hide(name, end)

    async def _deletions_shared(self) -> None:
        """Commit the changes of the tables. Then wait, for a limited time, until disk and slaves have the table of deletions."""
        await self.broker.latest_changes.commit()
        await self.broker.latest_changes.shared(deletion.PATH)


LoadedStore = NewType("LoadedStore", OpenStore)
"""An open store from which `load_tables` has filled the broker's tables. Only such a store can have a `Round`."""
