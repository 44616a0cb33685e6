"""The table of requests. A new request needs a handler and one line here. The broker answers other codes as `declined.py` says.

    codes       names in `RequestCode`, with commas between them
    headers     the header class that the handler decodes, by its name in the handler's module; one for each code; `-` for none
    handler     module in `handlers/`, and function
    role        `master`: a slave refuses it, and so does a master that was replaced or is leaving (`refusals`); else `any`
    port        `main`: not on the VIP port, where no send may queue behind a slow pull; else `both`
    permission  action and resource, in the words of Apache's ACL 2.0; `both` is topic and group. See `access/rules.py`.
    pace        `now`: the handler is cheap for every input, and runs at once
                `steps`: the body's size is limited, and other connections get their turn after it
                `table`: also waits for its turn first if tables are large, since it copies a table's keys

Only a master grants locks: a consumer with an old route would share a queue with one that asked the master (P-LCK-3; Apache's slaves grant
them). Apache checks no permission for requests without a header; this table names one for every request.

Source: `BrokerController#registerProcessor`, `DefaultAuthorizationContextBuilder`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from importlib import import_module
from types import ModuleType
from typing import NamedTuple

from trmq.errors import RemoteProtocolError
from trmq.remoting import Connection, Job, Steps
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers import Header

from .state import BrokerState, Handler

TABLE = """\
codes                                    headers                     handler                           role   port permission     pace
SEND_MESSAGE                             SendMessage                 send.send_message                 master both Pub:topic      now
SEND_MESSAGE_V2                          SendMessageV2               send.send_message_v2              master both Pub:topic      now
SEND_BATCH_MESSAGE                       SendMessageV2               send.send_message_v2              master both Pub:topic      now
CONSUMER_SEND_MSG_BACK                   ConsumerSendMsgBack         sendback.send_back                master both Sub:group      now
SEND_REPLY_MESSAGE,SEND_REPLY_MESSAGE_V2 SendMessage,SendMessageV2   reply.send_reply                  master both Pub:topic      now
END_TRANSACTION                          EndTransaction              transaction.end_transaction       master both Pub:topic      now
RESUME_CHECK_HALF_MESSAGE                ResumeCheckHalfMessage      transaction.resume_check          master both Pub:topic      now

RECALL_MESSAGE                           RecallMessage               timer.recall                      master both Pub:topic      now
GET_TIMER_CHECK_POINT                    -                           timer.checkpoint                  any    both Get:cluster    steps
GET_TIMER_METRICS                        -                           timer.metrics                     any    both Get:cluster    steps
SWITCH_TIMER_ENGINE                      -                           timer.switch_engine               any    both Update:cluster steps

PULL_MESSAGE                             PullMessage                 pull.pull_message                 any    main Sub:both       now
LITE_PULL_MESSAGE                        PullMessage                 pull.pull_message                 any    main Sub:both       now

POP_MESSAGE                              PopMessage                  pop.pop_message                   master both Sub:both       now
PEEK_MESSAGE                             PeekMessage                 pop.peek_message                  master both Sub:both       now
NOTIFICATION                             Notification                pop.notification                  master both Sub:both       now
POLLING_INFO                             PollingInfo                 pop.polling_info                  master both Sub:both       steps
ACK_MESSAGE                              AckMessage                  ack.ack_message                   master both Sub:both       now
BATCH_ACK_MESSAGE                        -                           ack.batch_ack                     master both Sub:both       steps
CHANGE_MESSAGE_INVISIBLETIME             ChangeInvisibleTime         ack.change_invisible_time         master both Sub:both       now

