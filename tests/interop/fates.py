"""Test rig: Java's remoting client and Java's gRPC client bring messages into each fate, and hold them there."""

from __future__ import annotations

import json
import random
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import trmq.sync
from interop import jvm
from interop.grpc_clients import drivers
from interop.grpc_clients.servers import serving
from process.rig.cluster import Cluster
from process.server import trmq as command
from support.waiting import wait_until

HOUR_S = 3600
LASTING = {
    "messageDelayLevel": " ".join(["1s"] * 4 + ["1h"] * 14),  # a pull consumer's third retry has level 5
    "transactionTimeOut": HOUR_S * 1000,
    "transactionCheckInterval": HOUR_S * 1000,
}
EXPIRING = {"mappedFileSizeCommitLog": 1 << 20, "fileReservedTime": 0, "cleanResourceInterval": 200}
EVERY_HOUR = ";".join(f"{hour:02}" for hour in range(24))


class Case(NamedTuple):
    """A message. Its topic, its group and its key have the `name`. `state` is that of the group, or of `waiting`, and the text has
    `words`. An expired message has no `id` any more: it had offset 0 in queue 0 of broker-a."""

    name: str
    id: str | None
    state: str
    words: str = ""


class Provoked(NamedTuple):
    cluster: Cluster
    cases: list[Case]
    grpc: drivers.Driver
    endpoint: str


def prepared(mq: trmq.sync.Client, name: str, kind: str = "NORMAL", **settings: Any) -> str:
    """A topic with one queue, and a group with the same name."""
    mq.admin.create_topic(name, queues=1, attributes={"message.type": kind})
    mq.admin.create_group(name, **settings)
    return name


def by_remoting(mq: trmq.sync.Client, java: jvm.Driver) -> list[Case]:
    """The fates that both kinds of broker can tell."""

    def case(state: str, words: str = "", count: int = 1, message: dict[str, Any] | None = None, **member: Any) -> Case:
        name = prepared(mq, f"remoting-{state}")
        if member:
            mq.admin.create_topic(f"%RETRY%{name}", queues=1)  # or the client finds it only after half a minute
            java(do="subscribe", member=name, group=name, topic=name, **member)
        else:
            mq.admin.reset_offset(name, name, to_ms=0)
        earlier = [{"body": "earlier"}] * (count - 1)
        sent = java(do="send", topic=name, messages=[*earlier, {"body": state, "keys": name, "tag": "red", **(message or {})}])
        return Case(name, sent[-1]["id"], state, words)

    return [
        case("retry", "Retry 3 is due at", failing=["remoting-retry"]),
        case("passed", "has finished the message.", tags="red"),
        case("filtered", "blue", tags="blue"),
        case("in_work", "fetched", sleep_ms=HOUR_S * 1000),
        case("dead", "dead letter", failing=["remoting-dead"], max_reconsume=0),
        case("waiting", "behind 2 others", count=3),
        case("timer", "due at", message={"delay": 18}),
    ]


