"""A sender reaches the queues that other connections have bound."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kombu import Connection, Exchange, Queue

import trmq.sync
import trmq.testing
from kombu_trmq import bindings, names, topic_of
from process.integrations.inbox import Inbox
from trmq.client.admin import Admin
from trmq.wire.names import check_topic

pytestmark = pytest.mark.slow

Server = trmq.testing.RunningBroker
TASKS = Exchange("tasks")
FEEDS, AUDIT = (Queue(name, TASKS, routing_key="feed") for name in ("feeds", "audit"))


def connect(server: Server, **options: Any) -> Connection:
    return Connection(f"trmq://{server.namesrv}", transport_options={"queues": 1, **options})


def declare(server: Server, *queues: Queue, **options: Any) -> None:
    with connect(server, **options) as worker:
        for queue in queues:
            queue(worker).declare()


def publish(sender: Connection, *declared: Queue, exchange: str = "tasks", key: str = "feed") -> None:
    sender.Producer().publish("x", exchange=exchange, routing_key=key, declare=list(declared))


def sizes(server: Server, *queues: Queue, **options: Any) -> list[int]:
    with connect(server, **options) as connection:
        return [queue(connection).queue_declare(passive=True).message_count for queue in queues]


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The bindings' time stands still, until a test moves it."""
    made = SimpleNamespace(now=0.0, monotonic=lambda: made.now)
    monkeypatch.setattr(bindings, "time", made)
    return made


@given(st.text(max_size=255), st.text(max_size=255), st.text(max_size=255), st.text(min_size=1, max_size=200), st.booleans())
def test_a_binding_is_read_back_from_all_its_topics(exchange: str, queue: str, key: str, prefix: str, durable: bool) -> None:
    topics = names.binding_topics(binding := names.Binding(exchange, "topic", durable, queue, key), prefix)
    assert not any(check_topic(topic) or len(topic) > names.LENGTH_MAX for topic in topics)
    assert names.bindings_in(["T", *reversed(topics)], prefix) == {binding}
    assert names.bindings_in(topics[:-1], prefix) == names.bindings_in(topics, prefix + "x") == set()


@pytest.mark.parametrize("namespace", ["", "shop"])
@pytest.mark.parametrize(("kind", "key"), [("direct", "feed.new"), ("topic", "feed.*"), ("fanout", "")])
def test_a_sender_reaches_a_queue_that_only_a_worker_has_declared(trmq_broker: Server, kind: str, key: str, namespace: str) -> None:
    options = {"connect": {"namespace": namespace}}
    queues = [Queue(name, Exchange("tasks", kind), routing_key=key) for name in ("feeds", "审计" * 20)]
    other = Queue("other", Exchange("tasks", kind), routing_key="mail")
    declare(trmq_broker, *queues, other, **options)
    for declared in queues[:1], []:
        with connect(trmq_broker, **options) as sender:
            publish(sender, *declared, key="feed.new")
    assert sizes(trmq_broker, *queues, other, **options) == [2, 2, 2 if kind == "fanout" else 0]


def test_a_sender_that_has_not_declared_the_exchange_reaches_its_listeners_too(trmq_broker: Server) -> None:
    news = Exchange("news", "topic")
    declare(trmq_broker, Queue("archive", news, routing_key="#"))
    with connect(trmq_broker) as listening, connect(trmq_broker) as sender:
        inbox = Inbox(listening, Queue("live", news, routing_key="#", auto_delete=True))
        publish(sender, exchange="news")
        assert inbox.next().payload == "x"


def test_a_sender_reads_the_bindings_once_a_second(trmq_broker: Server, clock: SimpleNamespace) -> None:
    with connect(trmq_broker) as sender:
        publish(sender, FEEDS)
        declare(trmq_broker, AUDIT)
        publish(sender, FEEDS)
        assert sizes(trmq_broker, AUDIT) == [0]
        clock.now += 1
        publish(sender, FEEDS)
        assert sizes(trmq_broker, FEEDS, AUDIT) == [3, 1]


def test_a_sender_reads_them_again_before_it_refuses_a_message(trmq_broker: Server, clock: SimpleNamespace) -> None:
    with connect(trmq_broker) as sender:
        with pytest.raises(trmq.ConfigError, match="knows no queue"):
            publish(sender)
        declare(trmq_broker, AUDIT)
        publish(sender)
    assert sizes(trmq_broker, AUDIT) == [1]


@pytest.mark.parametrize("how", ["unbind", "delete", "delete the exchange"])
def test_another_connection_removes_a_binding(trmq_broker: Server, how: str) -> None:
    declare(trmq_broker, AUDIT)
    with connect(trmq_broker, bindings_refresh=0) as sender, connect(trmq_broker) as tool:
        publish(sender, FEEDS)
        if how == "unbind":
            AUDIT(tool).unbind_from(TASKS, "feed")
        elif how == "delete":
            AUDIT(tool).delete()
        else:
            TASKS(tool).declare()
            TASKS(tool).delete()
        before = sizes(trmq_broker, AUDIT)
        publish(sender, FEEDS)
    assert sizes(trmq_broker, AUDIT, FEEDS) == [*before, 2]