LITE_SUBSCRIPTION_CTL                    -                           lite.control                      master both Sub:both       steps
POP_LITE_MESSAGE                         PopLiteMessage              lite.pop_lite                     master both Sub:both       now
GET_BROKER_LITE_INFO                     -                           lite_admin.broker_info            any    both Get:cluster    table
GET_PARENT_TOPIC_INFO                    GetParentTopicInfo          lite_admin.parent_info            any    both Get:topic      table
GET_LITE_TOPIC_INFO                      GetLiteTopicInfo            lite_admin.topic_info             any    both Get:topic      steps
GET_LITE_CLIENT_INFO                     GetLiteClientInfo           lite_admin.client_info            any    both Get:both       steps
GET_LITE_GROUP_INFO                      GetLiteGroupInfo            lite_admin.group_info             any    both Get:group      steps
TRIGGER_LITE_DISPATCH                    TriggerLiteDispatch         lite_admin.dispatch               master both Update:group   steps

QUERY_CONSUMER_OFFSET                    QueryConsumerOffset         offset.query_consumer_offset      any    both Sub:both       now
UPDATE_CONSUMER_OFFSET                   UpdateConsumerOffset        offset.update_consumer_offset     any    both Sub:both       now
GET_MAX_OFFSET                           GetMaxOffset                offset.get_max_offset             any    both Get:topic      now
GET_MIN_OFFSET                           GetMinOffset                offset.get_min_offset             any    both Get:topic      now
SEARCH_OFFSET_BY_TIMESTAMP               SearchOffset                offset.search_offset              any    both Get:topic      steps
GET_EARLIEST_MSG_STORETIME               GetEarliestMsgStoretime     offset.get_earliest_store_time    any    both Get:topic      steps

LOCK_BATCH_MQ                            -                           client.lock_queues                master both Sub:both       steps
HEART_BEAT                               -                           client.heart_beat                 any    both Sub:both       steps
UNREGISTER_CLIENT                        UnregisterClient            client.unregister_client          any    both Sub:group      steps
CHECK_CLIENT_CONFIG                      -                           client.check_client_config        any    both Sub:both       steps
GET_CONSUMER_LIST_BY_GROUP               GetConsumerListByGroup      client.consumer_list              any    both Sub:group      steps
UNLOCK_BATCH_MQ                          -                           client.unlock_queues              any    both Sub:both       steps
QUERY_ASSIGNMENT                         -                           assignment.query_assignment       any    both Sub:both       steps
SET_MESSAGE_REQUEST_MODE                 -                           assignment.set_request_mode       master both Update:both    steps
GET_ALL_MESSAGE_REQUEST_MODE             -                           assignment.all_request_modes      any    both Get:cluster    steps

VIEW_MESSAGE_BY_ID                       ViewMessage                 query.view_message                any    both Get:topic      steps
QUERY_MESSAGE                            QueryMessage                query.query_message               any    both Get:topic      steps
QUERY_CONSUME_QUEUE                      QueryConsumeQueue           query.query_consume_queue         any    both Get:both       steps

UPDATE_AND_CREATE_TOPIC                  CreateTopic                 topic.update_topic                master both Create:topic   steps
UPDATE_AND_CREATE_TOPIC_LIST             -                           topic.update_topics               master both Create:topic   steps
UPDATE_AND_CREATE_STATIC_TOPIC           CreateTopic                 static_topic.update_static_topic  master both Create:super   steps
DELETE_TOPIC_IN_BROKER                   DeleteTopic                 topic.delete_topic                master both Delete:topic   table
GET_ALL_TOPIC_CONFIG                     GetAllTopicConfig           topic.all_topics                  any    both List:topic     table
GET_TOPIC_CONFIG                         GetTopicConfig              topic.topic_config                any    both Get:topic      steps
GET_TOPIC_STATS_INFO                     GetTopicStatsInfo           topic.topic_stats                 any    both Get:topic      steps
GET_SYSTEM_TOPIC_LIST_FROM_BROKER        -                           topic.system_topics               any    both List:topic     steps
CLEAN_UNUSED_TOPIC                       -                           topic.clean_unused_topic          any    both Update:cluster steps