def by_grpc(mq: trmq.sync.Client, driver: drivers.Driver, endpoint: str) -> list[Case]:
    def pushed(state: str, words: str, wanted: str = "*", properties: dict[str, str] | None = None, **group: Any) -> Case:
        name = prepared(mq, f"grpc-{state}", **group)
        driver.open("push", endpoint, name, filter=wanted)
        sent = producer(state, name, properties=properties or {})
        return Case(name, sent["id"], state, words)

    def producer(body: str, name: str, **fields: Any) -> dict[str, str]:
        return driver.begin("send", sender.name, topic=name, body=body, keys=[name], tag="red", **fields).result(HOUR_S)

    driver.warm_up(endpoint, waiting := prepared(mq, "grpc-waiting"))
    sender = driver.open("producer", endpoint, waiting)
    cases = [
        pushed("retry", "Retry 3 is due at", properties={"failures": "9"}, retry_delays=[1, 1, HOUR_S]),
        pushed("passed", "has finished the message"),
        pushed("filtered", "blue", "blue"),
        pushed("in_work", "is with a consumer", properties={"seconds": str(HOUR_S)}),
        pushed("dead", "dead letter", properties={"failures": "1"}, retryMaxTimes=0, retry_delays=[1]),
    ]
    ids = [producer("waiting", waiting)["id"] for _ in range(3)]
    driver.open("simple", endpoint, waiting).take(1, ack=False, batch=1, seconds=HOUR_S)
    cases += [Case(waiting, ids[0], "in_work", "was popped"), Case(waiting, ids[2], "waiting", "behind 2 others")]
    for state, words in ("timer", "due at"), ("recalled", "and then recalled"):
        sent = producer(state, name := prepared(mq, f"grpc-{state}", "DELAY"), due=int((time.time() + HOUR_S) * 1000))
        if state == "recalled":
            driver.begin("recall", sender.name, topic=name, handle=sent["handle"]).result(HOUR_S)
        cases.append(Case(name, sent["id"], state, words))
    for state, end, words in ("transaction", "open", "is open since"), ("rolled_back", "rollback", "was rolled back"):
        name = prepared(mq, f"grpc-{state}", "TRANSACTION")
        cases.append(Case(name, producer(state, name, transaction=end)["id"], state, words))
    return cases


def expired(mq: trmq.sync.Client, java: jvm.Driver, driver: drivers.Driver, endpoint: str) -> list[Case]:
    """Both groups have begun and left. Call this first, because it deletes the oldest file of the log."""
    pulling, popping = names = [prepared(mq, f"{client}-expired") for client in ("remoting", "grpc")]
    java(do="subscribe", member=pulling, group=pulling, topic=pulling)
    driver.warm_up(endpoint, popping)
    (consumer := driver.open("simple", endpoint, popping)).receive()
    consumer("close")
    java(do="stop", member=pulling)
    java(do="send", topic=pulling, messages=[{"body": "expired"}])
    driver.open("producer", endpoint, popping).send("expired")
    with mq.producer() as producer:
        for _ in range(2):
            producer.send(prepared(mq, "filler"), random.randbytes(600_000))
    wait_until(lambda: all(mq.admin.topic_stats(name)[0].min_offset for name in names), "retention deletes the first file")
    mq.admin.update_broker_config(mq.admin.masters()[0].address, {"fileReservedTime": "48"})
    return [Case(name, None, "expired", "Retention deleted the message") for name in names]


def open_transaction(cluster: Cluster, mq: trmq.sync.Client, home: Path) -> None:
    """Java's remoting client leaves one open in the topic Paid."""
    prepared(mq, "Paid", "TRANSACTION")
    program = *jvm.driver("Transactions", home), cluster.name_server, "U"
    assert "sent SEND_OK" in subprocess.run(program, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120).stdout


@contextmanager
def provoked(folder: Path) -> Iterator[Provoked]:
    """A trmq broker with all cases. Consumers need a few seconds to reach some of them, so wait for each."""
    cluster = Cluster("trmq", folder / "cluster", **LASTING, **EXPIRING, deleteWhen=EVERY_HOUR)
    with ExitStack() as stack:
        endpoint = stack.enter_context(serving(cluster, proxy=False))
        mq = stack.enter_context(trmq.sync.connect(cluster.name_server))
        driver = stack.enter_context(closing(drivers.Driver("java", folder / "grpc")))
        java = stack.enter_context(remoting_client(cluster, folder))
        cases = expired(mq, java, driver, endpoint) + by_remoting(mq, java) + by_grpc(mq, driver, endpoint)
        open_transaction(cluster, mq, folder)
        (row,) = json.loads(command("message", "transactions", "Paid", "-o", "json", "-n", cluster.name_server).out)
        yield Provoked(cluster, [*cases, Case("Paid", row["message_id"], "transaction", "java_shop")], driver, endpoint)


@contextmanager
def remoting_client(cluster: Cluster, folder: Path) -> Iterator[jvm.Driver]:
    with closing(jvm.Driver(cluster.name_server, folder / "remoting")) as java:
        try:
            yield java
        finally:
            java.process.kill()  # an orderly end would wait for the listener that sleeps
