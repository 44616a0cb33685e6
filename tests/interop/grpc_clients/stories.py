"""What each official gRPC client must be able to do. Each story has a topic and a group of its own, so that they can run side by side."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import pytest

import trmq.sync
from interop.jvm import DriverError
from support.waiting import now_ms, wait_until

from .drivers import LONG_S, Client, Driver, Message

TEXT, KEYS, PROPERTIES = "grüße, 世界", ["k1", "k2"], {"colour": "rot-grün", "size": "7"}


@dataclass
class Stage:
    """`name` is that of the topic and of the group. `mq` is trmq's own client, which speaks the remoting protocol.

    Unless `typed`, the topic has no message type, like one of a plain `trmq topic create`. `apache`: the endpoint is Apache's proxy.
    `apache_broker`: the broker is Apache's.
    """

    driver: Driver
    endpoint: str
    mq: trmq.sync.Client
    name: str
    typed: bool = True
    apache: bool = False
    apache_broker: bool = False
    clients: list[Client] = field(default_factory=list)

    def producer(self, kind: str = "NORMAL", queues: int = 1, **group: Any) -> Client:
        """Creates the topic and the group first."""
        self.mq.admin.create_topic(self.name, queues=queues, attributes={"message.type": kind} if self.typed else None)
        self.mq.admin.create_group(self.name, **group)
        return self.open("producer")

    def open(self, kind: str, **fields: Any) -> Client:
        self.clients.append(self.driver.open(kind, self.endpoint, self.name, **fields))
        return self.clients[-1]

    def dead_letters(self) -> list[bytes]:
        """Apache's broker stores a dead letter again if the client repeats its call, as it does after 3 s without a response."""
        wait_until(lambda: self.mq.admin.dead_letters(self.name), "a dead letter")
        letters = [(message.message_id, message.body) for message in stored(self.mq, f"%DLQ%{self.name}")]
        return [body for _, body in (dict.fromkeys(letters) if self.apache_broker else letters)]

    @contextmanager
    def waking(self, producer: Client, lite: str) -> Iterator[None]:
        """Apache's broker drops a lite topic's event if a pop finds the topic locked, for example by an ack. Its messages then wait for
        the next one (`PopLiteMessageProcessor#popLiteTopic`). So further messages follow those that the story waits for."""
        done = threading.Event()

        def wake() -> None:
            while self.apache_broker and not done.wait(5):
                producer.send("wake", lite=lite)

        (thread := threading.Thread(target=wake)).start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def play(self, story: Story) -> None:
        try:
            story(self)
        finally:
            for client in self.clients:
                self.driver.begin("close", client.name)  # a push consumer waits for its held receives; the story does not


Story = Callable[[Stage], None]
STORIES: list[Story] = []
"""The long ones come first."""


def story(function: Story) -> Story:
    STORIES.append(function)
    return function


def stored(mq: trmq.sync.Client, topic: str) -> list[trmq.Received]:
    count = sum(queue.max_offset for queue in mq.admin.topic_stats(topic))
    found: list[trmq.Received] = []
    with mq.reader(topic) as reader:
        wait_until(lambda: found.extend(reader.getmany(timeout=1)) or len(found) >= count, f"all of {topic} is read")
    return found


def bodies(messages: list[Message]) -> list[str]:
    return [message["body"] for message in messages]


def by_order(messages: list[Message]) -> dict[str, str]:
    return {order: "".join(m["body"] for m in messages if m["order"] == order) for order in {m["order"] for m in messages}}


