"""Computes the rights that each request needs, from its line in the request table. No Trio.

The line's `resource` decides what the user needs:

    anyone              nothing, not even a signature
    super               a Super user
    cluster             the line's action on the cluster
    topic, group, both  the line's action on each topic and group that the request names

Only a reader of the handler knows where a request names them. So a line of the last kind needs a Super user until it is listed here.

Source: ref:features#5.2, #A1; `DefaultAuthorizationContextBuilder`. Upholds P-ACC-2.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache, partial
from typing import Any, NamedTuple

import msgspec

from trmq.broker.services.access.policy import SUPER, Need, on_group, on_topic
from trmq.wire.bodies import client
from trmq.wire.bodies.group import DeleteGroupList, SubscriptionGroupConfig, SubscriptionGroupList
from trmq.wire.bodies.route import CreateTopicListBody, DeleteTopicList
from trmq.wire.headers.admin import ONLY_GROUP
from trmq.wire.headers.pull import BEGAN_MS, EARLIER_MS, PROVISIONAL
from trmq.wire.lite import LiteSubscriptions
from trmq.wire.pop import BatchAckBody, asked_topic
from trmq.wire.signature import ACCESS_KEY, GRPC_SIGNATURE

from .requests import Request

Actions = tuple[str, ...]
Named = Iterable[tuple[Callable[[Actions, str], Need], str]]

IN_HEADER = """
    SEND_MESSAGE SEND_MESSAGE_V2 SEND_BATCH_MESSAGE SEND_REPLY_MESSAGE SEND_REPLY_MESSAGE_V2 CONSUMER_SEND_MSG_BACK RECALL_MESSAGE
    PULL_MESSAGE LITE_PULL_MESSAGE QUERY_CONSUMER_OFFSET UPDATE_CONSUMER_OFFSET GET_CONSUMER_LIST_BY_GROUP
    GET_MAX_OFFSET GET_MIN_OFFSET SEARCH_OFFSET_BY_TIMESTAMP GET_EARLIEST_MSG_STORETIME QUERY_MESSAGE QUERY_CONSUME_QUEUE
    UPDATE_AND_CREATE_TOPIC DELETE_TOPIC_IN_BROKER GET_TOPIC_CONFIG GET_TOPIC_STATS_INFO
    DELETE_SUBSCRIPTIONGROUP UPDATE_AND_GET_GROUP_FORBIDDEN GET_SUBSCRIPTIONGROUP_CONFIG
    INVOKE_BROKER_TO_RESET_OFFSET CLONE_GROUP_OFFSET GET_CONSUME_STATS QUERY_TOPIC_CONSUME_BY_WHO QUERY_TOPICS_BY_CONSUMER
    QUERY_SUBSCRIPTION_BY_CONSUMER QUERY_CONSUME_TIME_SPAN QUERY_CORRECTION_OFFSET
    POP_MESSAGE PEEK_MESSAGE NOTIFICATION POLLING_INFO ACK_MESSAGE CHANGE_MESSAGE_INVISIBLETIME TRMQ_KEEP_LEASES
    POP_LITE_MESSAGE GET_PARENT_TOPIC_INFO GET_LITE_TOPIC_INFO GET_LITE_CLIENT_INFO GET_LITE_GROUP_INFO TRIGGER_LITE_DISPATCH
    GET_CONSUMER_CONNECTION_LIST GET_CONSUMER_RUNNING_INFO CONSUME_MESSAGE_DIRECTLY INVOKE_BROKER_TO_GET_CONSUMER_STATUS
    TRMQ_GET_GROUP_STATE TRMQ_GET_MESSAGE_FATE TRMQ_GET_WAITING TRMQ_PURGE_TOPIC TRMQ_END_SUBSCRIPTION
