"""The kombu transport, with the real kombu and a real broker. test_celery.py adds workers."""

from __future__ import annotations

import doctest
import os
import re
import threading
import warnings
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import patch

import attrs
import pytest
from celery import Celery
from celery.signals import before_task_publish
from kombu import Connection, Exchange, Queue, pools
from kombu.exceptions import OperationalError

import trmq.sync
import trmq.testing
from kombu_trmq import envelope, names, topic_of
from process.integrations.inbox import JOBS, Inbox
from support.waiting import PROMPTLY_S, wait_until
from trmq.message import DELAY_LEVELS_MS
from trmq.wire.names import check_group, check_topic

from .programs import PATIENCE

pytestmark = pytest.mark.slow

TOPIC = topic_of(JOBS.name)


def connect(server: trmq.testing.RunningBroker) -> Connection:
    return Connection(f"trmq://{server.namesrv}", transport_options={"queues": 1})


@pytest.fixture
def connection(trmq_broker: trmq.testing.RunningBroker) -> Iterator[Connection]:
    with connect(trmq_broker) as opened:
        yield opened


@pytest.fixture
def mq(trmq_broker: trmq.testing.RunningBroker) -> Iterator[trmq.sync.Client]:
    with trmq.sync.connect(trmq_broker.namesrv) as client:
        yield client


def publish(connection: Connection, *bodies: Any, **options: Any) -> None:
    for body in bodies:
        connection.Producer().publish(body, exchange=JOBS.exchange, routing_key="urgent", declare=[JOBS], **options)


def test_every_name_becomes_a_legal_topic_of_its_own() -> None:
    queues = ["a.b", "a_b", "a-b", "a|b", "celery@host.dq2", "队列", "邮件", "%DLQ%a", "x" * 300, "x" * 301, "", "b"]
    topics = [make(queue, prefix) for queue in queues for prefix in ("p", "p-a", "p.a") for make in (topic_of, names.exchange_topic_of)]
    assert len(set(topics)) == len(topics)
    assert not any(check_topic(topic) or check_group(topic) for topic in topics)
    assert doctest.testmod(names) == (0, 2)


@pytest.mark.parametrize(("ahead", "level"), [(-5, 0), (0.9, 0), (1, 1), (59, 4), (60, 5), (86_400, 18)])
def test_a_delay_never_ends_after_the_eta(ahead: float, level: int) -> None:
    assert envelope.delay_level({"headers": {"eta": datetime.fromtimestamp(1e9 + ahead, UTC).isoformat()}}, 1e9) == level
    assert [seconds * 1000 for seconds in envelope.DELAYS_S] == list(DELAY_LEVELS_MS)


def test_prefetch_limits_the_unacked_messages(connection: Connection) -> None:
    publish(connection, 1, 2, 3, b"\xff", headers={"a": [1]})
    inbox = Inbox(connection, prefetch_count=2)
    first, second = inbox.next(), inbox.next()
    assert (first.payload, second.payload, first.headers, first.delivery_info["routing_key"]) == (1, 2, {"a": [1]}, "urgent")
    with pytest.raises(TimeoutError):
        inbox.next(timeout=0.2)
    second.ack(multiple=True)
    assert [inbox.next().payload, inbox.next().payload] == [3, b"\xff"]


def test_a_rejected_message_comes_again_or_is_a_dead_letter(connection: Connection, mq: trmq.sync.Client) -> None:
    publish(connection, "again", "dead")
    for damaged in b"not from kombu", b'{"body": "x", "properties": {"delivery_info": {}, "body_encoding": "base64"}}':
        mq.producer().send(TOPIC, damaged)
    inbox = Inbox(connection)
    inbox.next().requeue()
    inbox.next().reject()
    again = inbox.next()
    assert (again.payload, again.delivery_info["redelivered"]) == ("again", True)
    again.ack()
    inbox.consumer.cancel()
    wait_until(lambda: mq.admin.dead_letters(TOPIC), "the dead-letter topic has a route", PROMPTLY_S, despite=())
    assert (mq.admin.dead_letters(TOPIC), JOBS(connection).queue_declare(passive=True).message_count) == (3, 0)


def test_after_a_close_only_the_unacked_messages_come_again(trmq_broker: trmq.testing.RunningBroker, connection: Connection) -> None:
    publish(connection, "unacked", "acked")
    with connect(trmq_broker) as other:
        inbox = Inbox(other)
        inbox.next()
        inbox.next().ack()
    publish(connection, "last")
    inbox = Inbox(connection)
    assert [inbox.next().payload, inbox.next().payload] == ["unacked", "last"]


