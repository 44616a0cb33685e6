"""Headers of administration: topics, groups, statistics, and other requests of slaves and tools.

Source: ref:protocol#11.6.
"""

from __future__ import annotations

from .base import Header, Int32, Int64

ONLY_GROUP = "trmqOnlyGroup"
"""A field of 201: return only this group. Apache's broker returns all. Request 352 is no alternative, because it creates the group."""
IF_ABSENT = "trmqIfAbsent"
"""A field of 17: a topic that exists stays as it is. Apache's broker and earlier releases ignore the field."""


class CreateTopic(Header):
    """17 UPDATE_AND_CREATE_TOPIC, 513 UPDATE_AND_CREATE_STATIC_TOPIC. `attributes` reads `+k=v,-k`."""

    topic: str
    default_topic: str
    read_queue_nums: Int32
    write_queue_nums: Int32
    perm: Int32
    topic_filter_type: str
    order: bool
    topic_sys_flag: Int32 | None = None
    attributes: str | None = None
    force: bool | None = None


class DeleteTopic(Header):
    """DELETE_TOPIC_IN_BROKER (215)."""

    topic: str


class GetTopicConfig(Header):
    """GET_TOPIC_CONFIG (351)."""

    topic: str


class GetAllTopicConfig(Header):
    """GET_ALL_TOPIC_CONFIG (21); paged from 5.4.0 on, older clients send no fields."""

    topic_seq: Int32 | None = None
    data_version: str | None = None
    max_topic_num: Int32 | None = None


class GetAllTopicConfigResponse(Header):
    """Answer to GET_ALL_TOPIC_CONFIG (21)."""

    total_topic_num: Int32


class GetAllSubscriptionGroup(Header):
    """GET_ALL_SUBSCRIPTIONGROUP_CONFIG (201); paged from 5.4.0 on, older clients send no fields."""

    group_seq: Int32 | None = None
    data_version: str | None = None
    max_group_num: Int32 | None = None


class GetAllSubscriptionGroupResponse(Header):
    """Answer to GET_ALL_SUBSCRIPTIONGROUP_CONFIG (201)."""

    total_group_num: Int32


class GetSubscriptionGroupConfig(Header):
    """GET_SUBSCRIPTIONGROUP_CONFIG (352)."""

    group: str


class DeleteSubscriptionGroup(Header):
    """DELETE_SUBSCRIPTIONGROUP (207)."""

    group_name: str
    clean_offset: bool | None = None


class GetBrokerConfigResponse(Header):
    """Answer to GET_BROKER_CONFIG (26): the configuration's DataVersion as JSON text."""

    version: str


class GetTopicStatsInfo(Header):
    """GET_TOPIC_STATS_INFO (202)."""

    topic: str


class GetConsumeStats(Header):
    """GET_CONSUME_STATS (208); `topic_list` is joined by semicolons."""

    consumer_group: str
    topic: str | None = None
    topic_list: str | None = None


class GetBrokerConsumeStats(Header):
    """GET_BROKER_CONSUME_STATS (317)."""

    is_order: bool


class GetConsumerConnectionList(Header):
    """GET_CONSUMER_CONNECTION_LIST (203)."""

    consumer_group: str


class GetProducerConnectionList(Header):
    """GET_PRODUCER_CONNECTION_LIST (204)."""

    producer_group: str


class QueryTopicConsumeByWho(Header):
    """QUERY_TOPIC_CONSUME_BY_WHO (300)."""

    topic: str


class QueryTopicsByConsumer(Header):
    """QUERY_TOPICS_BY_CONSUMER (343)."""

    group: str


class QuerySubscriptionByConsumer(Header):
    """QUERY_SUBSCRIPTION_BY_CONSUMER (345)."""

    group: str
    topic: str | None = None


class QueryConsumeTimeSpan(Header):
    """QUERY_CONSUME_TIME_SPAN (303)."""

    topic: str
    group: str


class QueryCorrectionOffset(Header):
    """QUERY_CORRECTION_OFFSET (308)."""

    compare_group: str
    topic: str
    filter_groups: str | None = None


class CloneGroupOffset(Header):
    """CLONE_GROUP_OFFSET (314)."""

    src_group: str
    dest_group: str
    topic: str | None = None
    offline: bool | None = None


class ViewBrokerStatsData(Header):
    """VIEW_BROKER_STATS_DATA (315)."""

    stats_name: str
    stats_key: str


class QueryConsumeQueue(Header):
    """QUERY_CONSUME_QUEUE (321); `index` is the first queue offset."""

    topic: str | None = None
    queue_id: Int32 | None = None
    index: Int64 | None = None
    count: Int32 | None = None
    consumer_group: str | None = None


class UpdateGroupForbidden(Header):
    """UPDATE_AND_GET_GROUP_FORBIDDEN (353)."""

    group: str
    topic: str
    readable: bool | None = None
