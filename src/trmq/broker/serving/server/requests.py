"""The table of requests. A new request needs a handler and one line here. The broker answers other codes as `declined.py` says.

Only a master grants locks: a consumer with an old route would share a queue with one that asked the master (P-LCK-3; Apache's slaves grant
them). Apache checks no permission for requests without a header; this table names one for every request.

Source: `BrokerController#registerProcessor`, `DefaultAuthorizationContextBuilder`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from typing import Literal, NamedTuple

from trmq.broker.serving.handlers.admin import (
    access,
    consumption,
    failover,
    fate,
    group,
    lite_admin,
    log_copy,
    purge,
    query,
    relay,
    replica,
    runtime_info,
    static_topic,
    subscription,
    tails,
    topic,
    topic_numbers,
    waiting,
)
from trmq.broker.serving.handlers.admin import server as admin
from trmq.broker.serving.handlers.consume import ack, assignment, client, keeping, lite, offset, pop, pull
from trmq.broker.serving.handlers.produce import reply, resend, send, sendback, timer, transaction
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Handler, Round
from trmq.errors import RemoteProtocolError
from trmq.remoting import Answer, Connection, HandlerSteps, Job, loop_delay
from trmq.remoting.hub import ROUND_S
from trmq.wire.client_list import GetClients
from trmq.wire.codes import RequestCode as Code
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command
from trmq.wire.damage import GiveUp
from trmq.wire.fate import GetMessageFate
from trmq.wire.group_state import GetGroupState, GetGroupStates
from trmq.wire.headers import Header
from trmq.wire.headers.access import DeleteAcl, ListAcls, ListUsers, OneAcl, OneUser
from trmq.wire.headers.admin import (
    CloneGroupOffset,
    CreateTopic,
    DeleteSubscriptionGroup,
    DeleteTopic,
    GetAllSubscriptionGroup,
    GetAllTopicConfig,
    GetBrokerConsumeStats,
    GetConsumerConnectionList,
    GetConsumeStats,
    GetProducerConnectionList,
    GetSubscriptionGroupConfig,
    GetTopicConfig,
    GetTopicStatsInfo,
    QueryConsumeQueue,
    QueryConsumeTimeSpan,
    QueryCorrectionOffset,
    QuerySubscriptionByConsumer,
    QueryTopicConsumeByWho,
    QueryTopicsByConsumer,
    UpdateGroupForbidden,
    ViewBrokerStatsData,
)
from trmq.wire.headers.pop import AckMessage, ChangeInvisibleTime, Notification, PeekMessage, PollingInfo, PopMessage
from trmq.wire.headers.pull import (
    ConsumeMessageDirectly,
    GetConsumerListByGroup,
    GetConsumerRunningInfo,
    GetConsumerStatus,
    GetEarliestMsgStoretime,
    GetMaxOffset,
    GetMinOffset,
    PullMessage,
    QueryConsumerOffset,
    QueryMessage,
    ResetConsumerClientOffset,
    SearchOffset,
    UnregisterClient,
    UpdateConsumerOffset,
    ViewMessage,
)
from trmq.wire.headers.replica import ChangeRole, ChangeVoters, ChargeRate, Join, ReadLog, SwitchVoters, TransferMaster
from trmq.wire.headers.send import ConsumerSendMsgBack, EndTransaction, RecallMessage, ResumeCheckHalfMessage, SendMessage, SendMessageV2
from trmq.wire.keeping import KeepLeases
from trmq.wire.lite import GetLiteClientInfo, GetLiteGroupInfo, GetLiteTopicInfo, GetParentTopicInfo, PopLiteMessage, TriggerLiteDispatch
from trmq.wire.retention import EndSubscription, GetSubscribers, PurgeTopic, SlaveRoom
from trmq.wire.tails import ReadTail, ResendRecords, SettleTail
from trmq.wire.topic_numbers import GetTopicNumbers
from trmq.wire.waiting import GetWaiting

from .change_details import with_audit

SMALL_TABLE_MAX = 1_000
SMALL_BODY_BYTES = 4 << 10


class Request(NamedTuple):
    code: Code
    header: type[Header] | None
    """The header that the handler decodes."""
    handler: Handler
    role: Literal["master", "any"]
    """`master`: a master that was replaced or is leaving refuses it, and so does a slave, except for `refusals.OF_POPS`."""
    action: Literal["Pub", "Sub", "Create", "Update", "Delete", "Get", "List"]
    resource: Literal["topic", "group", "both", "cluster", "super", "anyone"]
    """With `action` the permission, in the words of Apache's ACL 2.0; `both` is topic and group. See `server/rules.py`."""
    pace: Literal["now", "small", "lookup", "steps", "table"] = "steps"
    """`now`: the handler is cheap for every input, and runs at once. `steps`: the body's size is limited, and other connections get their
    turn after it. `table`: also waits for its turn first if tables are large, since it copies a table's keys. `small`: as `steps`, but
    with a small body its first step runs at once. It is for frequent requests, whose turn would cost more than their work.
    `lookup`: as `small`, but it waits for its turn in a long round of the event loop, since it may take a whole step without a body."""
    port: Literal["main", "both"] = "both"
    """`main`: not on the VIP port, where no send may queue behind a slow pull."""


