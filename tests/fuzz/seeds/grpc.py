"""Scripts for the gRPC port: each call, the conversations that need an earlier response, and the frames of HTTP/2."""

from __future__ import annotations

import hmac
import struct
from typing import Any

from msgspec.structs import replace

from fuzz import encoding
from fuzz.encoding import APP, END_HEADERS, END_STREAM
from fuzz.seeds.broker import SQL
from fuzz.steps import Call, Connect, Http2Frame, Raw, Script, Wait
from trmq.grpc import schema as pb
from trmq.grpc.health import CHECK
from trmq.grpc.service import TABLE
from trmq_lab import bad_input

KINDS = {rpc.name: rpc.request for rpc in TABLE}
TIME = "20260101T000000Z"
T = {"name": "T"}
G = {"name": "g"}
SECOND = {"seconds": 1, "nanos": 0}
ENDPOINTS = {"scheme": 1, "addresses": [{"host": "10.0.0.9", "port": 8081}]}


def numbered(descriptor: Any, fields: dict[str, Any]) -> dict[int, Any]:
    """The message with numbers in place of the names of its fields."""
    message = {}
    for name, value in fields.items():
        field = descriptor.fields_by_name[name]
        if field.message_type is None:
            message[field.number] = value
        elif isinstance(value, list):
            message[field.number] = [numbered(field.message_type, item) for item in value]
        else:
            message[field.number] = numbered(field.message_type, value)
    return message


def call(method: str, **fields: Any) -> Call:
    headers = {":method": "POST", ":scheme": "http", ":path": pb.SERVICE + method, ":authority": "10.0.0.9:8081"}
    headers |= {"content-type": "application/grpc", "grpc-timeout": "5000m", "x-mq-client-id": "c"}
    headers |= {"x-mq-language": "JAVA", "x-mq-client-version": "5.0.7"}
    return Call(headers, [numbered(KINDS[method].DESCRIPTOR, fields)], ends=method != "Telemetry")


def send(topic: str = "T", count: int = 1, **system: Any) -> Call:
    usual = {"tag": "a", "keys": ["k"], "message_id": "m${now}", "body_encoding": 1, "born_timestamp": SECOND, "born_host": "h"}
    usual |= {"body_digest": {"type": 1, "checksum": "0"}, "queue_id": 0, "trace_context": "t"}
    properties = [{"key": "a", "value": "2"}]
    message = {"topic": {"name": topic}, "user_properties": properties, "system_properties": usual | system, "body": b"body"}
    return call("SendMessage", messages=[message] * count)


def receive(topic: str = "T", group: str = "g", **fields: Any) -> Call:
    queue = {"topic": {"name": topic, "resource_namespace": ""}, "id": -1, "broker": {"name": "a"}}
    usual = {"group": {"name": group}, "message_queue": queue, "filter_expression": {"type": 1, "expression": "*"}, "batch_size": 4}
    usual |= {"invisible_duration": {"seconds": 10}, "long_polling_timeout": SECOND, "attempt_id": "0" * 36}
    return call("ReceiveMessage", **usual | fields)


def consumer(client_type: int = pb.ClientType.PUSH_CONSUMER, topic: str = "T", group: str = "g") -> Call:
    entry = {"topic": {"name": topic}, "expression": {"type": 1, "expression": "a || b"}}
    subscription = {"group": {"name": group}, "subscriptions": [entry], "fifo": False, "long_polling_timeout": SECOND}
    return call("Telemetry", settings={"client_type": int(client_type), "request_timeout": SECOND, "subscription": subscription})


