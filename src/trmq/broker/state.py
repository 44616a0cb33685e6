"""`BrokerState`: the store, the tables and the services that request handlers use. It imports no handler and starts no role.

A message that `put` (or the store's `append`) has stored exists only after a commit. A handler returns a `Stored`, and the port commits
once for the whole read batch. A background service calls `put` and then `await commit()`, with no checkpoint in between.

Source: `BrokerController` of Apache RocketMQ.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import attrs
import msgspec
import trio
from msgspec.structs import astuple

from trmq import kernel
from trmq.common.inner_batch import inner_count
from trmq.config import BrokerConfig, Loaded, updates
from trmq.config.load import attributes
from trmq.errors import ConfigError, DiskFull, MessageIllegal, RemoteProtocolError
from trmq.host import Address, Host
from trmq.log import Put, Store, StoreService, index_keys
from trmq.log.base.config_file import load_json_text
from trmq.log.commitlog.scan import LOST_SECTOR
from trmq.log.durability.cleaner import Cleaner
from trmq.message import (
    CLUSTER,
    DLQ_PREFIX,
    MSG_REGION,
    PROPERTIES_BYTES_MAX,
    READ,
    RETRY_TOPIC,
    TAGS,
    TIMERS,
    TRACE_ON,
    TRAN_MSG,
    WRITE,
    encode_host,
    encode_properties,
    tags_code,
)
from trmq.remoting import Answer, Budget, Connection, RemotingClient
from trmq.remoting.local import LocalPort
from trmq.remoting.lookup import fixed_ip
from trmq.replica.standing.assignment import Failover
from trmq.replica.standing.group_file import GroupFile
from trmq.replica.standing.identity import Identity
from trmq.replica.standing.lost_tail import LostTail
from trmq.replica.standing.replica_state import ReplicaState
from trmq.runtime.signals import Broadcast
from trmq.tls import server_host
from trmq.wire.bodies.route import DataVersion
from trmq.wire.codes import VERSION, ResponseCode
from trmq.wire.command import Command, encode_response, send_ok_for
from trmq.wire.names import NOT_SENDABLE_TOPICS
from trmq.wire.unique_key import UniqueKeys

from .base import turns
from .base.commit.ack_service import AckService
from .base.commit.batcher import WriteBatcher
from .base.commit.pending_acks import PendingBatch
from .base.settings import store_config
from .base.transitions import Transitions
from .base.version import next_version
from .features.clock.keeper import ClockKeeper
from .features.compaction.service import Compaction
from .features.dedup.duplicates import Duplicates
from .features.dedup.first_copies import FirstCopies
from .features.dedup.origins import Origins
from .features.dedup.stored_sends import StoredSends
from .features.delay.service import DelayService
from .features.delay.table import DelayTable
from .features.feature import Features
from .features.lite.service import LiteTopics
from .features.pop import modes
from .features.pop.service import Pops
from .features.retention.policy import BrokerRetention
from .features.retention.service import TopicRetention
from .features.timers.service import TimerService
from .features.transactions.service import Transactions
from .services.access import users
from .services.access.guard import Guard
from .services.changes.base import Changes
from .services.changes.deletions import DeletionCopy
from .services.changes.master import MasterParts
from .services.clients.holders import Holders
from .services.clients.holds import HoldDriver, SuspendedPulls
from .services.clients.housekeeping import ClientHousekeeping
from .services.clients.notices import RebalanceNotifier
from .services.clients.registry import Clients
from .services.clients.throttles import Throttles
from .services.cluster.answers import committed_frames
from .services.cluster.registration import Registration
from .services.cluster.replication import Replication
from .services.cluster.routes import Routes
from .services.fitness.check import FitnessCheck
from .services.fitness.reserve import Reserve
from .services.start_times import StartTimes
from .services.stats import BrokerStats
from .services.write.admission import Admission
from .services.write.disk_full import DiskFullReporter
from .services.write.kernel_writer import KernelWriter
from .services.write.put_hooks import Encoded, PutHooks, PutRequest
from .services.write.send_limits import SendLimits
from .tables import deletion, divergences, groups, mappings, topics
from .tables.deletion import DeletedTopics
from .tables.forced_tails import ForcedTails
from .tables.groups import GroupTable
from .tables.locks import QueueLocks
from .tables.log_start import LogStart
from .tables.metadata import Metadata
from .tables.offset_writer import OffsetWriter
from .tables.offsets import OffsetTable
from .tables.role_file import save_identity
from .tables.table import Tables
from .tables.topics import REGISTERED_KEYS, TopicTable
from .tables.updates import UpdateTable

if TYPE_CHECKING:
    from trmq._kernel import Stamp

ROLE_FROM_UPDATE = "A role change set one of the two: set both in the configuration, or run `trmq store forget STORE role`"
Handler: TypeAlias = Callable[["BrokerState", Connection, Command], Answer]


class RoleHandlers(NamedTuple):
    """How a role answers requests at present."""

    by_code: dict[int, Handler]
    accepts_sends: bool
    """Sends and ends of transactions have their usual handlers, and not a refusal. Only then may the kernel store them itself."""


class BrokerState:
    """The parts of one broker: its tables, its store and its services. This is the one place that connects them to each other.

    The parts have three lifetimes. The constructor makes those that live as long as the process, such as the tables. `attach` adds the open
    store and the features. `begin_round` adds the parts that one role uses.

    Many callbacks here are lambdas, because the part that they read is made later, or is replaced later.
    """

    remoting: RemotingClient
    """For requests to name servers and other brokers."""
    identity: Identity
    replica: ReplicaState
    """Whether the open store's log may lead, serve or be truncated."""
    acks: AckService
    nursery: trio.Nursery
    """For tasks that end with the round."""

    def __init__(self, host: Host, config: BrokerConfig, origins: Mapping[str, str] | None = None, *, zone: str = "") -> None:
        """Make the parts that need no open store. Raises `ConfigError` if the settings of the role or of access control are invalid.

        `origins` says where each key of `config` comes from (`Loaded.origins`), as far as that is known. `zone` is ROCKETMQ_ZONE.
        """
        if (problem := config.role_problem or config.access_problem) is not None:
            raise ConfigError(problem)
        self.host = server_host(host, config, config.ha_trusted_ips)
        self._now_ms: Callable[[], int] = self.host.wall_ms
        self.zone = zone
        self.group_count = 0
        """In the first group of `trmq serve --groups N`: N. Otherwise 0."""
        self.local_port = LocalPort(lambda: self.public_address) if config.grpc_server_port >= 0 or config.definitions_file else None
        """For the clients in this process: the gRPC proxy, and the one that applies definitionsFile."""
        self.budget: Budget[Connection] | None = None
        """The limits for connections and buffers, if they are shared with other servers in this process."""
        self.configured = Loaded(config, dict.fromkeys(attributes(BrokerConfig), "default") | dict(origins or {}), ())
        """The configuration from file, environment and flags, without the updates by admin commands."""
        self.updates = UpdateTable(self.configured, load_json_text(host.disk, updates.PATH), self.now_ms, self._updates_changed)
        if (problem := self.updates.config_at_start.role_problem) is not None:
            raise ConfigError(f"{problem}. {ROLE_FROM_UPDATE}")
        self.config = config = self.updates.config_at_start.resolved(host.name, host.local_ip())
        """The configuration in effect: `configured` with the updates by admin commands."""
        self.address: Address = (config.bind_address, config.listen_port)
        """Where the broker listens; with port 0 the real one is known once it runs."""
        self.own_ip = fixed_ip(config.broker_ip1) or self.host.local_ip()
        """The IP address of brokerIP1; see `addresses`."""
        self.rounds = Transitions()
        self.reserve = Reserve(self.host, self.rounds)
        self.failover: Failover | None = None
        """None unless an election chooses the master."""
        self.lost_tail = LostTail(host.disk)
        self.forced_tails = ForcedTails(host.disk)
        self.on_topics: Callable[[], None] = lambda: None
        """Called after each change of the topic table."""
        self.handlers: dict[int, Handler] = {}
        self.accepts_sends = False
        self.use_config(config)
        self._make_tables(config)
        self._make_services(config)
        self._make_message_fields(config)

    def _make_tables(self, config: BrokerConfig) -> None:
        """Make the tables and register their files. They are loaded and copied in the order in which they are added here."""
        self.metadata = Metadata(self.host.disk, lambda: self.store_service.flush())
        self.tables = Tables(self.metadata)
        self.tables.add(self.updates)
        self.users = self.tables.add(users.UserTable(config, partial(self.metadata.mark, users.PATH)))
        self.topics = self.tables.add(TopicTable(config, self.now_ms, self._topics_changed, self.clock_ms))
        auto = config.auto_create_subscription_group
        made_max = config.auto_create_subscription_group_max
        changed = partial(self.metadata.mark, groups.PATH)
        self.groups = self.tables.add(GroupTable(auto, self.now_ms, changed, made_max=made_max, in_use=self._keeps_group))
        self.offsets: OffsetTable = self.tables.add(OffsetTable(self.now_ms, lambda: self.offset_writer.soon(), elects=config.elects))
        self.tables.add(DelayTable(lambda: self.delay))
        self.modes = self.tables.add(modes.ModeTable(partial(self.metadata.mark, modes.PATH)))
        self.divergences = self.tables.add(divergences.Divergences(partial(self.metadata.mark, divergences.PATH)))
        self.deleted = DeletedTopics(partial(self.metadata.mark, deletion.PATH))
        self.groups.on_made = self._group_made
        self.topics.on_made = self._topic_made
        self.changes = Changes(self.tables, self.deleted, self.metadata)
        """What a change of a table waits for. A master replaces it for its round."""
        self.guard = Guard(self.host, config, self.users)
        self.metadata.register(mappings.PATH, self.topics.encode_mappings, optional=True)
        self.metadata.register(deletion.PATH, self.deleted.encode)
        self.metadata.mark(updates.PATH)  # some updates may no longer apply
        self.config_version = DataVersion(counter=0, state_version=0, timestamp=self.now_ms())

    def _make_services(self, config: BrokerConfig) -> None:
        self.clients: Clients[Connection] = Clients(config.channel_expired_timeout / 1000)
        self.producer_joined = Broadcast()
        self.clients.on_producer = self.producer_joined.notify_all
        self.notices = RebalanceNotifier(self.clients, lambda: self.config.notify_consumer_ids_changed_enable)
        self.holds: HoldDriver[Connection] = HoldDriver(SuspendedPulls(config.holds_max), Connection.flush_now)
        self.throttles = Throttles(self.groups, self.holds, self.now_ms)
        self.send_limits = SendLimits(self.topics, self.users, self.guard)
        self.holders = Holders()
        self.housekeeping = ClientHousekeeping(self.clients, self.groups, self.offsets, self.holds.holds, self.notices)
        self.send_origins = Origins()
        self.offset_writer = OffsetWriter(self.offsets, self.metadata, lambda: self.config.flush_consumer_offset_interval / 1000)
        self.long_work = trio.Lock()
        """Held by jobs that read or write large data in steps."""
        self.searches = trio.CapacityLimiter(4)
        """Limits the queries by key that take more than one step."""
        self.locks = QueueLocks()
        self.routes = Routes()
        self.stats = BrokerStats(self.host.wall_ms, config.broker_cluster_name, self.clients.consumers)
        self.registration = Registration(self.host, config, self.topics)
        self.disk_full = DiskFullReporter(lambda: self.store.refuse_writes)
        self.batcher = WriteBatcher(self._commit, lambda batch: self.acks.pending.add(batch), self.refuse)

    def _make_message_fields(self, config: BrokerConfig) -> None:
        """Prepare the values that this broker adds to each message and to each answer to a send."""
        self.send_ok = send_ok_for(config.region_id, config.trace_on)
        self.own_properties = {
            MSG_REGION: config.region_id,
            TRACE_ON: "true" if config.trace_on else "false",
            CLUSTER: config.broker_cluster_name,
        }
        self.properties_suffix = encode_properties(self.own_properties)
        """The bytes that the broker appends to the properties of every message."""
        self.message_id_prefix = ""
        """Hex of the store host: an offset message id without its offset."""
        self._unique_keys = UniqueKeys(self.own_ip, self.host.process_id, self.host.random.getrandbits(32))

    def attach(self, service: StoreService) -> None:
        """Make the features and the other parts that need the store, which was just opened.

        A store is opened a second time only to repair it.
        """
        self.store_service: StoreService = service
        self.store: Store = service.store
        self._now_ms = self.store.now_ms = service.clock.now_ms
        self.last_stop: str = service.report.how
        """How the previous round ended, in the words of recovery."""
        self.phy_at_start = self.store.max_phy
        """The log's end when the store was opened. A truncation may lower it."""
        self.lost_tail.damaged_at = None
        self.forced_tails.load()
        self.use_store_host(self.store.config.store_host)
        self.store.on_arrival = self._arrived
        self.duplicates = Duplicates(self.config, service) if self.config.duplicate_window_keys else None
        self.fitness: FitnessCheck = FitnessCheck(self)
        self.put_hooks = PutHooks()
        self.features = Features(self)
        self._add_features(self.features)
        self.system_queues: dict[str, Callable[[int, int], None]] = {one.topic: one.arrived for one in self.features if one.topic}
        """System topic -> its reader's `arrived`."""
        self.not_sendable = NOT_SENDABLE_TOPICS.union(self.system_queues)
        self._connect_retention(service.cleaner)

    def _add_features(self, features: Features) -> None:
        """Make the features. Their order matters, because the first put hook that takes a message decides what becomes of it.

        So the delay of a transactional message begins at its commit, and a delay level wins over a timer.
        """
        self.clock_keeper = features.add(partial(ClockKeeper, lambda: self.public_address, self._clock_changed))
        self.transactions = features.add(Transactions)
        self.delay = features.add(DelayService)
        self.timers = features.add(TimerService)
        self.pops = features.add(Pops)
        self.lite = features.add(LiteTopics)
        self.compaction = features.add(Compaction)

    def _connect_retention(self, cleaner: Cleaner) -> None:
        """Make the parts that decide which messages are kept, and give the store's `cleaner` its policy."""
        features = self.features
        waiting = {one.waiting: one.needed_from for one in features if one.waiting}
        self.group_file = GroupFile(self.store)
        self.log_start = LogStart(
            self.store,
            self.offsets,
            self.topics,
            self.group_file,
            lambda: self.is_slave,
            features.copied_out,
            waiting,
            self.now_ms,
            elects=self.config.elects,
        )
        self.retention = TopicRetention(self, lambda: self.delay.working and not self.unsure(), self.note_hidden, self._deletions_shared)
        self.log_start.has_left = self.clients.has_left
        self.log_start.holders_below = self.retention.holders_below
        self.retention_policy = cleaner.policy = BrokerRetention(features, self.log_start, self.retention, self.reserve)

    def note_hidden(self, name: str, end: int) -> None:
        """Enter a purge or an expiry into the table of deletions. An elected master does that when its group has committed it."""
        self.changes.hide(name, end)

    async def _deletions_shared(self) -> None:
        """Commit the changes of the tables. Then wait, for a limited time, until disk and slaves have the table of deletions."""
        await self.changes.commit()
        await self.changes.shared(deletion.PATH)

    def use_store_host(self, store_host: bytes) -> None:
        """Put this encoded address into new records and message ids."""
        self.store.config = attrs.evolve(self.store.config, store_host=store_host)
        self.message_id_prefix = store_host.hex().upper()

    def begin_round(self) -> None:
        """Replace the parts that must not outlive a role."""
        rule = None if self.failover is None else self.failover.serving.rule
        self.replication = Replication(self.config, self.store, self.holds, lambda: self.acks.pending.replicated(), rule)
        self.changes = Changes(self.tables, self.deleted, self.metadata)
        self.clean_as_slave: Callable[[], Awaitable[None]] | None = None
        """A slave removes unused topics with this function, because only its master knows which topics are unused."""
        self.first_copies = FirstCopies(self.store, lambda task: self.nursery.start_soon(task), self.config.client_send_timeout_s)
        self.start_times: StartTimes = StartTimes(self, self.compaction.offset_by_time)
        self.registration.begin_round(self.config)
        self.clock_keeper.begin_round(self.replication)
        # Another broker of the group may grant queue locks. So the locks in memory are dropped: a master reads the valid ones from its log.
        if self.is_slave or self.config.elects or self.group_file.known.slaves:
            self.locks = QueueLocks()
        service = self.store_service
        holders = rule or self.replication.replicas
        frames = PendingBatch.frames if rule is None else partial(committed_frames, rule)
        self.acks = AckService(self.config, holders, service.flushed, service.request_flush, self.stats.stored, frames)
        self.admission = Admission(lambda: self.config, self.topics, self.not_sendable, service, self.replication, self.acks, self.failover)
        self.stored_sends = StoredSends(
            self.store,
            self.deleted,
            self.transactions,
            self.acks,
            self.replication.can_vouch_for,
            self.commit,
            self.rounds.stop,
            self.send_ok,
            self.config.broker_name,
        )
        self.kernel_writer: KernelWriter | None = None
        if kernel.compiled:
            self.kernel_writer = KernelWriter(self.store, self.stats, self.topics, self.deleted, self.not_sendable, self._stamp)

    def deletion_copy(self) -> DeletionCopy:
        return DeletionCopy(self.store, self.offsets, self.deleted, self.metadata, self.holds, self.stats, self.retention.hide)

    def master_parts(self) -> MasterParts:
        """Return the parts that a master's `changes` need in this round."""
        return MasterParts(
            lambda: self.config, self.store_service, self.batcher, self.replication, self.tables, self.deleted, self.metadata, self.locks
        )

    def use_handlers(self, handlers: RoleHandlers) -> None:
        """Serve the next requests with these handlers, which come from `Role.handlers`.

        The two fields are copied into attributes, because each request reads one of them.
        """
        self.handlers = handlers.by_code
        self.accepts_sends = handlers.accepts_sends

    def _stamp(self) -> Stamp:
        """Build the kernel's `Stamp`: what this broker adds to each message and answer, and its size limits."""
        config = self.store.config
        own = self.own_properties
        fields = [(name.encode(), own[name].encode(), msgspec.json.encode(own[name])[1:-1]) for name in (TRACE_ON, MSG_REGION)]
        # The kernel does not copy a timer or a half message into its own topic if it has one of these properties.
        rare = (self.put_hooks.alone - {TRAN_MSG, *TIMERS}) | {name for feature in self.features for name in feature.private_properties}
        return kernel.native.Stamp(
            config.store_host,
            self.properties_suffix,
            config.max_message_size,
            config.batch_bytes_max,
            self.message_id_prefix.encode(),
            fields,
            VERSION,
            [name.encode() for name in rare],
        )

    # --- for handlers and services

    def check_committed(self) -> None:
        """Raises `RemoteProtocolError` while the queues and the key index may show records that a failover can remove."""
        if self.unsure():
            raise RemoteProtocolError("this broker does not know yet whether its newest messages are committed", ResponseCode.SYSTEM_BUSY)

    def unsure(self) -> bool:
        """Whether the queues may show records that a failover can remove."""
        return self.failover is not None and not self.replica.may_serve_reads

    def reconfigure(self, config: BrokerConfig) -> None:
        """Apply `config`. It may differ only in keys that can change at run time."""
        former = self.config
        self.use_config(config)
        self.config_version = next_version(self.config_version, self.now_ms())
        self.groups.auto_create = config.auto_create_subscription_group
        if any(getattr(config, key) != getattr(former, key) for key in REGISTERED_KEYS):
            self.topics.reconfigure(config)
        if config.namesrv_addr != former.namesrv_addr:
            self.registration.use_name_servers(config.namesrv_addresses)
        self.store.config = store_config(config, self.store.config.store_host)

    @property
    def config_updates(self) -> dict[str, updates.Update]:
        """The changes by admin commands. A change of role notes itself here."""
        return self.updates.table

    @config_updates.setter
    def config_updates(self, table: dict[str, updates.Update]) -> None:
        self.updates.table = table

    def use_config(self, config: BrokerConfig) -> None:
        self.config = config
        self.is_slave = config.is_slave
        self.readable = bool(config.broker_permission & READ)
        self.writable = bool(config.broker_permission & WRITE)
        self.memory_reach = self.host.memory_bytes() * config.access_message_in_memory_max_ratio // 100
        """The number of bytes at the log's end that are assumed to be in the page cache."""

    @property
    def public_address(self) -> str:
        """The address that clients connect to."""
        return f"{self.config.broker_ip1}:{self.public_port}"

    @property
    def public_port(self) -> int:
        return self.config.announced_port or self.address[1]

    @property
    def store_host(self) -> bytes:
        """`public_address` as a record holds it."""
        return encode_host((self.own_ip, self.public_port))

    def now_ms(self) -> int:
        """The group's clock, ms since 1970. Until the store is open, the wall clock."""
        return self._now_ms()

    def clock_ms(self) -> int:
        """Monotonic clock, ms: for the expiry of locks."""
        return turns.clock_ms()

    def unique_key(self) -> str:
        """A UNIQ_KEY for a message that came without one."""
        return self._unique_keys.next(self.host.wall_ms())

    def put(self, draft: PutRequest) -> Put:
        """Append a message, or what a put hook makes of it. `commit` writes it; a handler leaves that to its port.

        Raises `MessageIllegal`, `DiskFull`, or the `RemoteProtocolError` of a hook.
        """
        return self.put_as_it_is(self.put_hooks.apply(draft))

    def put_as_it_is(self, draft: PutRequest) -> Put:
        """Append a message without calling the put hooks, and count it in the statistics. It is for a message that has passed them."""
        stored = encode_properties(draft.properties)
        if len(stored) > PROPERTIES_BYTES_MAX:
            raise MessageIllegal(f"the message's properties have {len(stored)} bytes, at most {PROPERTIES_BYTES_MAX} can be stored")
        put = self.store.append(
            draft.topic,
            draft.queue_id,
            draft.body,
            properties=stored,
            flag=draft.flag,
            sys_flag=draft.sys_flag,
            born_ms=self.now_ms() if draft.born_ms is None else draft.born_ms,
            born_host=draft.born_host or self.store.config.store_host,
            reconsume_times=draft.reconsume_times,
            tags_code=tags_code(draft.properties.get(TAGS)),
            keys=index_keys(draft.properties),
            prepared_offset=draft.prepared_offset,
            again=draft.again,
        )
        # A message that is stored again has a long run of zeros in its properties; only Apache's broker accepts such a message. After a
        # crash, recovery could take the zeros for a lost sector.
        if draft.again and LOST_SECTOR in stored:
            self.store_service.durability.looks_torn_below = put.phy_offset + put.size
        self.stats.put(draft.topic, inner_count(draft.sys_flag, put.queue_offset, stored) or 1, put.size)
        if draft.topic.startswith(DLQ_PREFIX):
            origin = draft.properties.get(RETRY_TOPIC, "")
            self.stats.dead_letter(draft.topic.removeprefix(DLQ_PREFIX), origin if origin in self.topics else draft.topic)
        return put

    def put_encoded(self, message: Encoded) -> Put:
        """Append a message whose fields are encoded already, and count it in the statistics. No put hook is called."""
        put = self.store.append(*astuple(message))
        self.stats.put(message.topic, 1, put.size)
        return put

    async def commit(self) -> None:
        """Write all appended records. Raises `DiskFull`; then none of them is stored."""
        await self.batcher.commit()

    async def note_role(self, *, demoted: bool = False, changed: bool = False, stands_back: bool = False) -> None:
        """Save the current role in the store; see `save_identity`. `stands_back` is the name that `demoted` had in 0.1.0."""
        demoted = demoted or stands_back
        self.identity = await save_identity(self.host, self.identity, self.config, self.metadata, demoted=demoted, changed=changed)

    # --- callbacks of the store, the tables and the services

    def _group_made(self, group: str) -> None:
        """Note the log's end at the creation of a group, if the table of deletions has entries and this broker serves as the master.

        The check of offsets then knows that the group's consumers have no offsets from a topic that was deleted earlier. Nothing is noted
        for a group that had been deleted itself, nor when a group's record is replayed: that says nothing about the group's age.
        """
        is_made_again = deletion.GROUP + group in self.deleted.table
        if self.deleted.table and not is_made_again and not self.is_slave and self.rounds.serving:
            self.divergences.note_made(deletion.GROUP + group, self.store.max_phy)

    def _topic_made(self, topic: str) -> None:
        """Note the log's end at the creation of a topic, if this master may lack queues whose messages had all expired.

        The check of offsets then knows that the topic is too new to have such a queue.
        """
        if any(one.lacks_only_queues for one in self.divergences.known) and not self.is_slave and self.rounds.serving:
            self.divergences.note_made(topic, self.store.max_phy)

    def _commit(self) -> int:
        """Write the appended records, serve the pulls that waited for them, and return the log's end. Raises `DiskFull`."""
        # `serve_at_once` follows, so the arrivals need not wake the task that serves the holds.
        self.holds.quiet = True
        try:
            end = self.store.commit()
        except DiskFull:
            if self.duplicates is not None:
                self.duplicates.refused()
            for feature in self.features:
                feature.refused()
            raise
        finally:
            self.holds.quiet = False
        if self.disk_full.last:
            self.disk_full.last = ""
        self.holds.serve_at_once()
        return end

    def refuse(self, batch: PendingBatch, error: DiskFull) -> list[bytes]:
        """Report and count a batch that a full disk has refused. Returns the error answers for its requests that want an answer."""
        self.disk_full.refused(error)
        code = ResponseCode.SERVICE_NOT_AVAILABLE
        remark = f"service not available now, nothing was stored: {error}"
        self.stats.refused(batch.answers, (self.batcher.now() - batch.began) * 1000, code)
        return [encode_response(one.request, code, remark=remark) for one in batch.singly() if one.answer is not None]

    def _arrived(self, topic: str, queue_id: int, max_offset: int) -> None:
        """Tell the holds and the features that messages have reached a queue.

        The store calls this once for each queue and commit, in the middle of the commit.
        """
        self.holds.arrived(topic, queue_id, max_offset)
        if self.lite.index.unsettled:  # the messages of lite topics are stored in ordinary topics
            self.lite.dispatched()
        if topic in self.system_queues:
            self.system_queues[topic](queue_id, max_offset)

    def _clock_changed(self) -> None:
        self.timers.clock_changed()
        self.delay.worker.clock_changed()

    def _updates_changed(self, values: dict[str, Any]) -> None:
        """Have the updates by admin commands saved, and apply their `values` to the configuration."""
        self.metadata.mark(updates.PATH)
        if (config := attrs.evolve(self.config, **values)) != self.config:
            self.reconfigure(config)

    def _topics_changed(self, names: Iterable[str]) -> None:
        """Have the topic table saved, and the changed topics registered at the name servers."""
        # Mark the mappings first, because marked files are written in that order. After a crash, a new static topic without its mapping
        # would be an ordinary one.
        if self.topics.had_mappings:
            self.metadata.mark(mappings.PATH)
            self.routes.forget(self.topics.mappings.keys() & names)
        self.metadata.mark(topics.PATH)
        self.registration.topics_changed(names)
        self.on_topics()

    def _keeps_group(self, group: str) -> bool:
        """Whether this automatic group must not be removed to make room for a new one.

        A group with consumers stays. All groups stay while too many changes wait for the log, because each removal would add one more entry
        that waits in memory for its record.
        """
        return group in self.clients.consumers or self.changes.is_overrun