TABLE = (
    Request(Code.SEND_MESSAGE, SendMessage, send.send_message, "master", "Pub", "topic", "now"),
    Request(Code.SEND_MESSAGE_V2, SendMessageV2, send.send_message_v2, "master", "Pub", "topic", "now"),
    Request(Code.SEND_BATCH_MESSAGE, SendMessageV2, send.send_message_v2, "master", "Pub", "topic", "now"),
    Request(Code.CONSUMER_SEND_MSG_BACK, ConsumerSendMsgBack, sendback.send_back, "master", "Sub", "group", "now"),
    Request(Code.SEND_REPLY_MESSAGE, SendMessage, reply.send_reply, "master", "Pub", "topic", "now"),
    Request(Code.SEND_REPLY_MESSAGE_V2, SendMessageV2, reply.send_reply, "master", "Pub", "topic", "now"),
    Request(Code.END_TRANSACTION, EndTransaction, transaction.end_transaction, "master", "Pub", "topic", "now"),
    Request(Code.RESUME_CHECK_HALF_MESSAGE, ResumeCheckHalfMessage, transaction.resume_check, "master", "Pub", "topic", "now"),
    Request(Code.RECALL_MESSAGE, RecallMessage, timer.recall, "master", "Pub", "topic", "now"),
    Request(Code.GET_TIMER_CHECK_POINT, None, timer.checkpoint, "any", "Get", "cluster"),
    Request(Code.GET_TIMER_METRICS, None, timer.metrics, "any", "Get", "cluster"),
    Request(Code.SWITCH_TIMER_ENGINE, None, timer.switch_engine, "any", "Update", "cluster"),
    Request(Code.PULL_MESSAGE, PullMessage, pull.pull_message, "any", "Sub", "both", "now", port="main"),
    Request(Code.LITE_PULL_MESSAGE, PullMessage, pull.pull_message, "any", "Sub", "both", "now", port="main"),
    Request(Code.POP_MESSAGE, PopMessage, pop.pop_message, "master", "Sub", "both", "now"),
    Request(Code.PEEK_MESSAGE, PeekMessage, pop.peek_message, "master", "Sub", "both", "now"),
    Request(Code.NOTIFICATION, Notification, pop.notification, "master", "Sub", "both", "now"),
    Request(Code.POLLING_INFO, PollingInfo, pop.polling_info, "master", "Sub", "both"),
    Request(Code.ACK_MESSAGE, AckMessage, ack.ack_message, "master", "Sub", "both", "now"),
    Request(Code.BATCH_ACK_MESSAGE, None, ack.batch_ack, "master", "Sub", "both", "small"),
    Request(Code.CHANGE_MESSAGE_INVISIBLETIME, ChangeInvisibleTime, ack.change_invisible_time, "master", "Sub", "both", "now"),
    Request(Code.TRMQ_KEEP_LEASES, KeepLeases, keeping.keep_leases, "master", "Sub", "group", "small"),
    Request(Code.LITE_SUBSCRIPTION_CTL, None, lite.control, "master", "Sub", "both"),
    Request(Code.POP_LITE_MESSAGE, PopLiteMessage, lite.pop_lite, "master", "Sub", "both", "now"),
    Request(Code.GET_BROKER_LITE_INFO, None, lite_admin.broker_info, "any", "Get", "cluster", "table"),
    Request(Code.GET_PARENT_TOPIC_INFO, GetParentTopicInfo, lite_admin.parent_info, "any", "Get", "topic", "table"),
    Request(Code.GET_LITE_TOPIC_INFO, GetLiteTopicInfo, lite_admin.topic_info, "any", "Get", "topic"),
    Request(Code.GET_LITE_CLIENT_INFO, GetLiteClientInfo, lite_admin.client_info, "any", "Get", "both"),
    Request(Code.GET_LITE_GROUP_INFO, GetLiteGroupInfo, lite_admin.group_info, "any", "Get", "group"),
    Request(Code.TRIGGER_LITE_DISPATCH, TriggerLiteDispatch, lite_admin.dispatch, "master", "Update", "group"),
    Request(Code.QUERY_CONSUMER_OFFSET, QueryConsumerOffset, offset.query_consumer_offset, "any", "Sub", "both", "now"),
    Request(Code.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset, offset.update_consumer_offset, "any", "Sub", "both", "now"),
    Request(Code.GET_MAX_OFFSET, GetMaxOffset, offset.get_max_offset, "any", "Get", "topic", "now"),
    Request(Code.GET_MIN_OFFSET, GetMinOffset, offset.get_min_offset, "any", "Get", "topic", "now"),
    Request(Code.SEARCH_OFFSET_BY_TIMESTAMP, SearchOffset, offset.search_offset, "any", "Get", "topic"),
    Request(Code.GET_EARLIEST_MSG_STORETIME, GetEarliestMsgStoretime, offset.get_earliest_store_time, "any", "Get", "topic"),
    Request(Code.LOCK_BATCH_MQ, None, client.lock_queues, "master", "Sub", "both"),
    Request(Code.HEART_BEAT, None, client.heart_beat, "any", "Sub", "both"),
    Request(Code.UNREGISTER_CLIENT, UnregisterClient, client.unregister_client, "any", "Sub", "group"),
    Request(Code.CHECK_CLIENT_CONFIG, None, client.check_client_config, "any", "Sub", "both"),
    Request(Code.GET_CONSUMER_LIST_BY_GROUP, GetConsumerListByGroup, client.consumer_list, "any", "Sub", "group"),
    Request(Code.UNLOCK_BATCH_MQ, None, client.unlock_queues, "any", "Sub", "both"),
    Request(Code.QUERY_ASSIGNMENT, None, assignment.query_assignment, "any", "Sub", "both"),
    Request(Code.SET_MESSAGE_REQUEST_MODE, None, assignment.set_request_mode, "master", "Update", "both"),
    Request(Code.GET_ALL_MESSAGE_REQUEST_MODE, None, assignment.all_request_modes, "any", "Get", "cluster"),
    Request(Code.VIEW_MESSAGE_BY_ID, ViewMessage, query.view_message, "any", "Get", "topic", "lookup"),
    Request(Code.QUERY_MESSAGE, QueryMessage, query.query_message, "any", "Get", "topic", "lookup"),
    Request(Code.QUERY_CONSUME_QUEUE, QueryConsumeQueue, query.query_consume_queue, "any", "Get", "both"),
    Request(Code.UPDATE_AND_CREATE_TOPIC, CreateTopic, topic.update_topic, "master", "Create", "topic"),
    Request(Code.UPDATE_AND_CREATE_TOPIC_LIST, None, topic.update_topics, "master", "Create", "topic"),
    Request(Code.UPDATE_AND_CREATE_STATIC_TOPIC, CreateTopic, static_topic.update_static_topic, "master", "Create", "super"),
    Request(Code.DELETE_TOPIC_IN_BROKER, DeleteTopic, topic.delete_topic, "master", "Delete", "topic", "table"),
    Request(Code.DELETE_TOPIC_IN_BROKER_LIST, None, topic.delete_topic_list, "master", "Delete", "topic", "table"),
    Request(Code.TRMQ_END_SUBSCRIPTION, EndSubscription, subscription.end_subscription, "master", "Delete", "both"),
    Request(Code.TRMQ_PURGE_TOPIC, PurgeTopic, purge.purge_topic, "master", "Delete", "topic"),
    Request(Code.GET_ALL_TOPIC_CONFIG, GetAllTopicConfig, topic.all_topics, "any", "List", "topic", "table"),
    Request(Code.GET_TOPIC_CONFIG, GetTopicConfig, topic.topic_config, "any", "Get", "topic"),
    Request(Code.GET_TOPIC_STATS_INFO, GetTopicStatsInfo, topic.topic_stats, "any", "Get", "topic"),
    Request(Code.GET_SYSTEM_TOPIC_LIST_FROM_BROKER, None, topic.system_topics, "any", "List", "topic"),
    Request(Code.CLEAN_UNUSED_TOPIC, None, topic.clean_unused_topic, "any", "Update", "cluster"),
    Request(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, group.update_group, "master", "Create", "group"),
    Request(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, None, group.update_groups, "master", "Create", "group"),
    Request(Code.DELETE_SUBSCRIPTIONGROUP, DeleteSubscriptionGroup, group.delete_group, "master", "Delete", "group", "table"),
    Request(Code.DELETE_SUBSCRIPTION_GROUP_LIST, None, group.delete_group_list, "master", "Delete", "group", "table"),
    Request(Code.UPDATE_AND_GET_GROUP_FORBIDDEN, UpdateGroupForbidden, group.group_forbidden, "master", "Update", "both"),
    Request(Code.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, GetAllSubscriptionGroup, group.all_groups, "any", "List", "group", "table"),
    Request(Code.GET_SUBSCRIPTIONGROUP_CONFIG, GetSubscriptionGroupConfig, group.group_config, "any", "Get", "group"),
    Request(Code.INVOKE_BROKER_TO_RESET_OFFSET, ResetConsumerClientOffset, consumption.reset_offset, "master", "Update", "both"),
    Request(Code.CLONE_GROUP_OFFSET, CloneGroupOffset, consumption.clone_offsets, "master", "Update", "both", "table"),
    Request(Code.GET_CONSUME_STATS, GetConsumeStats, consumption.consume_stats, "any", "Get", "both", "table"),
    Request(Code.GET_BROKER_CONSUME_STATS, GetBrokerConsumeStats, consumption.broker_consume_stats, "any", "Get", "cluster", "table"),
    Request(Code.QUERY_TOPIC_CONSUME_BY_WHO, QueryTopicConsumeByWho, consumption.who_consumes, "any", "Get", "topic", "table"),
    Request(Code.QUERY_TOPICS_BY_CONSUMER, QueryTopicsByConsumer, consumption.topics_of_group, "any", "Get", "group", "table"),
    Request(Code.QUERY_SUBSCRIPTION_BY_CONSUMER, QuerySubscriptionByConsumer, consumption.subscription_of_group, "any", "Get", "both"),
    Request(Code.QUERY_CONSUME_TIME_SPAN, QueryConsumeTimeSpan, consumption.consume_time_span, "any", "Get", "both"),
    Request(Code.QUERY_CORRECTION_OFFSET, QueryCorrectionOffset, consumption.correction_offset, "any", "Get", "both", "table"),
    Request(Code.TRMQ_GET_GROUP_STATE, GetGroupState, consumption.group_state, "any", "Get", "both", "table"),
    Request(Code.TRMQ_GET_GROUP_STATES, GetGroupStates, consumption.group_states, "any", "Get", "cluster", "table"),
    Request(Code.TRMQ_GET_MESSAGE_FATE, GetMessageFate, fate.message_fate, "any", "Get", "topic", "table"),
    Request(Code.TRMQ_GET_TOPIC_NUMBERS, GetTopicNumbers, topic_numbers.topic_numbers, "any", "Get", "topic", "table"),
    Request(Code.TRMQ_GET_WAITING, GetWaiting, waiting.list_waiting, "any", "Get", "topic"),
    Request(Code.TRMQ_COUNT_WAITING, None, waiting.count_waiting, "any", "Get", "cluster"),
    Request(Code.GET_CONSUMER_CONNECTION_LIST, GetConsumerConnectionList, relay.consumer_connections, "any", "Get", "group"),
    Request(Code.GET_PRODUCER_CONNECTION_LIST, GetProducerConnectionList, relay.producer_connections, "any", "Get", "cluster"),
    Request(Code.GET_ALL_PRODUCER_INFO, None, relay.all_producers, "any", "Get", "cluster", "table"),
    Request(Code.TRMQ_GET_CLIENTS, GetClients, relay.list_clients, "any", "Get", "cluster", "table"),
    Request(Code.GET_CONSUMER_RUNNING_INFO, GetConsumerRunningInfo, relay.running_info, "any", "Get", "group"),
    Request(Code.CONSUME_MESSAGE_DIRECTLY, ConsumeMessageDirectly, relay.consume_directly, "any", "Update", "both"),
    Request(Code.INVOKE_BROKER_TO_GET_CONSUMER_STATUS, GetConsumerStatus, relay.consumer_status, "any", "Get", "both"),
    Request(Code.AUTH_CREATE_USER, OneUser, access.create_user, "master", "Update", "cluster"),
    Request(Code.AUTH_UPDATE_USER, OneUser, access.update_user, "master", "Update", "cluster"),
    Request(Code.AUTH_DELETE_USER, OneUser, access.delete_user, "master", "Update", "cluster"),
    Request(Code.AUTH_CREATE_ACL, OneAcl, access.update_acl, "master", "Update", "cluster"),
    Request(Code.AUTH_UPDATE_ACL, OneAcl, access.update_acl, "master", "Update", "cluster"),
    Request(Code.AUTH_DELETE_ACL, DeleteAcl, access.delete_acl, "master", "Update", "cluster"),
    Request(Code.AUTH_GET_USER, OneUser, access.get_user, "any", "Get", "cluster"),
    Request(Code.AUTH_LIST_USER, ListUsers, access.list_users, "any", "Get", "cluster"),
    Request(Code.AUTH_GET_ACL, OneAcl, access.get_acl, "any", "Get", "cluster"),
    Request(Code.AUTH_LIST_ACL, ListAcls, access.list_acls, "any", "Get", "cluster"),
    Request(Code.TRMQ_COPY_USER, OneUser, access.copy_user, "master", "Update", "super"),
    Request(Code.TRMQ_GET_VISIBLE_NAMES, None, access.visible_names, "any", "Get", "both"),
    Request(Code.TRMQ_GET_USERS, None, replica.own_table, "any", "Get", "super"),
    Request(Code.TRMQ_GET_TABLE, None, replica.own_table, "any", "Get", "super"),
    Request(Code.GET_BROKER_CONFIG, None, admin.get_config, "any", "Get", "cluster"),
    Request(Code.UPDATE_BROKER_CONFIG, None, admin.update_config, "any", "Update", "cluster"),
    Request(Code.GET_ALL_CONSUMER_OFFSET, GetSubscribers, admin.all_consumer_offsets, "any", "Get", "cluster", "table"),
    Request(Code.GET_ALL_DELAY_OFFSET, None, admin.all_delay_offsets, "any", "Get", "cluster"),
    Request(Code.VIEW_BROKER_STATS_DATA, ViewBrokerStatsData, admin.stats_data, "any", "Get", "cluster"),
    Request(Code.CLEAN_EXPIRED_CONSUMEQUEUE, None, admin.clean_consume_queues, "any", "Update", "cluster"),
    Request(Code.DELETE_EXPIRED_COMMITLOG, None, admin.delete_expired_log, "any", "Update", "cluster"),
    Request(Code.GET_BROKER_RUNTIME_INFO, SlaveRoom, runtime_info.runtime_info, "any", "Get", "cluster"),
    Request(Code.TRMQ_JOIN, Join, replica.join, "any", "Update", "super"),
    Request(Code.TRMQ_READ_LOG, ReadLog, log_copy.read_log, "any", "Get", "super"),
    Request(Code.TRMQ_CHARGE_RATE, ChargeRate, replica.charge_rate, "any", "Get", "super", "now"),
    Request(Code.TRMQ_GIVE_UP, GiveUp, log_copy.give_up, "any", "Update", "super"),
    Request(Code.TRMQ_CHANGE_ROLE, ChangeRole, replica.change_role, "any", "Update", "cluster"),
    Request(Code.TRMQ_CHANGE_VOTERS, ChangeVoters, failover.change_voters, "master", "Update", "cluster"),
    Request(Code.TRMQ_GET_SITE_STATE, None, failover.site_state, "any", "Get", "cluster"),
    Request(Code.TRMQ_SWITCH_VOTERS, SwitchVoters, failover.switch_voters, "master", "Update", "cluster"),
    Request(Code.TRMQ_FORCE_VOTERS, SwitchVoters, failover.switch_voters, "any", "Update", "cluster"),
    Request(Code.TRMQ_LIST_TAILS, None, tails.list_tails, "any", "Get", "cluster"),
    Request(Code.TRMQ_READ_TAIL, ReadTail, tails.read_tail, "any", "Get", "super"),
    Request(Code.TRMQ_SETTLE_TAIL, SettleTail, tails.settle_tail, "any", "Update", "super"),
    Request(Code.TRMQ_RESEND_RECORDS, ResendRecords, resend.resend_records, "master", "Pub", "super", "now"),
    Request(Code.TRMQ_TRANSFER_MASTER, TransferMaster, failover.transfer, "master", "Update", "cluster"),
    Request(Code.NOTIFY_BROKER_ROLE_CHANGED, None, failover.role_changed, "any", "Update", "anyone", "now"),
    Request(Code.GET_BROKER_EPOCH_CACHE, None, failover.epochs, "any", "Get", "cluster"),
    Request(Code.RESET_MASTER_FLUSH_OFFSET, None, replica.reset_flush_offset, "any", "Update", "cluster"),
    Request(Code.GET_BROKER_HA_STATUS, None, replica.ha_status, "any", "Get", "cluster"),
)
REQUESTS = {int(request.code): request for request in TABLE}


