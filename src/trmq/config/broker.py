"""`BrokerConfig`: all broker keys that trmq supports, mostly with Apache's defaults.

The keys have Apache's names. Times are milliseconds unless the key or its description says otherwise. Sizes are bytes.
Where trmq differs from Apache 5.4.0 on purpose: `listenPort` is 10911 (the default of every tool, Apache's own is 6888),
`flushDiskType` is SYNC_FLUSH, and `bindAddress` is loopback unless `bindAddress` or a reachable `brokerIP1` says otherwise.
"""

from __future__ import annotations

import math
import posixpath

import attrs

from trmq.common import client_times
from trmq.common.broker_roles import ROLES
from trmq.common.key_window import KEYS_MAX
from trmq.errors import ConfigError
from trmq.message import DELAY_LEVELS_MS, READ, TRACE_TOPIC, WRITE, parse_delay_levels

from . import fields as f
from .fields import is_loopback as is_loopback
from .machine import MachineConfig
from .proxy import SEND_TIMEOUT_MS_MAX
from .server import buffer_bytes

LOOPBACK = "127.0.0.1"
COMMIT_NOTICE_S = 0.25
"""The longest time between two heartbeats of an elected master to a slave. See `master_heartbeat_s`."""
NEW_MASTER_MS = 1_000
"""The time that a failover takes after the master's silence was noticed: to promote a slave, announce it, and answer a send."""
NEXT_ROUTE_MS = round(1000 * client_times.NEXT_ROUTE_S)
MEMBER_EXPIRY_MS = round(1000 * client_times.MEMBER_EXPIRY_S)