def test_a_binding_survives_the_loss_of_its_master() -> None:
    with trmq.testing.cluster(mode="raft") as cluster:
        declare(cluster, FEEDS, AUDIT)
        cluster.kill(cluster.master())
        cluster.master()
        with connect(cluster) as sender:
            sender.Producer().publish("x", exchange="tasks", routing_key="feed", retry=True)
            assert Inbox(sender, AUDIT).next().payload == "x"


def test_without_a_name_server_a_sender_warns_and_uses_what_it_knows(
    trmq_broker: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def nothing(_: object) -> list[str]:
        """As a name server that has just started."""
        return []

    declare(trmq_broker, AUDIT)
    with connect(trmq_broker, bindings_refresh=0) as sender, connect(trmq_broker) as new:
        publish(sender, FEEDS)
        monkeypatch.setattr(Admin, "topics", nothing)
        publish(sender, FEEDS)
        with pytest.raises(Exception, match="no broker is registered"):
            publish(new, FEEDS)
    assert (sizes(trmq_broker, FEEDS, AUDIT), caplog.text.count("the bindings cannot be read")) == ([2, 2], 1)


@pytest.mark.parametrize(("code", "remark"), [(2, "too many requests for the name servers wait"), (16, "Authentication failed")])
def test_a_new_sender_skips_no_queue_when_its_list_is_refused(
    trmq_broker: Server, monkeypatch: pytest.MonkeyPatch, code: int, remark: str
) -> None:
    async def refuse(_: object) -> list[str]:
        raise trmq.RemoteRefused(code, remark)

    declare(trmq_broker, AUDIT)
    with connect(trmq_broker) as sender:
        with monkeypatch.context() as patch:
            patch.setattr(Admin, "topics", refuse)
            with pytest.raises(Exception, match=remark):
                publish(sender, FEEDS)
        publish(sender, FEEDS)
    assert sizes(trmq_broker, FEEDS, AUDIT) == [1, 1]


def test_a_sender_reaches_its_own_queues_where_no_name_server_lists_topics(trmq_broker: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(_: object) -> list[str]:
        raise trmq.RemoteRefused(1, "disable")

    monkeypatch.setattr(Admin, "topics", refuse)
    with connect(trmq_broker) as sender:
        publish(sender, FEEDS)
    assert sizes(trmq_broker, FEEDS) == [1]


@pytest.fixture
def guarded() -> Iterator[tuple[Server, trmq.sync.Client]]:
    keys = {"innerClientAuthenticationCredentials": '{"accessKey":"root","secretKey":"secret"}'}
    with (
        trmq.testing.broker(authenticationEnabled=True, authorizationEnabled=True, **keys) as server,
        trmq.sync.connect(server.namesrv, **user("root")["connect"]) as mq,
    ):
        yield server, mq


def user(name: str) -> dict[str, Any]:
    return {"connect": {"credentials": trmq.Credentials(name, "secret")}}


def test_a_sender_needs_only_the_rights_for_its_own_queues(
    guarded: tuple[Server, trmq.sync.Client], caplog: pytest.LogCaptureFixture
) -> None:
    server, mq = guarded
    declare(server, AUDIT, **user("root"))
    mq.admin.create_topic(topic := topic_of("feeds"), queues=1)
    mq.admin.access.create_user("shop", "secret")
    mq.admin.access.allow("shop", f"Topic:{topic}", "Pub", "Get")
    mq.admin.access.allow("shop", f"Group:{topic}", "Get")
    with connect(server, **user("shop")) as sender, connect(server, **user("shop")) as undeclared:
        publish(sender, FEEDS)
        assert "'feeds' misses the messages of other senders" in caplog.text
        assert "'audit' misses the messages of this sender" in caplog.text
        with pytest.raises(Exception, match="must have Pub"):
            publish(undeclared)
        mq.admin.access.allow("shop", f"Topic:{topic_of('audit')}", "Pub")
        publish(sender, FEEDS)
    assert sizes(server, FEEDS, AUDIT, **user("root")) == [2, 1]


def test_the_rights_of_the_readme_store_and_remove_a_binding(guarded: tuple[Server, trmq.sync.Client]) -> None:
    server, mq = guarded
    mq.admin.access.create_user("worker", "secret")
    for resource in "Topic:kombu-*", "Group:kombu-*":
        mq.admin.access.allow("worker", resource, "Get", "Create")
    mq.admin.access.allow("worker", "Topic:kombu||*", "Get", "Create", "Delete")
    with connect(server, **user("worker")) as worker:
        AUDIT(worker).declare()
        assert [one.queue for one in names.bindings_in(mq.admin.topics(), "kombu")] == ["audit"]
        AUDIT(worker).unbind_from(TASKS, "feed")
    assert not names.bindings_in(mq.admin.topics(), "kombu")


@pytest.mark.parametrize("kind", ["exclusive", "auto_delete"])
def test_a_temporary_queue_gets_no_copies_after_its_connection(trmq_broker: Server, kind: str) -> None:
    declare(trmq_broker, FEEDS, Queue("mine", TASKS, routing_key="feed", **{kind: True}))
    with connect(trmq_broker) as sender:
        publish(sender)
    assert sizes(trmq_broker, FEEDS) == [1]
    with trmq.sync.connect(trmq_broker.namesrv) as mq:
        assert [topic for topic in mq.admin.topics() if "mine" in topic] == []
