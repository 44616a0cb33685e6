"""Scripts for a broker's client port: each request of its table, and the conversations that need an earlier answer."""

from __future__ import annotations

import random
from typing import Any

from msgspec.structs import replace

from fuzz.seeds.examples import both_sizes, example, request
from fuzz.steps import Batch, Close, Connect, Json, Raw, Request, Script, Wait
from trmq import message
from trmq.broker.serving.server.requests import REQUESTS
from trmq.broker.tables import updates
from trmq.common.record import encode_record
from trmq.wire import repeat
from trmq.wire.bodies import access, client, group, mapping, route
from trmq.wire.codes import FLAG_ONEWAY, FLAG_RESPONSE
from trmq.wire.codes import RequestCode as Code
from trmq.wire.keeping import KeptBody
from trmq.wire.lite import LiteSubscriptions
from trmq.wire.pop import ORDERLY, BatchAckBody
from trmq.wire.signature import STAMP
from trmq_lab import bad_input

BODIES: dict[int, Any] = {
    Code.HEART_BEAT: client.HeartbeatData,
    Code.CHECK_CLIENT_CONFIG: client.CheckClientRequestBody,
    Code.LOCK_BATCH_MQ: client.LockBatchRequestBody,
    Code.UNLOCK_BATCH_MQ: client.UnlockBatchRequestBody,
    Code.QUERY_ASSIGNMENT: client.QueryAssignmentRequestBody,
    Code.SET_MESSAGE_REQUEST_MODE: client.SetMessageRequestModeRequestBody,
    Code.BATCH_ACK_MESSAGE: BatchAckBody,
    Code.TRMQ_KEEP_LEASES: KeptBody,
    Code.LITE_SUBSCRIPTION_CTL: LiteSubscriptions,
    Code.UPDATE_AND_CREATE_TOPIC_LIST: route.CreateTopicListBody,
    Code.UPDATE_AND_CREATE_STATIC_TOPIC: mapping.QueueMapping,
    Code.DELETE_TOPIC_IN_BROKER_LIST: route.DeleteTopicList,
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP: group.SubscriptionGroupConfig,
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST: group.SubscriptionGroupList,
    Code.DELETE_SUBSCRIPTION_GROUP_LIST: group.DeleteGroupList,
    Code.AUTH_CREATE_USER: access.UserInfo,
    Code.AUTH_UPDATE_USER: access.UserInfo,
    Code.AUTH_CREATE_ACL: access.AclInfo,
    Code.AUTH_UPDATE_ACL: access.AclInfo,
    Code.UPDATE_BROKER_CONFIG: b"fileReservedTime=72\nbrokerPermission=6\n",
    **dict.fromkeys((Code.SEND_MESSAGE, Code.SEND_MESSAGE_V2, Code.SEND_REPLY_MESSAGE, Code.SEND_REPLY_MESSAGE_V2), b"body"),
}
HANDLE = "0 ${popTime} ${invisibleTime} ${reviveQid} 0 a 0 ${poppedOffset}"
SQL = "a BETWEEN 1 AND 2.5 AND (TAGS IN ('a', 'b') OR NOT b IS NULL) AND c CONTAINS 'x'"


def ask(code: Code, body: Any = None, **fields: Any) -> Request:
    return request(code, REQUESTS[code].header, BODIES.get(code, b"") if body is None else body, **fields)


def send(topic: str = "T", body: Any = b"body", *, sys_flag: int = 0, **properties: str) -> Request:
    text = message.encode_properties({message.UNIQ_KEY: "${now}", message.KEYS: "k", message.TAGS: "a", "a": "2"} | properties).decode()
    return ask(Code.SEND_MESSAGE_V2, body, b=topic, f=sys_flag, i=text, j=0, l=16, m=isinstance(body, Batch))


def heartbeat(**subscription: str) -> Request:
    body = example(client.HeartbeatData)
    body["producerDataSet"][0]["groupName"] = "p"
    body["consumerDataSet"][0]["subscriptionDataSet"][0] |= subscription
    return ask(Code.HEART_BEAT, Json(body))