UPDATE_AND_CREATE_SUBSCRIPTIONGROUP      -                           group.update_group                master both Create:group   steps
UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST -                           group.update_groups               master both Create:group   steps
DELETE_SUBSCRIPTIONGROUP                 DeleteSubscriptionGroup     group.delete_group                master both Delete:group   table
UPDATE_AND_GET_GROUP_FORBIDDEN           UpdateGroupForbidden        group.group_forbidden             master both Update:both    steps
GET_ALL_SUBSCRIPTIONGROUP_CONFIG         GetAllSubscriptionGroup     group.all_groups                  any    both List:group     table
GET_SUBSCRIPTIONGROUP_CONFIG             GetSubscriptionGroupConfig  group.group_config                any    both Get:group      steps

INVOKE_BROKER_TO_RESET_OFFSET            ResetConsumerClientOffset   consumption.reset_offset          master both Update:both    steps
CLONE_GROUP_OFFSET                       CloneGroupOffset            consumption.clone_offsets         master both Update:both    table
GET_CONSUME_STATS                        GetConsumeStats             consumption.consume_stats         any    both Get:both       table
GET_BROKER_CONSUME_STATS                 GetBrokerConsumeStats       consumption.broker_consume_stats  any    both Get:cluster    table
QUERY_TOPIC_CONSUME_BY_WHO               QueryTopicConsumeByWho      consumption.who_consumes          any    both Get:topic      table
QUERY_TOPICS_BY_CONSUMER                 QueryTopicsByConsumer       consumption.topics_of_group       any    both Get:group      table
QUERY_SUBSCRIPTION_BY_CONSUMER           QuerySubscriptionByConsumer consumption.subscription_of_group any    both Get:both       steps
QUERY_CONSUME_TIME_SPAN                  QueryConsumeTimeSpan        consumption.consume_time_span     any    both Get:both       steps
QUERY_CORRECTION_OFFSET                  QueryCorrectionOffset       consumption.correction_offset     any    both Get:both       table

GET_CONSUMER_CONNECTION_LIST             GetConsumerConnectionList   relay.consumer_connections        any    both Get:group      steps
GET_PRODUCER_CONNECTION_LIST             GetProducerConnectionList   relay.producer_connections        any    both Get:cluster    steps
GET_ALL_PRODUCER_INFO                    -                           relay.all_producers               any    both Get:cluster    table
GET_CONSUMER_RUNNING_INFO                GetConsumerRunningInfo      relay.running_info                any    both Get:group      steps
CONSUME_MESSAGE_DIRECTLY                 ConsumeMessageDirectly      relay.consume_directly            any    both Update:both    steps
INVOKE_BROKER_TO_GET_CONSUMER_STATUS     GetConsumerStatus           relay.consumer_status             any    both Get:both       steps

AUTH_CREATE_USER                         OneUser                     access.create_user                master both Update:cluster steps
AUTH_UPDATE_USER                         OneUser                     access.update_user                master both Update:cluster steps
AUTH_DELETE_USER                         OneUser                     access.delete_user                master both Update:cluster steps
AUTH_CREATE_ACL,AUTH_UPDATE_ACL          OneAcl,OneAcl               access.update_acl                 master both Update:cluster steps
AUTH_DELETE_ACL                          DeleteAcl                   access.delete_acl                 master both Update:cluster steps
AUTH_GET_USER                            OneUser                     access.get_user                   any    both Get:cluster    steps
AUTH_LIST_USER                           ListUsers                   access.list_users                 any    both Get:cluster    steps
AUTH_GET_ACL                             OneAcl                      access.get_acl                    any    both Get:cluster    steps
AUTH_LIST_ACL                            ListAcls                    access.list_acls                  any    both Get:cluster    steps
TRMQ_GET_USERS                           -                           access.sealed_users               any    both Get:super      steps

