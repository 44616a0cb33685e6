"""Headers of the name server: routes, registration, key-value configuration.

Source: ref:protocol#11.1.
"""

from __future__ import annotations

import msgspec

from .base import Header, Int32, Int64

VIA_PROXY = "trmqViaProxy"
"""The proxy adds this field to a change that it passes to the name servers. Its value is empty, so Apache's signature stays valid."""
CHECKS_USERS = "trmqChecksUsers"
"""A field of the answer to 106, if the name server takes changes only from servers and the operator."""
TELL_NEW_MASTERS = "tellNewMasters"
"""A field of a route request, trmq only: the client wants TRMQ_NEW_MASTERS on this connection."""


class GetRouteInfo(Header):
    """105 GET_ROUTEINFO_BY_TOPIC. Zone fields are plain extFields in Java."""

    topic: str
    accept_standard_json_only: bool | None = None
    zone_name: str | None = msgspec.field(default=None, name="__ZONE_NAME")
    zone_mode: bool | None = msgspec.field(default=None, name="__ZONE_MODE")


class RegisterBroker(Header):
    """REGISTER_BROKER (103). Addresses are `host:port`; `body_crc32` is that of the body as sent, 0 when the broker did not compute it.

    A voting trmq broker adds its generation if that is above 0, and a mark if it is a standby. A trmq broker that has the brokers' secret
    says whether it checks users. If it does, it answers TRMQ_GET_VISIBLE_NAMES on this connection.
    """

    broker_name: str
    broker_addr: str
    cluster_name: str
    ha_server_addr: str
    broker_id: Int64
    heartbeat_timeout_millis: Int64 | None = None
    enable_acting_master: bool | None = None
    compressed: bool | None = None
    body_crc32: Int32 | None = msgspec.field(default=None, name="bodyCrc32")
    zone_name: str | None = msgspec.field(default=None, name="__ZONE_NAME")
    trmq_generation: Int32 | None = None
    trmq_standby: bool | None = None
    trmq_checks_users: bool | None = None


class RegisterBrokerResponse(Header):
    """Answer to REGISTER_BROKER (103): the master's addresses, for slaves. trmq's name server adds the group's highest generation if that
    is above 0."""

    ha_server_addr: str | None = None
    master_addr: str | None = None
    trmq_generation: Int32 | None = None


class UnregisterBroker(Header):
    """UNREGISTER_BROKER (104)."""

    broker_name: str
    broker_addr: str
    cluster_name: str
    broker_id: Int64


class QueryDataVersion(Header):
    """QUERY_DATA_VERSION (322): does the name server know this version of the broker's topics? Counts as a heartbeat."""

    broker_name: str
    broker_addr: str
    cluster_name: str
    broker_id: Int64


class QueryDataVersionResponse(Header):
    """Answer to QUERY_DATA_VERSION (322)."""

    changed: bool


class BrokerHeartbeat(Header):
    """BROKER_HEARTBEAT (904). The spelling `heartbeatTimeoutMills` is Apache's. The fields that begin with `trmq` are for trmq's
    controller."""

    cluster_name: str
    broker_addr: str
    broker_name: str
    broker_id: Int64 | None = None
    epoch: Int32 | None = None
    max_offset: Int64 | None = None
    confirm_offset: Int64 | None = None
    heartbeat_timeout_mills: Int64 | None = None
    election_priority: Int32 | None = None
    trmq_keeps_set: bool | None = None
    """The broker can become the master of a SyncStateSet with other members."""
    trmq_has_room: bool | None = None
    """False if its disk is too full for sends, and true if it can take over from such a master."""
    trmq_min_offset: Int64 | None = None
    """The start of its log. A master names the start that its log had at its election."""
    trmq_rebooted: bool | None = None
    """It may have lost acknowledged records in a power cut."""
    trmq_known_epoch: Int32 | None = None
    """It acknowledges nothing to the master of an earlier epoch."""
    trmq_all_ack: bool | None = None
    """Its allAckInSyncStateSet."""
    trmq_awaits: Int32 | None = None
    """Before the first election: how many stores the group had."""
    trmq_was_member: bool | None = None
    """Before the first election: this broker's store is one of those."""


class GetBrokerMemberGroup(Header):
    """GET_BROKER_MEMBER_GROUP (901)."""

    cluster_name: str
    broker_name: str


class NotifyMinBrokerIdChange(Header):
    """NOTIFY_MIN_BROKER_ID_CHANGE (905), name server to broker, one-way."""

    min_broker_id: Int64 | None = None
    broker_name: str | None = None
    min_broker_addr: str | None = None
    offline_broker_addr: str | None = None
    ha_broker_addr: str | None = None


class PutKVConfig(Header):
    """PUT_KV_CONFIG (100)."""

    namespace: str
    key: str
    value: str


class GetKVConfig(Header):
    """GET_KV_CONFIG (101)."""

    namespace: str
    key: str


class GetKVConfigResponse(Header):
    """Answer to GET_KV_CONFIG (101)."""

    value: str | None = None


class DeleteKVConfig(Header):
    """DELETE_KV_CONFIG (102)."""

    namespace: str
    key: str


class GetKVListByNamespace(Header):
    """GET_KVLIST_BY_NAMESPACE (219)."""

    namespace: str


class GetTopicsByCluster(Header):
    """GET_TOPICS_BY_CLUSTER (224)."""

    cluster: str


class WipeWritePermOfBroker(Header):
    """WIPE_WRITE_PERM_OF_BROKER (205)."""

    broker_name: str


class WipeWritePermOfBrokerResponse(Header):
    """Answer to WIPE_WRITE_PERM_OF_BROKER (205)."""

    wipe_topic_count: Int32


class AddWritePermOfBroker(Header):
    """ADD_WRITE_PERM_OF_BROKER (327)."""

    broker_name: str


class AddWritePermOfBrokerResponse(Header):
    """Answer to ADD_WRITE_PERM_OF_BROKER (327)."""

    add_topic_count: Int32


class DeleteTopicFromNamesrv(Header):
    """DELETE_TOPIC_IN_NAMESRV (216)."""

    topic: str
    cluster_name: str | None = None
    trmq_broker_name: str | None = None
    """A master that has deleted the topic removes only the queues of its own group."""


class RegisterTopic(Header):
    """REGISTER_TOPIC_IN_NAMESRV (217); the body is a route."""

    topic: str