def each_request() -> list[Script]:
    """Each request of the table, and each other code without fields."""
    known = [[one] for code, entry in REQUESTS.items() for one in both_sizes(code, entry.header, BODIES.get(code, b""))]
    others = [Request(int(code)) for code in Code if code not in REQUESTS]
    return known + [others[at : at + 8] for at in range(0, len(others), 8)]


def sending() -> list[Script]:
    batch = Batch([(0, b"one", b"KEYS\1k\2"), (0, b"two", b"UNIQ_KEY\1U\2")])
    half = send(sys_flag=message.TRANSACTION_PREPARED, **{message.TRAN_MSG: "true", message.PRODUCER_GROUP: "p"})
    place = {"tranStateTableOffset": "${queueOffset}", "commitLogOffset": "${phyOffset}", "msgId": "${transactionId}", "topic": "T"}
    checked = {"tranStateTableOffset": "${tranStateTableOffset}", "commitLogOffset": "${commitLogOffset}", "fromTransactionCheck": True}
    reply = {"CORRELATION_ID": "1", "REPLY_TO_CLIENT": "c", "MSG_TYPE": "reply", "TTL": "3000"}
    return [
        [send(), replace(send(), binary=True), replace(send(), flag=FLAG_ONEWAY), replace(send(), language="GO", version=317)],
        [replace(send(), pause=False), replace(send("new"), pause=False), send("K"), send("P", **{message.PRIORITY: "1"})],
        [send("T", batch), replace(send("B", batch), code=int(Code.SEND_BATCH_MESSAGE)), ask(Code.PULL_MESSAGE, topic="B", sysFlag=4)],
        [send(), replace(send(), flag=repeat.FLAG_MARKED, remark=repeat.repeat_mark("${msgId}", ["0a07000500009c41"]))],
        [send(), replace(send(), flag=repeat.FLAG_MARKED, remark=repeat.UNIQUE_MARK), replace(send(), remark=repeat.FORWARDED_MARK)],
        [send(DELAY="1"), send(TIMER_DELIVER_MS="${soon}"), Wait(2000), ask(Code.TRMQ_GET_WAITING)],
        [send(TIMER_DELAY_MS="5000"), ask(Code.RECALL_MESSAGE, recallHandle="${recallHandle}")],
        [half, ask(Code.END_TRANSACTION, commitOrRollback=message.TRANSACTION_COMMIT, **place)],
        [heartbeat(), half, Wait(2000), ask(Code.END_TRANSACTION, commitOrRollback=message.TRANSACTION_ROLLBACK, **place | checked)],
        [heartbeat(), replace(send(**reply), code=int(Code.SEND_REPLY_MESSAGE_V2)), Request(0, flag=FLAG_RESPONSE)],
        [send(f"{message.RETRY_PREFIX}g", RETRY_TOPIC="T", RECONSUME_TIME="1", MAX_RECONSUME_TIMES="2")],
    ]


def to_system_topics() -> list[Script]:
    """A broker reads these topics outside any request, so it must refuse or check what a client sends there."""
    topics = message.TIMER_TOPIC, message.SCHEDULE_TOPIC, message.HALF_TOPIC, f"{message.REVIVE_TOPIC_PREFIX}C", message.TRACE_TOPIC, "T"
    own = {message.REAL_TOPIC: "T", message.REAL_QID: "0", message.TIMER_OUT_MS: "1700000009000", message.DELAY: "1"}
    own |= {message.UNIQ_KEY: "U", message.PRODUCER_GROUP: "p"}
    properties = message.encode_properties(own)
    records = [encode_record(topic.encode(), 0, 0, 0, b"lost", properties, 0, 0, 1, bytes(8), 2, bytes(8)) for topic in topics]
    return [
        [*(send(topic, **own) for topic in topics), Wait(2000)],
        [*(ask(Code.TRMQ_RESEND_RECORDS, record, queueCounts="1") for record in records), Wait(2000)],
    ]