def test_a_connection_that_closes_a_channel_requeues_each_message_once(
    trmq_broker: trmq.testing.RunningBroker, connection: Connection
) -> None:
    publish(connection, 1, 2, "acked")
    with connect(trmq_broker) as other:
        inbox = Inbox(other, channel=other.channel())
        [inbox.next() for _ in range(3)][-1].ack()
    publish(connection, "last")
    inbox = Inbox(connection)
    assert [inbox.next().payload for _ in range(3)] == [1, 2, "last"]


def test_a_cancelled_consumer_leaves_its_group_after_its_last_ack(connection: Connection, mq: trmq.sync.Client) -> None:
    publish(connection, 1, 2)
    inbox = Inbox(connection)
    message = inbox.next()
    inbox.consumer.cancel()
    assert len(mq.admin.members(TOPIC)) == 1
    message.ack()
    assert (mq.admin.members(TOPIC), [one.lag for one in mq.admin.progress(TOPIC, TOPIC)]) == ([], [1])


def test_a_cancelled_consumer_passes_new_messages_on(trmq_broker: trmq.testing.RunningBroker, mq: trmq.sync.Client) -> None:
    mq.admin.create_topic(TOPIC, queues=2)
    with connect(trmq_broker) as stopping, connect(trmq_broker) as other:
        old, new = Inbox(stopping), Inbox(other, no_ack=True)
        feeds = [one.transport.session.consumers[JOBS.name] for one in (stopping, other)]
        wait_until(
            lambda: all(sum(queue.topic == TOPIC for queue in feed._consumer.queues) == 1 for feed in feeds),
            "one queue each",
            PROMPTLY_S,
            despite=(),
        )
        publish(other, "first", "first")
        running = old.next()
        old.consumer.cancel()
        publish(other, *"abcd")
        assert sorted(new.next().payload for _ in range(5)) == [*"abcd", "first"]
        running.ack()
        assert len(mq.admin.members(TOPIC)) == 1


def test_a_poll_takes_no_share_of_a_temporary_queue(trmq_broker: trmq.testing.RunningBroker, mq: trmq.sync.Client) -> None:
    """As Celery's rpc:// does for `ready()` and `get()`."""
    replies = Queue("replies", auto_delete=True)
    mq.admin.create_topic(topic_of("replies"), queues=2)
    with connect(trmq_broker) as waiting:
        with connect(trmq_broker) as polling:
            polled = replies(polling)
            polled.declare()
            assert polled.get() is None
            inbox = Inbox(waiting, replies, no_ack=True)
            for take in inbox.next, lambda: wait_until(lambda: polled.get(no_ack=True), "a reply"):
                for number in range(4):
                    waiting.Producer().publish(number, routing_key="replies")
                    assert take().payload == number
        waiting.Producer().publish("last", routing_key="replies")
        assert inbox.next().payload == "last"
    assert mq.admin.members(topic_of("replies")) == []


@pytest.mark.parametrize("kind", ["direct", "topic"])
def test_a_task_without_a_known_queue_raises_and_the_readme_routes_it(
    trmq_broker: trmq.testing.RunningBroker, connection: Connection, kind: str
) -> None:
    app = Celery(broker=f"trmq://{trmq_broker.namesrv}", set_as_current=False)
    keys = {"celery": "default", "feeds": "feed", "audit": "feed"}
    app.conf.task_queues = queues = [Queue(name, Exchange("tasks", kind), routing_key=key) for name, key in keys.items()]
    readme, scope = Path(__file__).parents[3] / "integrations" / "kombu-trmq" / "README.md", {"app": app}
    try:
        with pytest.raises(trmq.ConfigError, match="knows no queue"):
            app.send_task("job", exchange="tasks", routing_key="feed")
        exec(re.findall(r"(?s)```py\n(.*?)```", readme.read_text())[0], scope)
        app.send_task("job", exchange="tasks", routing_key="feed")
    finally:
        before_task_publish.disconnect(scope.get("declare_all_queues", print))
        pools.reset()
    assert [queue(connection).queue_declare(passive=True).message_count for queue in queues] == [0, 1, 1]


