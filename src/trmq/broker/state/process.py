"""`BrokerProcess`: the parts of a broker that need no open store, such as its configuration, its tables and its clients.

Source: `BrokerController` of Apache RocketMQ.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final

import attrs
import trio

from trmq.broker.base import turns
from trmq.broker.base.settings import store_config
from trmq.broker.base.transitions import Transitions
from trmq.broker.base.version import next_version
from trmq.broker.features.dedup.origins import Origins
from trmq.broker.features.delay.table import DelayTable
from trmq.broker.features.pop import modes
from trmq.broker.features.pop.modes import ModeTable
from trmq.broker.services.access import users
from trmq.broker.services.access.guard import Guard
from trmq.broker.services.access.users import UserTable
from trmq.broker.services.changes.base import Changes
from trmq.broker.services.clients.disputes import Disputes
from trmq.broker.services.clients.holders import Holders
from trmq.broker.services.clients.holds import HoldDriver, SuspendedPulls
from trmq.broker.services.clients.housekeeping import ClientHousekeeping
from trmq.broker.services.clients.notices import RebalanceNotifier
from trmq.broker.services.clients.registry import Clients
from trmq.broker.services.clients.throttles import Throttles
from trmq.broker.services.cluster.registration import Registration
from trmq.broker.services.cluster.routes import Routes
from trmq.broker.services.fitness.reserve import Reserve
from trmq.broker.services.stats import BrokerStats
from trmq.broker.services.write.disk_full import DiskFullReporter
from trmq.broker.services.write.send_limits import SendLimits
from trmq.broker.tables import deletion, disputed_filters, divergences, groups, mappings, topics
from trmq.broker.tables.deletion import DeletedTopics
from trmq.broker.tables.disputed_filters import DisputedFilters
from trmq.broker.tables.divergences import Divergences
from trmq.broker.tables.forced_tails import ForcedTails
from trmq.broker.tables.groups import GroupTable
from trmq.broker.tables.inspection import Inspection
from trmq.broker.tables.metadata import Metadata
from trmq.broker.tables.offset_writer import OffsetWriter
from trmq.broker.tables.offsets import OffsetTable
from trmq.broker.tables.table import Tables
from trmq.broker.tables.topics import REGISTERED_KEYS, TopicTable
from trmq.broker.tables.updates import UpdateTable
from trmq.common.damage_report import DamageReport
from trmq.config import BrokerConfig, Loaded, updates
from trmq.config.load import attributes
from trmq.config.updates import Update
from trmq.errors import ConfigError
from trmq.host import Address, Host
from trmq.log import StoreService
from trmq.log.base.inventory import Inventory
from trmq.message import CLUSTER, MSG_REGION, READ, TRACE_ON, WRITE, encode_host, encode_properties
from trmq.remoting import Budget, Connection
from trmq.remoting.local import LocalPort
from trmq.remoting.lookup import fixed_ip
from trmq.replica.standing.lost_tail import LostTail
from trmq.runtime.signals import Broadcast, Signal
from trmq.tls import server_host
from trmq.wire.bodies.route import DataVersion
from trmq.wire.command import send_ok_for
from trmq.wire.unique_key import UniqueKeys

from .validity import BestKnown, GuessedUntilServing, OnceStoreIsLoaded, WhileMasterServes, WhileRoundServes, WhileStoreRunsRounds

ROLE_FROM_UPDATE = "A role change set one of these two settings: set both in the configuration, or run `trmq store forget STORE role`"


class BrokerProcess:
    """The parts of one broker that live from its start to its stop, also while no store is open.

    A lambda here reads a value that changes at run time: a key of the configuration, or the address.
    """

    # --- the machine and the address
    host: Host
    zone: str
    """The value of ROCKETMQ_ZONE."""
    address: GuessedUntilServing[Address]
    """Where the broker listens."""
    own_ip: BestKnown[str]
    """The IP address of brokerIP1. If that is a name, `find_own_ip` looks it up, and `follow_names` keeps the result current."""
    local_port: Final[WhileRoundServes[LocalPort] | None]
    """For the clients in this process: the gRPC proxy, and the one that applies definitionsFile. None if there is neither."""
    budget: Final[Budget[Connection] | None]
    """The limits for connections and buffers, if they are shared with other servers in this process. None: the ports have their own."""
    group_count: int
    """In the first group of `trmq serve --groups N`: N. Otherwise 0."""

    # --- the configuration
    configured: Loaded[BrokerConfig]
    """The configuration from file, environment and flags, without the updates by admin commands."""
    updates: UpdateTable
    config: BrokerConfig
    """The configuration in effect: `configured` with `updates`. The next four members are derived from it; see `use_config`."""
    is_slave: OnceStoreIsLoaded[bool]
    """Under elections, `prepare_store` replaces the configured role, here and in `config`."""
    readable: bool
    """brokerPermission allows pulls and pops."""
    writable: bool
    """brokerPermission allows sends. Whether one is taken also depends on the role, the replicas and the disk (`Round.admission`)."""
    memory_reach: int
    """The number of bytes at the log's end that are assumed to be in the page cache."""
    config_version: DataVersion

    # --- the life cycle
    rounds: Transitions
    reserve: Reserve
    damage: DamageReport
    inventory: Inventory
    lost_tail: LostTail
    forced_tails: OnceStoreIsLoaded[ForcedTails]

    # --- the tables. They are written only while a store is open.
    metadata: WhileStoreRunsRounds[Metadata]
    tables: OnceStoreIsLoaded[Tables]
    users: OnceStoreIsLoaded[UserTable]
    topics: OnceStoreIsLoaded[TopicTable]
    groups: OnceStoreIsLoaded[GroupTable]
    offsets: OnceStoreIsLoaded[OffsetTable]
    delay_table: OnceStoreIsLoaded[DelayTable]
    modes: OnceStoreIsLoaded[ModeTable]
    """Which consumer groups pop instead of pulling."""
    divergences: OnceStoreIsLoaded[Divergences]
    disputed_filters: OnceStoreIsLoaded[DisputedFilters]
    deleted: OnceStoreIsLoaded[DeletedTopics]
    offset_writer: WhileStoreRunsRounds[OffsetWriter]
    latest_changes: WhileRoundServes[Changes]
    """The `changes` of the newest round, for code that outlives a round. Before the first, a change waits only for the disk."""
    on_topics: Callable[[], None]
    """Called after each change of the topic table."""

    # --- the services for the clients and for the other servers
    guard: OnceStoreIsLoaded[Guard]
    clients: Clients[Connection]
    producer_joined: Broadcast
    notices: WhileRoundServes[RebalanceNotifier]
    holds: WhileRoundServes[HoldDriver[Connection]]
    disputes: WhileRoundServes[Disputes]
    throttles: WhileRoundServes[Throttles]
    send_limits: OnceStoreIsLoaded[SendLimits]
    holders: WhileMasterServes[Holders]
    housekeeping: WhileRoundServes[ClientHousekeeping]
    send_origins: Origins
    long_work: trio.Lock
    """Held by jobs that read or write large data in steps."""
    searches: trio.CapacityLimiter
    """Limits the queries by key that take more than one step."""
    routes: Routes
    stats: WhileStoreRunsRounds[BrokerStats]
    """It counts at any time. Its rates need the task that takes the samples."""
    registration: WhileRoundServes[Registration]
    """Its `broker_addr` is empty until its task has begun, which needs a name server in the configuration."""
    disk_full: DiskFullReporter

    # --- what this broker adds to each message and to each answer to a send
    send_ok: Callable[..., bytes]
    own_properties: dict[str, str]
    properties_suffix: bytes
    """`own_properties`, as the broker appends them to the properties of every message."""

    def __init__(
        self,
        host: Host,
        config: BrokerConfig,
        origins: Mapping[str, str] | None = None,
        *,
        zone: str = "",
        budget: Budget[Connection] | None = None,
        group_count: int = 0,
    ) -> None:
        """Make the parts. Raises `ConfigError` if the settings of the role or of access control are invalid.

        `origins` says where each key of `config` comes from (`Loaded.origins`), as far as that is known.
        """
        if (problem := config.role_problem or config.access_problem) is not None:
            raise ConfigError(problem)
        self.host = server_host(host, config, config.ha_trusted_ips)
        self._now_ms: Callable[[], int] = self.host.wall_ms
        self._service: StoreService | None = None
        """Of the store that was opened last. None before the first."""
        self.damage = DamageReport(lambda: host.uptime_ms() / 1000)
        self.inventory = Inventory(host.disk, self.damage)
        found = Inspection(host.disk, config)
        self.zone = zone
        self.budget = budget
        self.group_count = group_count
        self.local_port = LocalPort(lambda: self.public_address) if config.grpc_server_port >= 0 or config.definitions_file else None
        self.configured = Loaded(config, dict.fromkeys(attributes(BrokerConfig), "default") | dict(origins or {}), ())
        self.updates = UpdateTable(self.configured, found.sound_text(updates.PATH), self.now_ms, self._updates_changed)
        if (problem := self.updates.config_at_start.role_problem) is not None:
            raise ConfigError(f"{problem}. {ROLE_FROM_UPDATE}")
        config = self.updates.config_at_start.resolved(host.name, host.local_ip())
        self.use_config(config)
        self.address = (config.bind_address, config.listen_port)
        self.own_ip = fixed_ip(config.broker_ip1) or self.host.local_ip()
        self.rounds = Transitions()
        self.reserve = Reserve(self.host, self.rounds)
        self.lost_tail = LostTail(host.disk, self.inventory, found.lost_tail())
        self.forced_tails = ForcedTails(host.disk)
        self.on_topics = lambda: None
        self._make_tables(config)
        self._make_services(config)
        self._make_message_fields(config)

    def _make_tables(self, config: BrokerConfig) -> None:
        """Make the tables and register their files. They are loaded and copied in the order in which they are added here."""
        self.metadata = Metadata(self.host.disk, self._flush_log, self.inventory)
        self.tables = Tables(self.metadata)
        self.tables.add(self.updates)
        self.users = self.tables.add(UserTable(config, partial(self.metadata.mark, users.PATH)))
        self.topics = self.tables.add(TopicTable(config, self.now_ms, self._topics_changed, self.clock_ms))
        auto = config.auto_create_subscription_group
        made_max = config.auto_create_subscription_group_max
        changed = partial(self.metadata.mark, groups.PATH)
        self.groups = self.tables.add(GroupTable(auto, self.now_ms, changed, made_max=made_max, in_use=self._keeps_group))
        offsets_due = Signal()
        self.offsets = self.tables.add(OffsetTable(self.now_ms, offsets_due.set, elects=config.elects))
        self.offset_writer = OffsetWriter(self.offsets, self.metadata, self.current_config, offsets_due)
        self.delay_table = self.tables.add(DelayTable())
        self.modes = self.tables.add(ModeTable(partial(self.metadata.mark, modes.PATH)))
        self.divergences = self.tables.add(Divergences(partial(self.metadata.mark, divergences.PATH)))
        self.disputed_filters = self.tables.add(DisputedFilters(partial(self.metadata.mark, disputed_filters.PATH)))
        self.deleted = DeletedTopics(partial(self.metadata.mark, deletion.PATH))
        self.latest_changes = Changes(self.tables, self.deleted, self.metadata)
        self.metadata.register(mappings.PATH, self.topics.encode_mappings, optional=True)
        self.metadata.register(deletion.PATH, self.deleted.encode)
        self.metadata.mark(updates.PATH)  # some updates may no longer apply
        self.config_version = DataVersion(counter=0, state_version=0, timestamp=self.now_ms())

    def _make_services(self, config: BrokerConfig) -> None:
        """Make the services for the clients and for the other servers."""
        self.guard = Guard(self.host, config, self.users)
        self.clients = Clients(config.channel_expired_timeout / 1000)
        self.producer_joined = Broadcast()
        self.clients.on_producer = self.producer_joined.notify_all
        self.notices = RebalanceNotifier(self.clients, lambda: self.config.notify_consumer_ids_changed_enable)
        self.holds = HoldDriver(SuspendedPulls(config.holds_max), Connection.flush_now)
        self.disputes = Disputes(self.clients, self.disputed_filters, self.holds)
        self.throttles = Throttles(self.groups, self.holds, self.now_ms)
        self.send_limits = SendLimits(self.topics, self.users, self.guard)
        self.holders = Holders()
        self.housekeeping = ClientHousekeeping(self.clients, self.groups, self.offsets, self.holds.holds, self.notices)
        self.send_origins = Origins()
        self.long_work = trio.Lock()
        self.searches = trio.CapacityLimiter(4)
        self.routes = Routes(has_standbys=bool(config.standby_peers))
        self.stats = BrokerStats(self.host.wall_ms, config.broker_cluster_name, self.clients.consumers)
        self.registration = Registration(self.host, config, self.topics, self.users)
        self.disk_full = DiskFullReporter()

    def _make_message_fields(self, config: BrokerConfig) -> None:
        """Prepare the values that this broker adds to each message and to each answer to a send."""
        self.send_ok = send_ok_for(config.region_id, config.trace_on)
        self.own_properties = {
            MSG_REGION: config.region_id,
            TRACE_ON: "true" if config.trace_on else "false",
            CLUSTER: config.broker_cluster_name,
        }
        self.properties_suffix = encode_properties(self.own_properties)
        self._unique_keys = UniqueKeys(self.own_ip, self.host.process_id, self.host.random.getrandbits(32))

    def store_opened(self, service: StoreService) -> None:
        """Use this store from now on: its clock, its log before a table is written, and its copy of the configuration."""
        self._service = service
        self._now_ms = service.clock.now_ms

    # --- the configuration, the address and the clocks

    def current_config(self) -> BrokerConfig:
        """Return `config`. Parts that must see later changes get this method, because an admin command replaces the object."""
        return self.config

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
        if self._service is not None:
            store = self._service.store
            store.config = store_config(config, store.config.store_host)

    @property
    def config_updates(self) -> dict[str, Update]:
        """The changes by admin commands. A change of role notes itself here."""
        return self.updates.table

    @config_updates.setter
    def config_updates(self, table: dict[str, Update]) -> None:
        self.updates.table = table

    def use_config(self, config: BrokerConfig) -> None:
        """Replace `config`, and the values that are derived from it because each request reads them."""
        self.config = config
        self.is_slave = config.is_slave
        self.readable = bool(config.broker_permission & READ)
        self.writable = bool(config.broker_permission & WRITE)
        self.memory_reach = self.host.memory_bytes() * config.access_message_in_memory_max_ratio // 100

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

    # --- callbacks of the tables

    async def _flush_log(self) -> None:
        """Make the log durable, before a table is written. The tables are files of the store, so one is open."""
        assert self._service is not None
        await self._service.flush()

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
        return group in self.clients.consumers or self.latest_changes.is_overrun