def in_seconds(seconds: int) -> int:
    """The Python client knows only whole seconds."""
    return (now_ms() // 1000 + seconds) * 1000


@story
def a_recalled_message_does_not_come(stage: Stage) -> None:
    producer, due = stage.producer("DELAY"), in_seconds(8)
    sent = producer.send("recalled", due=due)
    assert producer("recall", handle=sent["handle"]) == sent["id"]
    producer.send("kept", due=due + 1000)
    assert bodies(stage.open("simple").take(1)) == ["kept"]


@story
def a_push_consumer_gets_a_failed_message_again_until_it_is_a_dead_letter(stage: Stage) -> None:
    producer = stage.producer(queues=2, retryMaxTimes=1, retry_delays=[1])
    for body, failures in ("good", "0"), ("once", "1"), ("bad", "99"):
        producer.send(body, properties={"failures": failures})
    consumer = stage.open("push")
    assert stage.dead_letters() == [b"bad"]
    assert sorted((m["body"], m["attempt"]) for m in consumer.hear(5)) == [("bad", 1), ("bad", 2), ("good", 1), ("once", 1), ("once", 2)]


@story
def a_fifo_push_consumer_keeps_the_order_through_failures_and_a_dead_letter(stage: Stage) -> None:
    producer = stage.producer("FIFO", 2, consumeMessageOrderly=True, retryMaxTimes=1, retry_delays=[1])
    for body in "01234":
        for order in "abc":
            producer.send(body, order=order, properties={"failures": {"a1": "1", "b2": "99"}.get(order + body, "0")})
    consumer = stage.open("push")
    assert by_order(consumer.hear(17)) == {"a": "011234", "b": "012234", "c": "01234"}
    assert stage.dead_letters() == [b"2"]
    producer.send("5", order="b")
    assert by_order(consumer.hear(18))["b"] == "0122345"


@story
def a_simple_consumer_changes_the_invisible_time(stage: Stage) -> None:
    producer, consumer = stage.producer(), stage.open("simple")
    producer.send("again")
    (first,) = consumer.take(1, ack=False)
    assert consumer.receive() == []
    consumer("hide", handle=first["handle"], seconds=1)
    (second,) = consumer.take(1, ack=False)
    assert (second["id"], second["topic"], second["attempt"]) == (first["id"], stage.name, 2)
    consumer("hide", handle=second["handle"], seconds=2 * LONG_S)
    consumer("ack", handle=second["handle"])


@story
def only_a_message_without_an_ack_comes_again(stage: Stage) -> None:
    producer, consumer = stage.producer(), stage.open("simple")
    producer.send("acked")
    consumer.take(1, seconds=5)
    producer.send("left")
    consumer.take(1, seconds=5, ack=False)
    assert [(m["body"], m["attempt"]) for m in consumer.take(1)] == [("left", 2)]


@story
def an_open_transaction_is_checked(stage: Stage) -> None:
    producer, consumer = stage.producer("TRANSACTION"), stage.open("simple")
    sent = {producer.send(end, transaction="open", properties={"check": end})["id"]: end for end in ("rollback", "commit")}
    wait_until(lambda: {m["id"]: m["body"] for m in list(producer.heard)} == sent, "both checks")
    assert {m["topic"] for m in producer.heard} == {stage.name}
    assert set(bodies(consumer.take(1) + consumer.receive())) == {"commit"}


@story
def only_a_committed_transaction_is_delivered(stage: Stage) -> None:
    producer = stage.producer("TRANSACTION")
    producer.send("no", transaction="rollback")
    sent = producer.send("yes", transaction="commit", properties=PROPERTIES)
    properties = PROPERTIES | ({"__transactionId__": sent["id"]} if stage.apache else {})  # brokers add it, and only trmq's port hides it
    assert [(m["id"], m["body"], m["properties"]) for m in stage.open("simple").take(1)] == [(sent["id"], "yes", properties)]


@story
def a_delayed_message_does_not_come_early(stage: Stage) -> None:
    producer, consumer = stage.producer("DELAY"), stage.open("simple")
    producer.send("in an hour", due=in_seconds(3600))
    producer.send("soon", due=(due := in_seconds(3)))
    assert [(m["body"], m["due"]) for m in consumer.take(1)] == [("soon", due)]
    assert now_ms() >= due - 1000, "Apache's timers have slots of a second"


@story
def a_message_keeps_its_fields_over_both_protocols(stage: Stage) -> None:
    producer, before = stage.producer(queues=4), in_seconds(0)
    sent = producer.send(TEXT, tag="red", keys=KEYS, properties=PROPERTIES)
    (m,) = stage.open("simple").take(1)
    assert (m["id"], m["body"], m["tag"], sorted(m["keys"]), m["properties"]) == (sent["id"], TEXT, "red", KEYS, PROPERTIES)
    assert (m["topic"], m["attempt"], bool(m["host"])) == (stage.name, 1, True)
    assert before <= m["born"] <= now_ms()
    (own,) = stored(stage.mq, stage.name)
    assert (own.message_id, own.body.decode(), own.tag, sorted(own.keys)) == (sent["id"], TEXT, "red", KEYS)
    assert PROPERTIES.items() <= own.properties.items()


@story
def asynchronous_sends_reach_a_waiting_push_consumer(stage: Stage) -> None:
    producer, consumer = stage.producer(queues=4), stage.open("push")
    producer.send("first")
    consumer.hear(1)
    sends = [stage.driver.begin("send", producer.name, topic=stage.name, body="more", future=True) for _ in range(40)]
    assert {send.result(60)["id"] for send in sends} == {m["id"] for m in consumer.hear(41)[1:]}


@story
def large_messages_arrive_also_if_a_remoting_client_compressed_them(stage: Stage) -> None:
    """A push consumer, because it checks the digest."""
    producer, body = stage.producer(), TEXT * 70_000
    with stage.mq.producer() as own:
        ids = {own.send(stage.name, body.encode(), tag="red", keys=KEYS, properties=PROPERTIES).message_id}
    ids.add(producer.send(body, tag="red", keys=KEYS, properties=PROPERTIES)["id"])
    found = {m["id"]: (m["body"] == body, m["tag"], sorted(m["keys"]), m["properties"]) for m in stage.open("push").hear(2)}
    assert found == dict.fromkeys(ids, (True, "red", KEYS, PROPERTIES))


@story
def a_simple_consumer_gets_the_next_fifo_message_only_after_the_ack(stage: Stage) -> None:
    producer, consumer = stage.producer("FIFO", 2, consumeMessageOrderly=True), stage.open("simple")
    for body in "01234":
        producer.send(body, order="a")
    (first,) = consumer.take(1, batch=1, ack=False)
    assert consumer.receive() == []
    consumer("ack", handle=first["handle"])
    assert by_order([first, *consumer.take(4, batch=2)]) == {"a": "01234"}


@story
def a_higher_priority_comes_first(stage: Stage) -> None:
    producer = stage.producer("PRIORITY", 5)
    for priority in (2, 4, 1, 3):  # the Node client cannot send 0
        producer.send(str(priority), priority=priority)
    wait_until(lambda: sum(queue.max_offset for queue in stage.mq.admin.topic_stats(stage.name)) == 4, "all are in their queues")
    found = stage.open("simple").take(4, batch=1)
    assert bodies(found) == list("4321")
    if stage.driver.language != "go":  # it does not show the priority
        assert [m["priority"] for m in found] == [4, 3, 2, 1]


@story
def lite_consumers_get_only_their_lite_topics(stage: Stage) -> None:
    producer = stage.producer("LITE", attributes={"+lite.bind.topic": stage.name})
    push = stage.open("lite_push", lite="push")
    for body in "012":
        for lite in ("other", "push"):
            producer.send(body, lite=lite)
    with stage.waking(producer, "push"):
        assert sorted((m["lite"], m["body"]) for m in push.hear(3) if m["body"] != "wake") == [("push", body) for body in "012"]
    if stage.driver.language in ("java", "python"):  # the others have no such consumer
        stage.mq.admin.create_group("lite-simple", attributes={"+lite.bind.topic": stage.name})
        simple = stage.open("lite_simple", group="lite-simple", lite="simple")
        for body in "012":
            producer.send(body, lite="simple")
        with stage.waking(producer, "simple"):
            assert [(m["lite"], m["body"]) for m in simple.take(3, batch=1)] == [("simple", body) for body in "012"]


@story
def a_tag_filter_selects_by_text(stage: Stage) -> None:
    producer = stage.producer()
    for tag in ("blue", "BB", "Aa", "red"):  # BB and Aa have the same hash
        producer.send(tag, tag=tag)
    assert bodies(stage.open("simple", filter="Aa||red").take(2)) == ["Aa", "red"]


@story
def an_sql_filter_selects_by_properties(stage: Stage) -> None:
    producer = stage.producer()
    for size in "1937":
        producer.send(size, properties={"size": size})
    assert bodies(stage.open("simple", filter="size > 5", sql=True).take(2)) == ["9", "7"]


@story
def a_message_of_the_wrong_type_is_refused(stage: Stage) -> None:
    producer = stage.producer("FIFO")
    with pytest.raises(DriverError, match=r"(?i)type"):
        producer.send("without a message group")