GET_BROKER_CONFIG                        -                           admin.get_config                  any    both Get:cluster    steps
UPDATE_BROKER_CONFIG                     -                           admin.update_config               any    both Update:cluster steps
GET_ALL_CONSUMER_OFFSET                  -                           admin.all_consumer_offsets        any    both Get:cluster    table
GET_ALL_DELAY_OFFSET                     -                           admin.all_delay_offsets           any    both Get:cluster    steps
VIEW_BROKER_STATS_DATA                   ViewBrokerStatsData         admin.stats_data                  any    both Get:cluster    steps
CLEAN_EXPIRED_CONSUMEQUEUE               -                           admin.clean_consume_queues        any    both Update:cluster steps
DELETE_EXPIRED_COMMITLOG                 -                           admin.delete_expired_log          any    both Update:cluster steps
GET_BROKER_RUNTIME_INFO                  -                           runtime_info.runtime_info         any    both Get:cluster    steps
TRMQ_JOIN                                Join                        replica.join                      any    both Update:super   steps
TRMQ_CHANGE_ROLE                         ChangeRole                  replica.change_role               any    both Update:cluster steps
TRMQ_CHANGE_VOTERS                       ChangeVoters                voters.change                     master both Update:cluster steps
TRMQ_TRANSFER_MASTER                     TransferMaster              failover.transfer                 master both Update:cluster steps
NOTIFY_BROKER_ROLE_CHANGED               -                           failover.role_changed             any    both Update:anyone  now
GET_BROKER_EPOCH_CACHE                   -                           failover.epochs                   any    both Get:cluster    steps
RESET_MASTER_FLUSH_OFFSET                -                           replica.reset_flush_offset        any    both Update:cluster steps
GET_BROKER_HA_STATUS                     -                           replica.ha_status                 any    both Get:cluster    steps
"""
SMALL_TABLE_MAX = 1_000


class Request(NamedTuple):
    """One code of `TABLE`."""

    code: RequestCode
    header: type[Header] | None
    module: ModuleType
    function: str
    role: str
    port: str
    action: str
    resource: str
    pace: str

    @property
    def handler(self) -> Handler:
        found: Handler = getattr(self.module, self.function)
        return found


def parse(table: str) -> Iterator[Request]:
    """Read the lines below the heading, and import their handlers."""
    for line in filter(None, table.splitlines()[1:]):
        codes, headers, handler, role, port, permission, pace = line.split()
        (name, function), (action, resource) = handler.split("."), permission.split(":")
        module = import_module(f"trmq.broker.handlers.{name}")
        for code, header in zip(codes.split(","), headers.split(","), strict=True):
            decoded = None if header == "-" else getattr(module, header)
            yield Request(RequestCode[code], decoded, module, function, role, port, action, resource, pace)


REQUESTS = {int(request.code): request for request in parse(TABLE)}


def handlers(refusal: Callable[[Request], Handler] | None = None) -> dict[int, Handler]:
    """The handler of each code. A broker that is not the working master passes the `refusal` for requests that need one."""
    table = {}
    for code, request in REQUESTS.items():
        handler = refusal(request) if refusal is not None and request.role == "master" else request.handler
        table[code] = handler if request.pace == "now" else in_steps(handler, copies_table=request.pace == "table")
    return table


def _has_large_tables(broker: BrokerState) -> bool:
    offsets = broker.offsets
    tables = broker.topics.table, broker.groups.table, broker.clients.producers, offsets.table, offsets.began, offsets.pulled
    return any(len(table) > SMALL_TABLE_MAX for table in tables)


def in_steps(handler: Handler, *, copies_table: bool) -> Handler:
    """Wrap a handler so that other connections get a turn after it. Refuses a body above requestBodyBytesMax."""

    def steps(broker: BrokerState, conn: Connection, command: Command) -> Steps:
        size_max = broker.config.request_body_bytes_max
        if len(command.body) > size_max:
            remark = f"the body has {len(command.body)} bytes, requests of type {command.code} may have {size_max} (requestBodyBytesMax)"
            raise RemoteProtocolError(remark, ResponseCode.INVALID_PARAMETER)
        if copies_table and _has_large_tables(broker):
            yield
        answer = handler(broker, conn, command)
        while isinstance(answer, Generator):
            answer = yield from answer
        if isinstance(answer, Job):
            command.body = b""  # the body is decoded, and the job may wait long
        return answer

    return steps