"""
"""Requests that name their resources in the `FIELDS` of their header. A handler that takes a log offset also calls `permitted_record`."""
FIELDS = {
    **dict.fromkeys(("topic", "topic_list", "parent_topic"), on_topic),
    **dict.fromkeys(("group", "group_name", "consumer_group", "src_group", "dest_group", "compare_group"), on_group),
}
OF_A_POP = ("ACK_MESSAGE", "CHANGE_MESSAGE_INVISIBLETIME")
"""These may name Apache's `%RETRY%GROUP_TOPIC`. They change only that group's progress, so the rights for the pop are enough."""
TOPIC_SPELLINGS = ("topic", "Topic")
"""Handlers accept these from old clients, in place of a header's own name for its required topic."""
NOTHING_NAMED = "UNREGISTER_CLIENT VIEW_MESSAGE_BY_ID END_TRANSACTION RESUME_CHECK_HALF_MESSAGE TRMQ_GET_VISIBLE_NAMES"
"""Requests that need no right at the gate. A client unregisters only its own user's connections, and learns only its own user's view. The
other handlers check the topic of the record that they find (ref:features#T9)."""
ALSO_WITH = {
    "Sub": "GET_MAX_OFFSET GET_MIN_OFFSET SEARCH_OFFSET_BY_TIMESTAMP GET_EARLIEST_MSG_STORETIME GET_TOPIC_CONFIG QUERY_MESSAGE "
    "CONSUME_MESSAGE_DIRECTLY GET_SUBSCRIPTIONGROUP_CONFIG",
    "Pub": "GET_TOPIC_CONFIG",
    "Get": "POLLING_INFO QUERY_CONSUMER_OFFSET GET_CONSUMER_LIST_BY_GROUP GET_ALL_TOPIC_CONFIG GET_ALL_SUBSCRIPTIONGROUP_CONFIG",
    "Update": "UPDATE_CONSUMER_OFFSET",
}
"""Further actions that allow a request. Apache asks Get for the ends of a queue, which every consumer needs."""
IMPLIED_BY = {
    "Create": "GET_TOPIC_CONFIG GET_TOPIC_STATS_INFO",
    "Update": "GET_TOPIC_CONFIG GET_TOPIC_STATS_INFO UPDATE_AND_CREATE_TOPIC UPDATE_AND_CREATE_TOPIC_LIST "
    "UPDATE_AND_CREATE_SUBSCRIPTIONGROUP UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST",
    "Sub": "GET_TOPIC_STATS_INFO GET_TOPIC_CONFIG GET_SUBSCRIPTIONGROUP_CONFIG GET_CONSUMER_LIST_BY_GROUP POLLING_INFO "
    "GET_MAX_OFFSET GET_MIN_OFFSET SEARCH_OFFSET_BY_TIMESTAMP GET_EARLIEST_MSG_STORETIME QUERY_CONSUMER_OFFSET UPDATE_CONSUMER_OFFSET",
    "Pub": "GET_TOPIC_CONFIG",
}
"""The requests that the use of a right takes (`Need.implied_by`). Handlers tell Create from Update, with `Guard.check_change`.

So a consumer that may do everything except change its topic still commits, although Update also allows a commit."""
ABOUT_A_GROUP = ("List", "Create", "Update", "Delete", "Sub")
"""Beside Get, these show whether one group exists, and its settings."""


def _heartbeat(body: client.HeartbeatData) -> Named:
    for consumer in body.consumer_data_set:
        yield on_group, consumer.group_name
        yield from ((on_topic, one.topic) for one in consumer.subscription_data_set)


def _locks(body: client.LockBatchRequestBody) -> Named:
    yield on_group, body.consumer_group
    yield from ((on_topic, one.topic) for one in body.mq_set)


def _each_with_both(entries: Iterable[Any]) -> Named:
    return (named for one in entries for named in ((on_topic, one.topic), (on_group, one.group)))


def _topic_and_group(body: Any) -> Named:
    return (on_topic, body.topic), (on_group, body.consumer_group)


def _client_config(body: client.CheckClientRequestBody) -> Named:
    yield on_group, body.group or ""
    if body.subscription_data is not None:
        yield on_topic, body.subscription_data.topic


IN_BODY: dict[str, tuple[type, Callable[[Any], Named]]] = {
    "HEART_BEAT": (client.HeartbeatData, _heartbeat),
    "LOCK_BATCH_MQ": (client.LockBatchRequestBody, _locks),
    "UNLOCK_BATCH_MQ": (client.UnlockBatchRequestBody, _locks),
    "CHECK_CLIENT_CONFIG": (client.CheckClientRequestBody, _client_config),
    "BATCH_ACK_MESSAGE": (BatchAckBody, lambda body: _each_with_both(body.acks)),
    "LITE_SUBSCRIPTION_CTL": (LiteSubscriptions, lambda body: _each_with_both(body.subscription_set)),
    "QUERY_ASSIGNMENT": (client.QueryAssignmentRequestBody, _topic_and_group),
    "SET_MESSAGE_REQUEST_MODE": (client.SetMessageRequestModeRequestBody, _topic_and_group),
    "UPDATE_AND_CREATE_TOPIC_LIST": (CreateTopicListBody, lambda body: ((on_topic, one.topic_name) for one in body.topic_config_list)),
    "UPDATE_AND_CREATE_SUBSCRIPTIONGROUP": (SubscriptionGroupConfig, lambda body: [(on_group, body.group_name)]),
    "UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST": (
        SubscriptionGroupList,
        lambda body: ((on_group, one.group_name) for one in body.group_config_list),
    ),
    "DELETE_TOPIC_IN_BROKER_LIST": (DeleteTopicList, lambda body: ((on_topic, name) for name in body.topic_list)),
    "DELETE_SUBSCRIPTION_GROUP_LIST": (DeleteGroupList, lambda body: ((on_group, name) for name in body.group_name_list)),
}
"""Requests that name their resources in the body: the type that the handler decodes, and the names in it."""
LIST_MAX = 1_000
"""Topics in a `topicList`."""


class Rule(NamedTuple):
    """Says which rights one kind of request needs.

    `needs` takes the request's body, decoded as the type `body`. If that is None, it takes the header's fields.
    """

    needs: Callable[[Any], Iterable[Need]]
    body: type | None = None


ONLY_SUPER = Rule(lambda _: (SUPER,))