def is_change(request: Request) -> bool:
    """Whether an operator changes something with it. Slaves and controllers send the other requests with these actions."""
    if request.code == Code.TRMQ_RESEND_RECORDS:  # it is committed like a send, but passes the limits of one
        return True
    return request.action in ("Create", "Update", "Delete") and request.resource != "anyone" and request.code != Code.TRMQ_JOIN


def handlers(refusal: Callable[[Request], Handler] | None = None) -> dict[int, Handler]:
    """The handler of each code. A broker that is not the working master passes the `refusal` for requests that need one."""
    table = {}
    for code, request in REQUESTS.items():
        handler = refusal(request) if refusal is not None and request.role == "master" else request.handler
        if is_change(request) or code == Code.RESUME_CHECK_HALF_MESSAGE:  # that needs only Pub, but only operators send it
            handler = with_audit(handler, request.header)
        if request.pace != "now":
            handler = in_steps(handler, copies_table=request.pace == "table")
        if request.pace == "small":
            handler = _begun_if_small(handler)
        elif request.pace == "lookup":
            handler = _begun_unless_late(handler)
        table[code] = handler
    return table


def _has_large_tables(broker: BrokerProcess) -> bool:
    offsets = broker.offsets
    tables = broker.topics.table, broker.groups.table, broker.clients.producers, offsets.table, offsets.began, offsets.pulled.table
    return any(len(table) > SMALL_TABLE_MAX for table in tables)