def consuming() -> list[Script]:
    pull = ask(Code.PULL_MESSAGE, sysFlag=4, subscription="a || b", expressionType="TAG")
    held = ask(Code.PULL_MESSAGE, sysFlag=7, subscription="*", queueOffset="${maxOffset}", suspendTimeoutMillis=1000)
    pop = ask(Code.POP_MESSAGE, queueId=-1, exp="*", expType="TAG", attemptId="1")
    popped = {"extraInfo": HANDLE, "offset": "${poppedOffset}"}
    acks = {"c": "g", "t": "T", "b": b"\1", "so": "${poppedOffset}", "q": 0, "rq": "${reviveQid}", "pt": "${popTime}", "it": 2000}
    lent = {"topic": "T", "queueId": 0, "popMs": "${popTime}", "offsets": ["${poppedOffset}"]}
    lite = {"topic": "L", "consumerGroup": "l"}
    wish = {"action": "COMPLETE_ADD", "clientId": "c", "group": "l", "topic": "L", "liteTopicSet": ["x"]}
    return [
        [heartbeat(), pull, replace(pull, binary=True), held, send(), ask(Code.UPDATE_CONSUMER_OFFSET), ask(Code.UNREGISTER_CLIENT)],
        [heartbeat(expressionType="SQL92", subString=SQL), send(), ask(Code.PULL_MESSAGE, expressionType="SQL92")],
        [send(), ask(Code.PULL_MESSAGE, sysFlag=4, subscription=SQL, expressionType="SQL92", queueOffset="${queueOffset}")],
        [heartbeat(), send(), ask(Code.CONSUMER_SEND_MSG_BACK, offset="${phyOffset}", maxReconsumeTimes=0)],
        [send(), pop, ask(Code.ACK_MESSAGE, **popped)],
        [send(), pop, ask(Code.CHANGE_MESSAGE_INVISIBLETIME, **popped), ask(Code.BATCH_ACK_MESSAGE, Json({"acks": [acks]}))],
        [send(), ask(Code.POP_MESSAGE, order=True, attemptId="2"), ask(Code.ACK_MESSAGE, **popped)],
        [send(), ask(Code.POP_MESSAGE, trmqHolder=7), ask(Code.TRMQ_KEEP_LEASES, Json({"arrived": [lent]}), holder=7)],
        [ask(Code.POP_MESSAGE, pollTime=1000, exp=SQL, expType="SQL92"), ask(Code.NOTIFICATION, pollTime=1000), send()],
        [
            ask(Code.LITE_SUBSCRIPTION_CTL, Json({"subscriptionSet": [wish | {"offsetOption": {"type": "TAIL_N", "value": 1}}]})),
            send("L", **{message.LITE_TOPIC: "x"}),
            ask(Code.POP_LITE_MESSAGE, **lite),
            ask(Code.ACK_MESSAGE, extraInfo=f"0 ${{popTime}} 2000 {ORDERLY} 0 a 0 0", liteTopic="x", **lite),
            ask(Code.GET_LITE_TOPIC_INFO, liteTopic="x"),
            ask(Code.GET_LITE_CLIENT_INFO, group="l"),
            ask(Code.GET_LITE_GROUP_INFO, group="l", topK=3),
        ],
    ]