def rule_of(request: Request, cluster: str) -> Rule:
    """Build the rule for one line of the request table: `_own_rule`, with the special cases and `IMPLIED_BY`."""
    rule = _own_rule(request, cluster)
    name = request.code.name
    if name == "GET_ALL_SUBSCRIPTIONGROUP_CONFIG":
        return Rule(lambda ext: [Need(("Get",), f"Group:{ext[ONLY_GROUP]}", ABOUT_A_GROUP)] if ONLY_GROUP in ext else rule.needs(ext))
    if name == "TRMQ_GET_TOPIC_NUMBERS":  # without a topic, it asks for all
        return Rule(lambda ext: [on_topic(("Get",), ext["topic"]) if "topic" in ext else Need(("Get",), f"Cluster:{cluster}")])
    if name == "AUTH_GET_USER":
        return Rule(lambda ext: () if _checks_own_signature(ext) else rule.needs(ext))
    implied = tuple(action for action, names in IMPLIED_BY.items() if name in names.split())
    if name == "QUERY_CONSUMER_OFFSET":
        return Rule(
            lambda ext: _with(rule.needs(ext), actions=("Sub",)) if _sets_start(ext) else _with(rule.needs(ext), implied_by=implied)
        )
    if implied:
        return Rule(lambda asked: _with(rule.needs(asked), implied_by=implied), rule.body)
    return rule


def _with(needs: Iterable[Need], **changes: Any) -> Iterator[Need]:
    return (need if need is SUPER else need._replace(**changes) for need in needs)


def _sets_start(fields: Mapping[str, str]) -> bool:
    """Whether a query of an offset also records since when the group reads the topic. That subscribes the group, so Get is not enough."""
    return bool(fields.get(BEGAN_MS)) or EARLIER_MS in fields or PROVISIONAL in fields


def _checks_own_signature(fields: Mapping[str, str]) -> bool:
    """Whether a user only asks the broker to check a gRPC signature of that same user.

    The proxy beside an application asks this while the two have different passwords of one user.
    """
    return GRPC_SIGNATURE in fields and fields.get("username", "") == fields.get(ACCESS_KEY)


def _own_rule(request: Request, cluster: str) -> Rule:
    """The rule that follows from the line's resource and action. A request that no list here names needs a Super user."""
    name = request.code.name
    actions = (request.action, *(action for action, names in ALSO_WITH.items() if name in names.split()))
    if request.resource == "super":
        return ONLY_SUPER
    if request.resource == "anyone" or name in NOTHING_NAMED.split():
        return Rule(lambda _: ())
    if request.resource == "cluster" or request.action == "List":
        resource = f"Cluster:{cluster}" if request.resource == "cluster" else "Group:*" if request.resource == "group" else "Topic:*"
        return Rule(lambda _: (Need(actions, resource),))
    if name in IN_BODY:
        kind, named = IN_BODY[name]
        return Rule(lambda body: (need(actions, one) for need, one in named(body)), kind)
    if name in IN_HEADER.split() and request.header is not None:
        needs = partial(_from_header, actions, list(_fields(request.header)))
        return Rule((lambda fields: needs(_as_popped(fields))) if name in OF_A_POP else needs)
    return ONLY_SUPER


def _as_popped(fields: Mapping[str, str]) -> Mapping[str, str]:
    """The fields, with a pop's retry topic replaced by the topic that the consumer has popped. See `OF_A_POP`."""
    topic = fields.get("topic", "")
    asked = asked_topic(topic, fields.get("consumerGroup", ""))
    return fields if asked == topic else {**fields, "topic": asked}


class _Field(NamedTuple):
    """A header field that names a topic or a group. `spellings` are its names on the wire."""

    spellings: tuple[str, ...]
    need: Callable[[Actions, str], Need]
    required: bool
    is_list: bool


_fields_of = cache(msgspec.structs.fields)
"""Each round of a broker builds the rules again, and msgspec would evaluate all annotations each time."""


def _fields(header: type[msgspec.Struct]) -> Iterator[_Field]:
    for field in _fields_of(header):
        if field.name in FIELDS:
            others = TOPIC_SPELLINGS if field.name == "topic" and field.required else ()
            yield _Field(tuple({field.encode_name, *others}), FIELDS[field.name], field.required, field.name == "topic_list")


def resource_fields(request: Request) -> list[str]:
    """The names on the wire of all fields on which the rule for a request of `IN_HEADER` depends."""
    assert request.header is not None
    return [name for field in _fields(request.header) for name in field.spellings]


def _from_header(actions: Actions, wanted: list[_Field], fields: Mapping[str, str]) -> list[Need]:
    """The rights that are needed for the topics and groups in a header.

    All spellings are checked, whichever the handler reads. A request that lacks a name needs a Super user, and so does a list of more than
    `LIST_MAX` topics.
    """
    needs = []
    for spellings, need, required, is_list in wanted:
        names = [fields[one] for one in spellings if one in fields and (required or fields[one])]
        if names and is_list:
            names = [name for name in names[0].split(";", LIST_MAX) if name]
        if (required and not names) or (is_list and names and ";" in names[-1]):
            return [SUPER]
        needs += [need(actions, name) for name in names]
    return needs or [SUPER]