@pytest.mark.parametrize("status", [trmq.SendStatus.FLUSH_DISK_TIMEOUT, trmq.SendStatus.FLUSH_SLAVE_TIMEOUT])
def test_an_unconfirmed_send_fails(connection: Connection, monkeypatch: pytest.MonkeyPatch, status: trmq.SendStatus) -> None:
    send = trmq.Producer.send

    async def unconfirmed(*args: Any, **options: Any) -> trmq.SendResult:
        return attrs.evolve(await send(*args, **options), status=status)

    monkeypatch.setattr(trmq.Producer, "send", unconfirmed)
    with pytest.raises(OperationalError, match=status.name):
        publish(connection, "x", retry=True, retry_policy={"max_retries": 1, "interval_start": 0})


@pytest.mark.parametrize("unknown", [True, False])
def test_a_message_is_not_passed_on_again_after_an_unknown_outcome(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, unknown: bool
) -> None:
    def send(*args: object) -> None:
        sends.append(args)
        raise trmq.SendFailed("no answer", "key", unknown=unknown)

    publish(connection, "x")
    Inbox(connection)
    sends, session = [], connection.transport.session
    feed = session.consumers[JOBS.name]
    monkeypatch.setattr(session.cluster, "send", send)
    monkeypatch.setattr(session.cluster, "queues", lambda topic: [trmq.MessageQueue(topic, "other", 0)])
    for _ in range(3):
        wait_until(lambda: feed._next, "the message")
        assert not feed._pass_one()
    assert len(sends) == (1 if unknown else 3)