def check_body_size(command: Command, size_max: int) -> None:
    if len(command.body) > size_max:
        remark = f"the body has {len(command.body)} bytes, requests of type {command.code} may have {size_max} (requestBodyBytesMax)"
        raise RemoteProtocolError(remark, ResponseCode.INVALID_PARAMETER)


def in_steps(handler: Handler, *, copies_table: bool) -> Handler:
    """Wrap a handler so that other connections get a turn after it. Refuses a body above requestBodyBytesMax."""

    def steps(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
        broker = round_.broker
        check_body_size(command, broker.config.request_body_bytes_max)
        if copies_table and _has_large_tables(broker):
            yield
        answer = handler(round_, conn, command)
        while isinstance(answer, Generator):
            answer = yield from answer
        if isinstance(answer, Job):
            command.body = b""  # the body is decoded, and the job may wait long
        return answer

    return steps


def _begun_if_small(in_steps: Handler) -> Handler:
    """Wrap a handler that works in steps, so that a small request needs no turn if it has only one step."""

    def begin(round_: Round, conn: Connection, command: Command) -> Answer:
        steps = in_steps(round_, conn, command)
        if len(command.body) > SMALL_BODY_BYTES or not isinstance(steps, Generator):
            return steps
        try:
            return _later_steps(next(steps), steps)
        except StopIteration as end:
            answer: Answer = end.value
            return answer

    return begin


def _begun_unless_late(in_steps: Handler) -> Handler:
    """Like `_begun_if_small`, but only while the round of the event loop has time left. The reader checks that for few requests."""
    begun = _begun_if_small(in_steps)

    def begin(round_: Round, conn: Connection, command: Command) -> Answer:
        handler = in_steps if loop_delay().so_far() > ROUND_S else begun
        return handler(round_, conn, command)

    return begin


def _later_steps(first_wait: Callable[[], Awaitable[object]] | None, steps: HandlerSteps) -> HandlerSteps:
    yield first_wait
    return (yield from steps)