@attrs.frozen(kw_only=True)
class BrokerConfig(MachineConfig):
    """A broker's configuration, with one attribute for each key.

    The base classes have the keys of a whole machine, of the proxies, of access control, and of all servers. The constructor checks
    nothing. `load.py` checks each value, and then the combinations, with the properties whose names end in `_problem`.
    """

    # --- identity and addresses
    broker_cluster_name: str = f.group_name("DefaultCluster", "cluster the broker belongs to")
    broker_name: str = f.group_name("", "name of the broker group; empty: the host's name")
    broker_id: int = f.whole(0, "id of this broker in its broker group; 0 is the master; ignored if the master is elected", -1, f.LONG_MAX)
    broker_role: str = f.choice("ASYNC_MASTER", ROLES, "role of this broker in its broker group; ignored if the master is elected")
    namesrv_addr: str = f.endpoints("", "name servers to register at, host:port separated by ';'; empty: none")
    broker_ip1: str = f.text("", "IP address or host name announced to clients; empty: the bound address", key="brokerIP1")
    broker_ip2: str = f.text("", "IP address or host name announced to slaves; empty: brokerIP1", key="brokerIP2")
    bind_address: str = f.text("", "address to listen on; empty: loopback, or every address if brokerIP1 is not loopback")
    listen_port: int = f.whole(10911, "port for clients; 0 picks a free port", 0, 65535)
    ha_listen_port: int = f.whole(
        attrs.Factory(lambda self: min(self.listen_port + 1, 65535) if self.listen_port else 0, takes_self=True),
        "port for slaves; default listenPort + 1, 0 picks a free port",
        0,
        65535,
    )
    announced_port: int = f.whole(0, "port announced to clients, if a container or a router maps it to listenPort; 0: listenPort", 0, 65535)
    announced_ha_port: int = f.whole(
        0, "port announced to slaves, if a container or a router maps it to haListenPort; 0: haListenPort", 0, 65535
    )
    register_name_server_period: int = f.whole(
        30_000, "ms between registrations at the name servers (limited to the range 10,000 to 60,000)", 1
    )
    register_broker_timeout_mills: int = f.whole(24_000, "timeout in ms of a registration at a name server", 1)
    broker_permission: int = f.whole(READ | WRITE, "what clients may do at this broker: 4 read, 2 write, 6 both", 0, 15)
    announce_writable: bool = f.flag(
        True, "false: the routes direct no producer to this broker, but it still accepts sends; `trmq cluster drain` sets this"
    )
    region_id: str = f.text("DefaultRegion", "region stamped on messages for tracing")
    trace_on: bool = f.flag(True, "tell producers that tracing is on")
    config_black_list: str = f.text("configBlackList;brokerConfigPath", "settings that no admin command may change, separated by ';'")
    definitions_file: str = f.path(
        "", "file with the topics, consumer groups and users that a master of `trmq serve` creates or changes at its start"
    )
    definitions_passwords_file: str = f.path("", 'file with the passwords for the users in definitionsFile: {"NAME": "PASSWORD"}')
    # --- store
    store_path_root_dir: str = f.path("", "the data directory; empty: ~/.trmq/store")
    store_path_commit_log: str = f.path("", "directory of the commit log; empty: `commitlog` in storePathRootDir")
    mapped_file_size_commit_log: int = f.whole(1 << 30, "size in bytes of a commit-log file", 4096)
    mapped_file_size_consume_queue: int = f.whole(300_000 * 20, "size in bytes of a consume-queue file", 20, multiple=20)
    max_hash_slot_num: int = f.whole(5_000_000, "number of hash slots in one file of the message key index", 1)
    max_index_num: int = f.whole(20_000_000, "number of entries in one file of the message key index", 2)
    message_index_enable: bool = f.flag(True, "index messages by message key")
    flush_disk_type: str = f.choice(
        "SYNC_FLUSH",
        ("ASYNC_FLUSH", "SYNC_FLUSH"),
        "answer a send before (ASYNC_FLUSH) or after (SYNC_FLUSH) its message is flushed to disk",
    )
    flush_interval_commit_log: int = f.whole(500, "ms between flushes under ASYNC_FLUSH", 1)
    sync_flush_timeout: int = f.whole(5_000, "longest time in ms that a send waits for its flush to disk", 1)
    max_message_size: int = f.whole(4 << 20, "maximum bytes of a message body", 1, 60 << 20)
    # --- replication
    in_sync_replicas: str = f.copies(
        "2", "number of replicas (the master included) that must have a message before a SYNC_MASTER answers SEND_OK, or the word all"
    )
    min_in_sync_replicas: int = f.whole(
        1, "a SYNC_MASTER, or a master in controller mode, refuses sends when fewer than this number of replicas are in sync", 1
    )
    enable_auto_in_sync_replicas: bool = f.flag(
        False, "if fewer than inSyncReplicas replicas are in sync, wait only for those that are, but at least for minInSyncReplicas"
    )
    slave_timeout: int = f.whole(3_000, "longest time in ms that a send waits for the slaves", 1)
    slave_read_enable: bool = f.flag(
        True, "a slave serves pulls, and pops while it has no master; a busy master directs consumers to a slave"
    )
    ha_master_address: str = f.endpoint("", "replication (HA) address (host:port) of a slave's master; empty: ask the name servers")
    ha_send_heartbeat_interval: int = f.whole(5_000, "ms without traffic after which a heartbeat is sent on a replication connection", 1)
    ha_housekeeping_interval: int = f.whole(20_000, "ms of silence after which a replication connection is closed", 1)
    ha_transfer_batch_size: int = f.whole(32_768, "maximum bytes that the master sends to an Apache slave at once", 1024, 64 << 20)
    ha_token_required: bool = f.flag(
        False, "a slave must authenticate with a token, or be listed in haTrustedAddresses; authenticationEnabled and Raft mode imply this"
    )
    ha_trusted_addresses: str = f.ips(
        "IP addresses of Apache's brokers in this group: they replicate without a token and without TLS; Raft mode always needs a token"
    )
    ha_max_gap_not_in_sync: int = f.whole(256 << 20, "bytes a slave may be behind and still count as in sync", 1)
    sync_from_last_file: bool = f.flag(False, "an empty slave begins to copy at the last file of the master's log, not with the first")
    # --- automatic failover by a controller
    enable_controller_mode: bool = f.flag(False, "a controller chooses the master; brokerRole and brokerId are ignored")
    controller_addr: str = f.endpoints("", "the nodes of the controller, host:port separated by ';'")
    all_ack_in_sync_state_set: bool = f.flag(True, "a send waits for every broker that the controller may elect; false can lose messages")
    async_learner: bool = f.flag(False, "copy the log, but stay outside the SyncStateSet, so that no send waits for this broker")
    broker_election_priority: int = f.whole(f.INT_MAX, "among brokers with equal logs, the controller elects the lowest number")
    broker_heartbeat_interval: int = f.whole(300, "ms between heartbeats to the controller", 1)
    controller_heartbeat_timeout_ms: int = f.whole(
        2_000, "ms without a heartbeat after which the controller replaces a master", 1, key="controllerHeartBeatTimeoutMills"
    )
    sync_broker_metadata_period: int = f.whole(
        500, "ms between queries to the controller, in case its notification of a new master was lost", 1
    )
    ha_max_time_slave_not_catchup: int = f.whole(1_500, "ms a slave may lag before it leaves the SyncStateSet", 1)
    # --- automatic failover by the group's own vote
    enable_dleger_commit_log: bool = f.flag(
        False, "Raft mode: the brokers of the group elect their master; brokerRole and brokerId are ignored", key="enableDLegerCommitLog"
    )
    dleger_group: str = f.text("", "name of the Raft group; empty: brokerName", key="dLegerGroup")
    dleger_peers: str = f.text("", "all voters and their election ports: n0-host:port;n1-host:port;n2-host:port", key="dLegerPeers")
    dleger_self_id: str = f.text("", "this broker's id in dLegerPeers or standbyPeers", key="dLegerSelfId")
    standby_peers: str = f.text("", "the brokers of a standby site, in the form of dLegerPeers; they copy the log without a vote")
    preferred_leader_id: str = f.text("", "the voter that becomes the master whenever it has caught up; empty: none")
    voter_election_timeout_ms: int = f.whole(
        1000, "ms without a sign of the master after which the voters elect a new one; each voter adds a random wait", 100, 60_000
    )
    hand_over_drain_ms: int = f.whole(
        NEXT_ROUTE_MS,
        "ms for which a former master forwards sends to the new master after a leadership transfer; a master that is stopping does so too",
        0,
    )
    master_spread_number: int = f.whole(
        0,
        "leader balancing: broker groups with the numbers 1, 2, 3 and so on place their elected masters on different machines; 0: "
        "--groups sets it; -1: off",
        -1,
    )
    # --- duplicates (trmq's own)
    duplicate_window_keys: int = f.whole(
        0,
        "size of the duplicate window: if a producer retries one of this many latest messages, the broker does not store it again; 0: off",
        0,
        KEYS_MAX,
    )
    duplicate_window_ms: int = f.whole(
        120_000, "ms for which a message stays in the duplicate window (duplicateWindowKeys)", 1_000, 3_600_000
    )
    # --- transactions
    transaction_time_out: int = f.whole(6_000, "ms after which the broker first asks a producer about an open transaction", 1)
    transaction_check_interval: int = f.whole(30_000, "ms between two checks of an open transaction", 1)
    transaction_check_max: int = f.whole(
        0, "number of checks after which an open transaction is moved to TRANS_CHECK_MAX_TIME_TOPIC; 0: ask until it is decided"
    )
    reject_transaction_message: bool = f.flag(False, "refuse transactional (half) messages")
    # --- retention
    file_reserved_time: int = f.whole(
        72, "retention time: hours for which finished messages, and those of a topic without a group, are kept"
    )
    delete_when: str = f.hours("04", "hours of the day at which expired files are deleted, separated by ';'")
    disk_max_used_space_ratio: int = f.whole(75, "percent of disk use above which expired files are deleted at any hour", 1, 100)
    disk_space_clean_forcibly_ratio: int = f.whole(
        85, "percent of disk use above which finished messages are deleted before they expire, if cleanFileForciblyEnable is true", 1, 100
    )
    disk_space_warning_level_ratio: int = f.whole(90, "percent of disk use above which sends are refused", 1, 100)
    clean_file_forcibly_enable: bool = f.flag(True, "delete finished messages before they expire when the disk is nearly full")
    clean_resource_interval: int = f.whole(10_000, "ms between checks for files to delete", 1)
    scrub_bytes_per_second: int = f.whole(
        2 << 20, "bytes per second at which the scrubber, a background check, reads the data directory to find damage; 0: off", 0
    )
    scrub_pause_ms: int = f.whole(600_000, "ms between two passes of the scrubber, the background check for damaged data", 1000)
    # --- topics, groups, offsets
    auto_create_topic_enable: bool = f.flag(True, "create a topic on its first send")
    auto_create_topic_max: int = f.whole(100_000, "automatic creation of topics stops at this number of topics", 1)
    auto_create_subscription_group: bool = f.flag(True, "create a consumer group on its first use")
    auto_create_subscription_group_max: int = f.whole(
        10_000,
        "maximum number of automatically created consumer groups; above it, the oldest group without a consumer is removed until its next "
        "use",
        1,
    )
    idle_group_expiry_sec: int = f.whole(
        0, "seconds without a consumer after which an automatically created consumer group is removed with its offsets; 0 for never"
    )
    default_topic_queue_nums: int = f.whole(
        8, "maximum number of queues of a topic that a send creates; the producer asks for a number, by default 4", 1, 65535
    )
    enable_mixed_message_type: bool = f.flag(
        False, "a topic may get `message.type=MIXED`, which accepts the same messages as a topic without a type"
    )
    store_reply_message_enable: bool = f.flag(True, "keep a copy of each reply to a request in the cluster's reply topic")
    cluster_topic_enable: bool = f.flag(True, "the topic named after the cluster may be used as a template for new topics")
    broker_topic_enable: bool = f.flag(True, "the topic named after the broker may be used as a template for new topics")
    trace_topic_enable: bool = f.flag(False, "create the trace topic at start")
    msg_trace_topic_name: str = f.name(TRACE_TOPIC, "name of the trace topic")
    message_delay_level: str = f.delay_levels(DELAY_LEVELS_MS, "the delay of each delay level; the first entry is level 1")
    flush_consumer_offset_interval: int = f.whole(5_000, "ms between writes of the consumer offsets", 1)
    flush_delay_offset_interval: int = f.whole(10_000, "ms between writes of the delivery progress of the delay levels", 1)
    notify_consumer_ids_changed_enable: bool = f.flag(True, "notify the consumers of a consumer group when a consumer joins or leaves")
    channel_expired_timeout: int = f.whole(MEMBER_EXPIRY_MS, "ms without a heartbeat after which a client is removed", 1)
    # --- timers
    timer_wheel_enable: bool = f.flag(True, "accept scheduled messages with any delay or time of delivery, up to timerMaxDelaySec")
    timer_max_delay_sec: int = f.whole(259_200, "longest delay of a scheduled message, in seconds", 1)
    timer_precision_ms: int = f.whole(
        1_000,
        "length in ms of a slot of Apache's timer wheel (100, 200, 500, 1000); a scheduled message cannot be recalled in its last slot",
        1,
    )
    timer_pending_max: int = f.whole(
        10_000_000, "new scheduled messages are refused while this many are pending; each pending message takes 8 bytes", 1
    )
    mapped_file_size_timer_log: int = f.whole(
        100 << 20, "size in bytes of a file of Apache's timer log, which the broker writes at a clean stop", 4096
    )
    recall_message_enable: bool = f.flag(True, "a producer may recall (cancel) a scheduled message; Apache's default is false")
    allow_recall_when_broker_not_writeable: bool = f.flag(
        True, "accept recalls of scheduled messages even if brokerPermission forbids writing"
    )
    append_topic_for_timer_delete_key: bool = f.flag(
        False,
        "the record of a recall contains the topic in addition to the unique key; an Apache broker with the same data needs the same value",
    )
    # --- pulls and queries
    enable_property_filter: bool = f.flag(False, "serve pulls with an SQL92 filter")
    long_polling_enable: bool = f.flag(True, "hold a pull until a message arrives")
    short_polling_time_mills: int = f.whole(1_000, "ms for which a pull is held if longPollingEnable is false", 1)
    access_message_in_memory_max_ratio: int = f.whole(40, "percent of memory assumed to be page cache of the log", 1, 100)
    max_transfer_bytes_on_message_in_memory: int = f.whole(262_144, "maximum bytes in the answer to a pull near the end of the log", 1)
    max_transfer_count_on_message_in_memory: int = f.whole(32, "maximum messages in the answer to a pull near the end of the log", 1)
    max_transfer_bytes_on_message_in_disk: int = f.whole(65_536, "maximum bytes in the answer to a pull far behind the end of the log", 1)
    max_transfer_count_on_message_in_disk: int = f.whole(8, "maximum messages in the answer to a pull far behind the end of the log", 1)
    default_query_max_num: int = f.whole(32, "maximum number of messages that a query by message id (UNIQ_KEY) returns", 1)
    max_msgs_num_batch: int = f.whole(64, "maximum number of messages that a query by message key returns", 1)
    # --- pop
    default_message_request_mode: str = f.choice("PULL", ("PULL", "POP"), "how consumer groups consume if the broker assigns their queues")
    default_pop_share_queue_num: int = f.whole(
        -1, "a pop consumer also pops from the queues of this many other consumers; 0 or less: from all queues", -1
    )
    enable_pop_message_threshold: bool = f.flag(False, "limit the number of popped, unacknowledged messages to popInflightMessageThreshold")
    pop_inflight_message_threshold: int = f.whole(
        10_000,
        "maximum popped, unacknowledged messages of one consumer group in one queue, if enablePopMessageThreshold is true; values above "
        "50,000 count as 50,000",
        1,
    )
    priority_order_asc: bool = f.flag(True, "in a priority topic, a higher number is popped first")
    # --- lite topics
    min_lite_ttl: int = f.whole(900_000, "a lite topic expires no earlier than this many ms after its last message", key="minLiteTTl")
    lite_subscription_check_timeout_mills: int = f.whole(180_000, "ms without a request after which a client's lite subscriptions end", 1)
    max_lite_subscription_count: int = f.whole(100_000, "maximum subscriptions to lite topics, of all clients together", 1)
    enable_lmq: bool = f.flag(
        False, "lite topics do not need this; if true, a message for a light message queue (LMQ) that is not a lite topic is refused"
    )
    # --- limits (trmq's own; `ServerConfig` has more)
    buffer_bytes_max: int = buffer_bytes(512 << 20)
    batch_scheduling: bool = f.flag(True, "use Linux's SCHED_BATCH at a high load, which saves CPU time where servers share busy cores")
    holds_max: int = f.whole(100_000, "maximum number of long-polling pulls that are held at a time", 1)
    hold_ms_max: int = f.whole(30_000, "longest time in ms that a long-polling pull is held, whatever the client asks", 1)

    @property
    def is_slave(self) -> bool:
        return self.broker_role == "SLAVE"

    @property
    def holders_needed(self) -> int:
        """How many replicas must have a record: inSyncReplicas as a number, or 0 for `all`."""
        return 0 if self.in_sync_replicas == "all" else int(self.in_sync_replicas)

    @property
    def elects(self) -> bool:
        """Whether an election chooses the group's master."""
        return self.enable_controller_mode or self.enable_dleger_commit_log

    @property
    def spread_number(self) -> int:
        """This group's number in the spread of masters over the machines, or 0 if it takes no part.

        That is masterSpreadNumber, unless the operator prefers a master: with preferredLeaderId in Raft mode, or else with
        brokerElectionPriority.
        """
        has_preference = bool(self.preferred_leader_id) if self.enable_dleger_commit_log else self.broker_election_priority != f.INT_MAX
        return 0 if has_preference else max(0, self.master_spread_number)

    @property
    def keeps_committed(self) -> bool:
        """Whether every elected master has all records that consumers could read."""
        return self.enable_dleger_commit_log or (self.enable_controller_mode and self.all_ack_in_sync_state_set)

    @property
    def ha_trusted_ips(self) -> frozenset[str]:
        return f.parse_ips(self.ha_trusted_addresses)

    def needs_ha_token(self, ip: str) -> bool:
        """Whether a peer at this address must show a token at the HA port. In Raft mode every peer must, also a trusted one."""
        return self.enable_dleger_commit_log or ((self.ha_token_required or self.authentication_enabled) and ip not in self.ha_trusted_ips)

    @property
    def timer_slot_ms(self) -> int:
        """timerPrecisionMs, rounded down as Apache does."""
        ms = self.timer_precision_ms
        return 1000 if ms >= 1000 else 500 if ms >= 500 else 200 if ms >= 200 else 100

    @property
    def master_heartbeat_s(self) -> float:
        """The seconds without traffic after which a master sends a heartbeat to a slave.

        The heartbeats of an elected master also tell its slaves what is committed, so they come sooner.
        """
        return min(self.ha_send_heartbeat_interval / 1000, COMMIT_NOTICE_S if self.elects else math.inf)

    @property
    def role_problem(self) -> str | None:
        """The error text if the keys that choose the role do not fit together, else None."""
        if self.standby_peers and not self.enable_dleger_commit_log:
            return "standbyPeers needs a broker group in Raft mode: set enableDLegerCommitLog=true and dLegerPeers, or remove standbyPeers"
        if self.elects:
            return self._election_problem
        if self.broker_id < 0:
            return "brokerId=-1 needs enableControllerMode=true or enableDLegerCommitLog=true; otherwise set 0 for the master"
        if self.is_slave and self.broker_id == 0:
            return "brokerRole=SLAVE needs a brokerId above 0: 0 is the master of the group"
        if not self.is_slave and self.broker_id != 0:
            return f"brokerRole={self.broker_role} needs brokerId=0, but brokerId={self.broker_id}; a slave has brokerRole=SLAVE"
        return None

    @property
    def _election_problem(self) -> str | None:
        """The part of `role_problem` for a broker in controller mode or Raft mode."""
        if self.enable_controller_mode and self.enable_dleger_commit_log:
            return "enableControllerMode and enableDLegerCommitLog are both true: choose one way to elect the master"
        if self.ha_master_address:
            return f"haMasterAddress={self.ha_master_address} names a master, but an election chooses the master: remove haMasterAddress"
        if self.enable_controller_mode and self.sync_from_last_file and not self.async_learner:
            return (
                "a broker with syncFromLastFile=true lacks older messages, so it must not be elected: remove that setting, or set "
                "asyncLearner=true"
            )
        if self.enable_controller_mode:
            return None if self.controller_addr else "enableControllerMode=true needs controllerAddr, the host:port of the controller"
        if self.sync_from_last_file or self.async_learner:
            return "enableDLegerCommitLog=true needs the whole log on every voter: set syncFromLastFile and asyncLearner to false"
        if not self.dleger_peers or not self.dleger_self_id:
            return "enableDLegerCommitLog=true needs dLegerPeers (n0-host:port;n1-host:port;n2-host:port) and dLegerSelfId (such as n0)"
        # A voter listens at two ports for other brokers: at that of its entry for votes, and at haListenPort for slaves.
        me = self.dleger_self_id
        port = self.ha_listen_port
        for key, peers in (("dLegerPeers", self.dleger_peers), ("standbyPeers", self.standby_peers)):
            if port and dict(f.peer_entries(peers)).get(me, "").endswith(f":{port}"):
                return f"{key} gives {me} the port {port}, which a master needs for its slaves (haListenPort): use another, such as 40911"
        return None

    @property
    def election_warning(self) -> str | None:
        """A likely mistake in the keys of an election, which does not stop the start. Call it on a `resolved` configuration."""
        if not self.elects:
            if not self.controller_addr and not self.dleger_peers:
                return None
            key, switch = ("controllerAddr", "enableControllerMode") if self.controller_addr else ("dLegerPeers", "enableDLegerCommitLog")
            return f"{key} has no effect without {switch}=true: no election takes place, and this broker serves as {self.broker_role}"
        # The election involves other machines, but this broker announces a loopback address to its slaves.
        voters = [address for _, address in f.peer_entries(f"{self.dleger_peers};{self.standby_peers}")]
        others = self.controller_addresses if self.enable_controller_mode else voters
        if is_loopback(self.broker_ip1) and not all(is_loopback(address.rpartition(":")[0].strip("[]")) for address in others):
            return (
                f"brokerIP1 is {self.broker_ip1}, so brokers on other machines cannot replicate from this broker: set brokerIP1 to this "
                "machine's address"
            )
        return self._long_election_warning

    @property
    def _long_election_warning(self) -> str | None:
        """A warning if sends can time out before a silent master is replaced, else None. It names a send timeout that is long enough.

        The servers cannot raise the timeout by themselves. If a send waited longer than its producer, it would be stored after that
        producer's retry.
        """
        if self.enable_controller_mode:
            key = "controllerHeartBeatTimeoutMills"
            value = self.controller_heartbeat_timeout_ms
            noticed_ms = value
        else:
            key = "voterElectionTimeoutMs"
            value = self.voter_election_timeout_ms
            noticed_ms = 2 * value  # each voter adds a random wait
        needed_ms = min(noticed_ms + NEW_MASTER_MS, SEND_TIMEOUT_MS_MAX)
        if self.client_send_timeout_ms >= needed_ms:
            return None
        return (
            f"with {key}={value}, sends can time out before a silent master is replaced: give the producers a send timeout of "
            f"{needed_ms} ms, and then set clientSendTimeoutMs={needed_ms} on all brokers and proxies"
        )

    @property
    def access_problem(self) -> str | None:
        """The error text if the keys of access control would protect less than they seem to (ref:features#A5), else None."""
        first = self.first_user
        inner = self.inner_credentials
        if not self.authentication_enabled:
            if self.authorization_enabled or self.signature_nonce_required or first is not None:
                keys = "authorizationEnabled, signatureNonceRequired and initAuthenticationUser"
                return f"{keys} protect nothing without authenticationEnabled=true: add that setting, or remove these settings"
            if self.bind_replies_to_user:
                return (
                    "bindRepliesToUser protects nothing without authenticationEnabled=true: add that setting, or remove bindRepliesToUser"
                )
            if self.console_login_required:
                return "consoleLoginRequired is for brokers with users: set authenticationEnabled=true, or give a console --require-login"
        elif inner is None:
            return (
                "authenticationEnabled=true needs innerClientAuthenticationCredentials: set it to the same value on all brokers of a group"
            )
        elif first is not None and first.access_key == inner.access_key and first != inner:
            return (
                "initAuthenticationUser and innerClientAuthenticationCredentials give one user two passwords: use two different user names"
            )
        elif self.authorization_enabled and f.parse_codes(self.authentication_whitelist) - f.parse_codes(self.authorization_whitelist):
            return (
                "a request in authenticationWhitelist has no user whose policies could be checked: add its code to authorizationWhitelist"
            )
        if self.cluster_authentication_enabled and inner is None:
            return "clusterAuthenticationEnabled=true needs innerClientAuthenticationCredentials: set it to the same value on all servers"
        if not self.admin_listen_port and (self.admin_requests or self.admin_bind_address):
            return (
                "adminRequests and adminBindAddress have no effect without adminListenPort: set adminListenPort, or remove these settings"
            )
        return None

    @property
    def controller_addresses(self) -> tuple[str, ...]:
        return f.parse_endpoints(self.controller_addr)

    @property
    def namesrv_addresses(self) -> tuple[str, ...]:
        return f.parse_endpoints(self.namesrv_addr)

    @property
    def delay_levels_ms(self) -> tuple[int, ...]:
        return parse_delay_levels(self.message_delay_level)

    @property
    def delete_hours(self) -> tuple[int, ...]:
        return f.parse_hours(self.delete_when)

    @property
    def commit_log_folder(self) -> str:
        """The folder of the commit log, relative to the store's root.

        Raises `ConfigError` if it lies outside the root. For such a folder, `trmq serve` first makes a link in the store.
        """
        if not self.store_path_commit_log:
            return "commitlog"
        root = posixpath.normpath(self.store_path_root_dir or ".")
        inside = posixpath.relpath(posixpath.normpath(self.store_path_commit_log), root)
        if inside == "." or inside.startswith(".."):
            raise ConfigError(
                f"storePathCommitLog={self.store_path_commit_log} must be a directory inside storePathRootDir={self.store_path_root_dir}; "
                "to keep it on another disk, make that directory a symbolic link to the other disk"
            )
        return inside

    def resolved(self, host_name: str, ip: str) -> BrokerConfig:
        """Return a copy in which brokerName, bindAddress, brokerIP1 and brokerIP2 are not empty.

        `host_name` is the machine's name, and `ip` is its address as other machines see it.
        """
        bind = self.bind_address.strip("[]")
        own = self.broker_ip1
        # Listen on all addresses only if brokerIP1 is one that other machines can reach. Otherwise listen on loopback: on brokerIP1 itself,
        # if that is a 127.x.x.x.
        if not bind:
            loopback, everywhere = ("::1", "::") if ":" in own else (LOOPBACK, "0.0.0.0")
            bind = everywhere if own and not is_loopback(own) else own if own.startswith("127.") else loopback
        # Announce the bound address. A wildcard cannot be dialled, so the machine's address takes its place.
        if not own:
            own = ip if bind in {"0.0.0.0", "::"} else bind
        return attrs.evolve(
            self, broker_name=self.broker_name or host_name, bind_address=bind, broker_ip1=own, broker_ip2=self.broker_ip2 or own
        )
