"""The official gRPC client for Python. drivers.py describes the commands."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
import time
import uuid
from collections import Counter
from typing import Any

import rocketmq
from rocketmq.grpc_protocol import FilterType
from rocketmq.v5.client.connection import RpcClient
from rocketmq.v5.util import Misc

Command = dict[str, Any]
FIELDS = {"tag": "tag", "order": "message_group", "priority": "priority", "lite": "lite_topic"}
clients: dict[str, Any] = {}
received: dict[str, rocketmq.Message] = {}
output = threading.Lock()


def say(**line: Any) -> None:
    with output:
        print(json.dumps(line), flush=True)


def view(m: rocketmq.Message) -> dict[str, Any]:
    content = {"id": m.message_id, "topic": m.topic, "body": m.body.decode(), "keys": list(m.keys), "properties": m.properties}
    delivery = {"attempt": m.delivery_attempt, "born": m.born_timestamp, "host": m.born_host, "due": m.delivery_timestamp}
    return content | delivery | {name: getattr(m, field) for name, field in FIELDS.items()}


class Listener(rocketmq.MessageListener, rocketmq.TransactionChecker):
    def __init__(self, client: str) -> None:
        self.client = client
        self.calls: Counter[str] = Counter()

    def consume(self, message: rocketmq.Message) -> rocketmq.ConsumeResult:
        say(client=self.client, message=view(message))
        time.sleep(int(message.properties.get("seconds", 0)))
        self.calls[message.message_id] += 1
        works = self.calls[message.message_id] > int(message.properties.get("failures", 0))
        return rocketmq.ConsumeResult.SUCCESS if works else rocketmq.ConsumeResult.FAILURE

    def check(self, message: rocketmq.Message) -> int:
        say(client=self.client, message=view(message))
        commits = message.properties.get("check") == "commit"
        return rocketmq.TransactionResolution.COMMIT if commits else rocketmq.TransactionResolution.ROLLBACK


def opened(c: Command) -> Any:
    config = rocketmq.ClientConfiguration(c["endpoint"], rocketmq.Credentials(c.get("user", ""), c.get("password", "")))
    topic, group, listener = c["topic"], c["group"], Listener(c["client"])
    filters = {topic: rocketmq.FilterExpression(c["filter"], FilterType.SQL if c.get("sql") else FilterType.TAG)}
    client = {
        "producer": lambda: rocketmq.Producer(config, [topic], listener),
        "simple": lambda: rocketmq.SimpleConsumer(config, group, filters, c["seconds"]),
        "push": lambda: rocketmq.PushConsumer(config, group, listener, filters),
        "lite_simple": lambda: rocketmq.LiteSimpleConsumer(topic, config, group, c["seconds"]),
        "lite_push": lambda: rocketmq.LitePushConsumer(config, group, topic, listener),
    }[c["kind"]]()
    asyncio.set_event_loop(RpcClient.get_channel_io_loop())  # the client sets it only in the thread that happens to open its channel
    client.startup()
    if "lite" in c:
        assert client._init_settings_event.wait(60)  # a simple consumer starts without its quota
        client.subscribe_lite(c["lite"])
    return client


def send(producer: rocketmq.Producer, c: Command) -> dict[str, str]:
    m = rocketmq.Message()
    m.topic, m.body = c["topic"], c["body"].encode()
    for key in c.get("keys", []):
        m.keys = key  # adds one
    for name, value in c.get("properties", {}).items():
        m.add_property(name, value)
    for name in FIELDS.keys() & c.keys():
        setattr(m, FIELDS[name], c[name])
    if "due" in c:
        m.delivery_timestamp = c["due"] // 1000
    transaction = producer.begin_transaction() if "transaction" in c else None
    receipt = producer.send_async(m).result() if c.get("future") else producer.send(m, transaction)
    if c.get("transaction") in ("commit", "rollback"):
        getattr(transaction, c["transaction"])()
    return {"id": receipt.message_id, "handle": receipt.recall_handle}


def run(c: Command) -> Any:
    client = clients.get(c["client"])
    match c["verb"]:
        case "open":
            clients[c["client"]] = opened(c)
        case "send":
            return send(client, c)
        case "recall":
            return client.recall_message(c["topic"], c["handle"])
        case "receive":
            found = {uuid.uuid4().hex: m for m in client.receive(c["count"], c["seconds"]) or []}
            received.update(found)
            return [view(m) | {"handle": handle} for handle, m in found.items()]
        case "ack":
            client.ack(received[c["handle"]])
        case "hide":
            client.change_invisible_duration(received[c["handle"]], c["seconds"])
        case "close":
            client.shutdown()
    return True


def answer(c: Command) -> None:
    try:
        say(call=c["call"], ok=run(c))
    except Exception as error:
        say(call=c["call"], error=f"{type(error).__name__}: {error}")


if __name__ == "__main__":
    Misc._Misc__LOCAL_IP = "127.0.0.1"  # otherwise the client connects a socket to a public address to learn its own
    for text in sys.stdin:
        threading.Thread(target=answer, args=[json.loads(text)]).start()
    os._exit(0)
