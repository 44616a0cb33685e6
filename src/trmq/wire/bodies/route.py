"""JSON bodies of routes, topics and broker registrations.

The numbers in the docstrings are request codes (`wire.codes.RequestCode`).

Source: ref:protocol#10.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import field

from trmq.message import READ, WRITE
from trmq.wire.headers.base import Int32, Int64

from .base import Body
from .mapping import QueueMapping


class DataVersion(msgspec.Struct, frozen=True, rename="camel"):
    """The version of a table. Versions compare by `state_version`, then `timestamp` (ms), then `counter`."""

    counter: int = 0
    state_version: int = 0
    timestamp: int = 0


class QueueData(Body, gc=False):
    """The numbers of a topic's queues in one broker group, and their permissions."""

    broker_name: str
    read_queue_nums: Int32
    write_queue_nums: Int32
    perm: Int32
    topic_sys_flag: Int32 = 0


class BrokerData(Body):
    """The members of one broker group. `broker_addrs` maps broker id (0 = master) to `host:port`."""

    broker_name: str
    broker_addrs: dict[Int64, str] = field(default_factory=dict)
    cluster: str = ""
    enable_acting_master: bool = False
    zone_name: str | None = None
    trmq_generation: int | None = None
    """The group's generation. None until its first forced switch."""
    trmq_hidden: dict[str, int] | None = None
    """Only with `WITH_DOWN`: address -> broker id, of the standbys and of the brokers of earlier generations. The proxy empties it."""

    @property
    def generation(self) -> int:
        return self.trmq_generation or 0

    @property
    def has_sites(self) -> bool:
        """Whether this shows a standby or a forced switch."""
        return self.trmq_hidden is not None or self.generation > 0


class TopicQueues(Body):
    """The queues to add to a topic's route. Body of 217, which is a `TopicRouteData` of which only the queues are read."""

    queue_datas: list[QueueData] = field(default_factory=list)


class TopicRouteData(Body):
    """A route: the brokers and queues of a topic. Answer to 105."""

    broker_datas: list[BrokerData] = field(default_factory=list)
    queue_datas: list[QueueData] = field(default_factory=list)
    filter_server_table: dict[str, list[str]] = field(default_factory=dict)
    order_topic_conf: str | None = None
    topic_queue_mapping_by_broker: dict[str, Any] | None = None


WITH_DOWN = "withDownGroups"
"""A field of 106, trmq only: the answer also lists, without addresses, the groups whose last broker has left."""
WITH_SILENT = "withSilentNameServers"
"""A field of 106, trmq only: a proxy also tells which of its name servers do not answer."""


class ClusterInfo(Body):
    """All broker groups by name, and the names of each cluster's groups. Answer to 106."""

    broker_addr_table: dict[str, BrokerData] = field(default_factory=dict)
    cluster_addr_table: dict[str, list[str]] = field(default_factory=dict)


class ProxyFacts(Body):
    """What a proxy tells only to trmq's clients: the brokers' real addresses, and the name servers that do not answer."""

    own_addresses: dict[str, str] = field(default_factory=dict)
    """Maps each address of the proxy in the answer to the address that the broker has registered."""
    silent_name_servers: dict[str, str] = field(default_factory=dict)
    """The error of each name server that does not answer, by its address."""


class ProxiedClusterInfo(ClusterInfo):
    """The answer to 106 with `WITH_DOWN`. Only a proxy sets `proxy`."""

    proxy: ProxyFacts | None = None


WITH_PROXIES = "withProxies"
"""A field of 106, trmq only: the request's body is a `ProxyPoll`, and the answer is a `ClusterAndProxies`."""


class ProxyEntry(Body):
    """A proxy for remoting clients, as it announces itself to the name servers. Clients use `port` as a name server's port."""

    host: str
    port: int
    steps: dict[str, list[int]] = field(default_factory=dict)
    """By broker group: the open ports that other proxies' routes may name, as distances from `port`."""
    is_crowded: bool = False
    """Whether the proxy is near its limit of connections."""


class ProxyPoll(Body):
    """A proxy's announcement to a name server. Without an entry, the proxy withdraws its last one.

    It is a body and not a field, because a proxy passes on the fields of its clients' requests.
    """

    entry: ProxyEntry | None = None


class ClusterAndProxies(ClusterInfo):
    """The answer to 106 with `WITH_PROXIES`. It also lists the live proxies."""

    proxies: list[ProxyEntry] = field(default_factory=list)


class MemberGroup(Body):
    """One broker group in the answer to 901."""

    broker_addrs: dict[Int64, str] = field(default_factory=dict)
    broker_name: str = ""
    cluster: str = ""


class BrokerMemberGroup(Body):
    """The members of one broker group. Answer to 901."""

    broker_member_group: MemberGroup | None = None


class TopicConfig(Body, gc=False):
    """The settings of one topic at one broker. `attributes` are as in Java, without the `+` before their names."""

    topic_name: str
    read_queue_nums: int = 16
    write_queue_nums: int = 16
    perm: int = READ | WRITE
    topic_filter_type: str = "SINGLE_TAG"
    topic_sys_flag: int = 0
    order: bool = False
    attributes: dict[str, str] = field(default_factory=dict)


class TopicConfigSerializeWrapper(Body):
    """A broker's topics with their version: body of 21 and inside a registration (Java: TopicConfigAndMappingSerializeWrapper)."""

    data_version: DataVersion = DataVersion()
    mapping_data_version: DataVersion = DataVersion()
    topic_config_table: dict[str, TopicConfig] = field(default_factory=dict)
    topic_queue_mapping_detail_map: dict[str, QueueMapping] = field(default_factory=dict)
    topic_queue_mapping_info_map: dict[str, Any] = field(default_factory=dict)


WITH_DELETED = "withDeleted"
"""A field of 21, trmq only: the answer is a `TopicsAndDeleted`."""


class TopicsAndDeleted(TopicConfigSerializeWrapper):
    """Body of 21 for a trmq slave, and for a drain. `deleted_topics` has the log's end offset at each topic's deletion."""

    deleted_topics: dict[str, int] = field(default_factory=dict)
    notes_removals: bool = False
    """Whether `deleted_topics` also names removed queues."""


class TopicConfigAndQueueMapping(TopicConfig):
    """One topic's settings, with its mapping if it is a static topic. Answer to 351."""

    mapping_detail: QueueMapping | None = None


class RegisterBrokerBody(Body):
    """A broker's registration at a name server. Body of 103, which `wire.registration` decodes."""

    filter_server_list: list[str] = field(default_factory=list)
    topic_config_serialize_wrapper: TopicConfigSerializeWrapper = field(default_factory=TopicConfigSerializeWrapper)


class CreateTopicListBody(Body):
    """Topics to create or update at a broker. Body of 18."""

    topic_config_list: list[TopicConfig]


class DeleteTopicList(Body):
    """Topics to delete at a broker. Body of 5002."""

    topic_list: list[str] = []


class TopicList(Body):
    """Topic names."""

    topic_list: list[str] = field(default_factory=list)
    broker_addr: str | None = None


class GroupList(Body):
    """Names of consumer groups, such as those that consume a topic (the answer to 300)."""

    group_list: list[str] = field(default_factory=list)


class KVTable(Body):
    """A map of strings."""

    table: dict[str, str] = field(default_factory=dict)