def operating() -> list[Script]:
    status = Json({"consumerTable": {"c": {}}, "messageQueueTable": {}})
    policy = {"type": "EXPONENTIAL", "exponentialRetryPolicy": {"initial": 500, "multiplier": 2, "max": 9000}}
    settings = {"groupName": "g", "groupRetryPolicy": policy, "attributes": {"+trmq.consume.rate": "5"}}
    static = example(mapping.QueueMapping) | {"topic": "S", "scope": mapping.GLOBAL_SCOPE}
    found = {"offset": "${phyOffset}", "msgId": "${msgId}"}
    members = Code.GET_CONSUMER_LIST_BY_GROUP, Code.GET_CONSUMER_CONNECTION_LIST, Code.GET_PRODUCER_CONNECTION_LIST
    return [
        [heartbeat(), *map(ask, members), ask(Code.GET_PARENT_TOPIC_INFO, topic="L"), ask(Code.TRIGGER_LITE_DISPATCH, group="l")],
        [ask(Code.TRMQ_GET_TABLE, path=updates.PATH)],
        [send(), ask(Code.VIEW_MESSAGE_BY_ID, **found), ask(Code.QUERY_MESSAGE), ask(Code.TRMQ_GET_MESSAGE_FATE, **found)],
        [heartbeat(), ask(Code.INVOKE_BROKER_TO_GET_CONSUMER_STATUS), Request(0, body=status, flag=FLAG_RESPONSE)],
        [heartbeat(), ask(Code.GET_CONSUMER_RUNNING_INFO), Request(0, body=b"{}", flag=FLAG_RESPONSE)],
        [heartbeat(), send(), ask(Code.CONSUME_MESSAGE_DIRECTLY, clientId="c", **found), Request(0, body=b"{}", flag=FLAG_RESPONSE)],
        [heartbeat(), ask(Code.INVOKE_BROKER_TO_RESET_OFFSET), ask(Code.GET_CONSUME_STATS), ask(Code.TRMQ_GET_GROUP_STATE)],
        [ask(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, Json(settings)), send(), ask(Code.POP_MESSAGE)],
        [ask(Code.UPDATE_AND_CREATE_TOPIC, topic="new", attributes="+reserve.time=1,+trmq.send.rate=5,-message.type"), send("new")],
        [
            ask(Code.UPDATE_AND_CREATE_STATIC_TOPIC, Json(static), topic="S"),
            send("S"),
            ask(Code.PULL_MESSAGE, topic="S", sysFlag=4, subscription="*"),
            ask(Code.GET_MAX_OFFSET, topic="S"),
        ],
    ]


def connections(*ports: str) -> list[Script]:
    """Other ways to read, write and leave, and the lab's malformed input."""
    held = ask(Code.POP_MESSAGE, topic="P", pollTime=5000)
    malformed = [Raw(data) for _, _, data in bad_input.samples(random.Random(0), "clients") if len(data) < 1000]
    return [
        *([Connect(port), heartbeat(), send(), ask(Code.PULL_MESSAGE), ask(Code.POP_MESSAGE)] for port in ports),
        [Connect(ports[0], piece_bytes=3, end="reset"), send(), held],
        [Connect(ports[0], reads=False, end="silence"), send(body=b"${x*90000}"), ask(Code.PULL_MESSAGE, sysFlag=4, subscription="*")],
        [heartbeat(), held, Connect(ports[0], end="silence"), heartbeat(), Close(0, "half"), Raw(bad_input.GOOD[:20])],
        *(malformed[at : at + 8] for at in range(0, len(malformed), 8)),
    ]


def without_users() -> list[Script]:
    return [*each_request(), *sending(), *to_system_topics(), *consuming(), *operating(), *connections("broker", "vip", "slave")]


def signed(script: Script, signer: str, *, stamped: bool = False) -> Script:
    steps = [replace(step, signer=signer, stamped=stamped) if isinstance(step, Request) else step for step in script]
    return [Request(int(Code.TRMQ_NONCE)), *steps] if stamped else steps


def with_users() -> list[Script]:
    """The user "app" asks for all that a broker has, and tries to read the private topic."""
    by_topic = Code.PULL_MESSAGE, Code.POP_MESSAGE, Code.PEEK_MESSAGE, Code.QUERY_MESSAGE
    by_offset = Code.VIEW_MESSAGE_BY_ID, Code.CONSUMER_SEND_MSG_BACK, Code.TRMQ_GET_MESSAGE_FATE
    prying = [ask(code, topic="private", sysFlag=4) for code in by_topic]
    prying += [ask(code, offset="${privateOffset}", msgId="${privateId}", delayLevel=-1) for code in by_offset]
    prying += [ask(Code.PULL_MESSAGE, topic=f"{prefix}g", sysFlag=4) for prefix in (message.RETRY_PREFIX, message.DLQ_PREFIX)]
    own_stamp = ask(Code.GET_MAX_OFFSET, **{STAMP: "#trmq:${nonce}:1:0"})  # as a field, it is mutated before it is signed
    mixed = [*prying, heartbeat(), send(), own_stamp]
    unsigned = [mixed, [Request(int(Code.NOTIFY_BROKER_ROLE_CHANGED))], *connections("broker")]
    return [
        *unsigned,
        signed(mixed, "guess"),
        signed(mixed, "app", stamped=True),
        *(signed(one, "app") for one in [mixed, *without_users()]),
    ]