@pytest.fixture
def copies(connection: Connection, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The topics of this connection's sends. The broker stores each message, but does not confirm it."""

    def unconfirmed(topic: str, *args: Any) -> None:
        topics.append(topic)
        send(topic, *args)
        raise trmq.RequestTimeout("not confirmed")

    topics, send = [], connection.transport.session.cluster.send
    monkeypatch.setattr(connection.transport.session.cluster, "send", unconfirmed)
    return topics


def test_an_unconfirmed_copy_is_not_delayed_again(
    trmq_broker: trmq.testing.RunningBroker, connection: Connection, copies: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(envelope, "delay_level", lambda *_: 1)
    with connect(trmq_broker) as sender:
        publish(sender, "x")
    inbox = Inbox(connection, no_ack=True)
    assert (inbox.next().payload, inbox.next().payload, copies) == ("x", "x", [TOPIC])


def test_requeues_add_one_unconfirmed_copy_per_pause(
    trmq_broker: trmq.testing.RunningBroker, connection: Connection, copies: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with connect(trmq_broker) as sender:
        publish(sender, "x")
    inbox = Inbox(connection)
    inbox.next().requeue()
    for message in inbox.next(), inbox.next():
        message.requeue()
    assert len(copies) == 1
    monkeypatch.setattr("kombu_trmq.channel.REQUEUE_PAUSE_S", 0)
    inbox.next().requeue()
    assert len(copies) == 2


def test_an_ack_does_not_wait_for_the_session_lock(connection: Connection) -> None:
    publish(connection, 1)
    acking = threading.Thread(target=Inbox(connection).next().ack)
    with connection.transport.session.lock:
        acking.start()
        acking.join(PATIENCE)
        assert not acking.is_alive()


def test_a_failed_feed_that_cannot_close_is_replaced(trmq_broker: trmq.testing.RunningBroker, connection: Connection) -> None:
    replies = Queue("replies", auto_delete=True)
    inbox = Inbox(connection, replies)
    failed = connection.transport.session.consumers["replies"]
    failed._cluster.close()
    with pytest.raises(trmq.TrmqError):
        inbox.next()
    with patch.object(failed, "close", side_effect=trmq.ConnectionLost("no commit")), connect(trmq_broker) as again:
        Inbox(again, replies)
        assert again.transport.session.consumers["replies"] is not failed


def test_an_ack_during_consume_leaves_the_feed_open(connection: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    def start_during_an_ack() -> None:
        start()
        acking.start()
        acking.join(0.2)

    publish(connection, 1)
    inbox = Inbox(connection)
    acking, feed = threading.Thread(target=inbox.next().ack), connection.transport.session.consumers[JOBS.name]
    inbox.consumer.cancel()
    start = feed.start
    monkeypatch.setattr(feed, "start", start_during_an_ack)
    inbox.consumer.consume()
    acking.join()
    publish(connection, 2)
    assert inbox.next().payload == 2


def test_a_failed_feed_and_one_with_other_options_are_not_shared(trmq_broker: trmq.testing.RunningBroker, connection: Connection) -> None:
    replies = Queue("replies", auto_delete=True)
    inbox = Inbox(connection, replies)
    failed = connection.transport.session.consumers["replies"]
    failed._cluster.close()
    with pytest.raises(trmq.TrmqError):
        inbox.next()
    with connect(trmq_broker) as again, connect(trmq_broker) as other:
        inbox = Inbox(again, replies, no_ack=True)
        again.Producer().publish("reply", routing_key="replies")
        assert inbox.next().payload == "reply"
        other.transport_options["connect"] = {"credentials": trmq.Credentials("other", "secret")}
        Inbox(other, replies)
        assert other.transport.session.consumers["replies"] is not again.transport.session.consumers["replies"]


def test_size_purge_and_get(connection: Connection) -> None:
    with connection.SimpleQueue("simple") as queue:
        for number in range(3):
            queue.put(number)
        assert (queue.qsize(), queue.clear(), queue.qsize()) == (3, 3, 0)
        queue.put("new")
        assert wait_until(queue.queue.get, "a message").payload == "new"
        assert queue.queue.get() is None


@pytest.mark.parametrize(("kind", "bodies"), [("fanout", ["other", "mine"]), ("topic", ["mine"]), ("direct", ["mine"])])
def test_temporary_queues_hear_another_connection_from_their_binding_on(
    trmq_broker: trmq.testing.RunningBroker, connection: Connection, mq: trmq.sync.Client, kind: str, bodies: list[str]
) -> None:
    exchange = Exchange("news", kind, durable=False)
    queues = [Queue(name, exchange, routing_key="a.*" if kind == "topic" else "a.b", auto_delete=True) for name in ("one", "two")]
    with connect(trmq_broker) as sender:
        producer = sender.Producer(exchange=exchange)
        producer.publish("too early", routing_key="a.b")
        for queue in queues:
            queue(connection).declare()
        producer.publish("other", routing_key="x.y")
        producer.publish("mine", routing_key="a.b")
    for queue in queues:
        inbox = Inbox(connection, queue)
        assert [inbox.next().payload for _ in bodies] == bodies
    assert [topic for topic in mq.admin.topics() if "kombu" in topic] == ["kombu|news"]


def test_a_forked_child_makes_its_own_connection_and_leaves_the_parent_alone(connection: Connection) -> None:
    publish(connection, "parent")
    inbox = Inbox(connection)
    unacked = inbox.next()
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # Python 3.12 warns of a fork with threads
        child = os.fork()
    if not child:
        code = 1
        try:
            publish(connection, "child")
            connection.close()
            code = 0
        finally:
            os._exit(code)
    assert os.waitpid(child, 0)[1] == 0
    unacked.ack()
    publish(connection, "last")
    assert [inbox.next().payload, inbox.next().payload] == ["child", "last"]


def test_the_url_gives_several_name_servers_and_a_prefix(trmq_broker: trmq.testing.RunningBroker, mq: trmq.sync.Client) -> None:
    with Connection("trmq://127.0.0.1:1") as nowhere, pytest.raises(OperationalError, match=r"127\.0\.0\.1:1"):
        nowhere.ensure_connection(max_retries=0)
    with Connection(f"trmq://127.0.0.1:1/shop;trmq://{trmq_broker.namesrv}/shop") as connection:
        connection.ensure_connection(max_retries=0)
        publish(connection, "x", headers={"id": "task-1"})
    assert len(mq.admin.messages_by_key(topic_of(JOBS.name, "shop"), "task-1")) == 1


@pytest.mark.parametrize("queue", [JOBS, Queue("listener", Exchange("all", "fanout"), auto_delete=True)], ids=["queue", "listener"])
def test_a_consumer_goes_on_after_a_restart_of_the_broker(queue: Queue) -> None:
    with trmq.testing.cluster(slaves=0, role="async_master") as cluster, connect(cluster) as connection:
        inbox, name = Inbox(connection, queue, no_ack=True), cluster.master()
        cluster.kill(name)
        cluster.restart(name)
        with connect(cluster) as sender:
            sender.Producer(exchange=queue.exchange).publish("after", routing_key="urgent", declare=[queue], retry=True)
        assert inbox.next().payload == "after"