def conversations() -> list[Script]:
    backoff = {"max_attempts": 3, "exponential_backoff": {"initial": SECOND, "max": SECOND, "multiplier": 2.0}}
    producer = call("Telemetry", settings={"client_type": 1, "backoff_policy": backoff, "publishing": {"topics": [T]}})
    trace = call("Telemetry", status={"code": 20000}, thread_stack_trace={"nonce": "${nonce}", "thread_stack_trace": "x"})
    verified = call("Telemetry", verify_message_result={"nonce": "${nonce}"})
    lent = {"group": G, "topic": T, "receipt_handle": "${receipt_handle}"}
    ack = call("AckMessage", group=G, topic=T, entries=[{"message_id": "${message_id}", "receipt_handle": "${receipt_handle}"}])
    half = send(message_type=4, orphaned_transaction_recovery_duration=SECOND)
    ids = {"topic": T, "message_id": "${message_id}", "transaction_id": "${transaction_id}"}
    lite = {"topic": {"name": "L"}, "group": {"name": "l"}, "lite_topic_set": ["x"], "offset_option": {"policy": 1}}
    return [
        [call("QueryRoute", topic=T, endpoints=ENDPOINTS), call("QueryAssignment", topic=T, group=G, endpoints=ENDPOINTS)],
        [call("Heartbeat", group=G), call("NotifyClientTermination", group=G)],
        [Call(call("Heartbeat").headers | {":path": CHECK.decode()}, [{1: ""}])],
        [replace(send(), pause=False), send(count=2), send("new"), send("P", priority=1), send(message_group="f", message_type=2)],
        [send(body_encoding=2), send("B", 2), send("K"), receive()],
        [send(delivery_timestamp={"seconds": 1_700_009_000}), call("RecallMessage", topic=T, recall_handle="${recall_handle}")],
        [half, call("EndTransaction", resolution=1, source=1, **ids)],
        [producer, half, Wait(2500), call("EndTransaction", resolution=2, source=2, **ids)],
        [send(), receive(), call("ChangeInvisibleDuration", invisible_duration=SECOND, suspend=False, **lent), ack],
        [send(), receive(), ack, send(), receive(), ack, receive()],  # with the kernel, a repeated call takes a fast path
        [send(), receive(filter_expression={"type": 2, "expression": SQL}), call("ForwardMessageToDeadLetterQueue", **lent)],
        [consumer(), replace(trace, headers={}), replace(verified, headers={}), receive(auto_renew=True), send(), Wait(100), ack],
        [
            consumer(pb.ClientType.LITE_PUSH_CONSUMER, "L", "l"),
            call("SyncLiteSubscription", action=2, **lite),
            send("L", lite_topic="x", message_type=5),
            receive("L", "l", auto_renew=True),
            call("AckMessage", group=lite["group"], topic=lite["topic"], entries=[{"receipt_handle": "${receipt_handle}"}]),
        ],
    ]


def transport() -> list[Script]:
    held = receive("P")
    settings = struct.pack(">HIHIHI", 1, 0, 4, 10, 5, 16384)  # no header table, a tiny window, and the usual frame size
    return [
        [held, Http2Frame(encoding.RST_STREAM, stream=-1, payload=(8).to_bytes(4)), Http2Frame(encoding.PING, payload=bytes(8))],
        [Http2Frame(encoding.SETTINGS, payload=settings), send(), Http2Frame(encoding.WINDOW_UPDATE, 0, -1, (1000).to_bytes(4))],
        [held, Http2Frame(encoding.PRIORITY, 0, -1, bytes(5)), Http2Frame(encoding.GOAWAY, payload=bytes(8))],
        [replace(send(), ends=False), Http2Frame(encoding.HEADERS, END_STREAM | END_HEADERS, -1, b"\0\1a\1b")],
        [Http2Frame(encoding.HEADERS, 0, 1, b"\x83\x86"), Http2Frame(encoding.CONTINUATION, END_HEADERS, 1, b"\x84\x41\x01h")],
        [consumer(), Http2Frame(encoding.DATA, END_STREAM, -1, bytes(5)), Http2Frame(encoding.PUSH_PROMISE, END_HEADERS, -1, bytes(4))],
        [Connect("grpc", piece_bytes=7, end="reset"), replace(send(), frame_bytes=3), held],
        [Connect("grpc", reads=False, end="silence"), consumer(), send(), receive(auto_renew=True)],
        [Raw(bad_input.GOOD), Raw(b"GET / HTTP/1.1\r\n\r\n")],
    ]


def without_users() -> list[Script]:
    return [*conversations(), *([Connect("in the broker"), *script] for script in conversations()), *transport()]


def signed(script: Script, password: str) -> Script:
    signature = hmac.digest(password.encode(), TIME.encode(), "sha1").hex()
    proof = {"authorization": f"MQv2-HMAC-SHA1 Credential={APP.access_key}/r, SignedHeaders=x-mq-date-time, Signature={signature}"}
    proof |= {"x-mq-date-time": TIME}
    return [replace(step, headers=step.headers | proof) if isinstance(step, Call) and step.headers else step for step in script]


def with_users() -> list[Script]:
    """The user "app" makes each call, and tries to read the private topic."""
    forged = call("ForwardMessageToDeadLetterQueue", group=G, topic=T, receipt_handle="0 ${now} 1000 0 0 a 0 0 ${privateOffset}")
    prying = [receive("private"), consumer(topic="private"), send("private"), send(), forged, receive("%DLQ%g")]
    return [prying, signed(prying, "a wrong password"), *(signed(script, APP.secret_key) for script in [prying, *without_users()])]
