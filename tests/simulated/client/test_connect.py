"""Opening a client with wrong, silent or several name servers."""

from __future__ import annotations

import logging
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

import trmq
from trmq.client.client import parse_name_servers
from trmq.config import NamesrvConfig
from trmq.route import NameServer
from trmq.sim.world import SimHost

from .lab import NAMES, ClusterRig, running, take

Clock = trio.testing.MockClock


@pytest.mark.parametrize("after", range(6))
async def test_entering_in_a_cancelled_scope_ends(after: int, autojump_clock: Clock) -> None:
    """Regression: a program that was stopped during its start hung for ever. The scope is cancelled after `after` steps."""
    async with running() as lab, trio.open_nursery() as nursery:

        async def cancel() -> None:
            for _ in range(after):
                await trio.lowlevel.checkpoint()
            scope.cancel()

        with trio.fail_after(60), trio.CancelScope() as scope:
            if after:
                nursery.start_soon(cancel)
            else:
                scope.cancel()
            async with lab.connect() as mq, mq.producer() as producer:
                await producer.send("T", "m")


@pytest.mark.parametrize("text", ["rocketmq://127.0.0.1:9876", "127.0.0.1", "127.0.0.1:port", "127.0.0.1:0", "a:1;b", "a:1 b:1", "a:²", ""])
def test_what_is_no_name_server_address(text: str) -> None:
    with pytest.raises(trmq.ConfigError, match=r"host:port"):
        parse_name_servers(text)


async def test_a_user_without_a_home_can_connect(monkeypatch: pytest.MonkeyPatch) -> None:
    def home() -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.setattr(Path, "home", home)
    async with trmq.connect("127.0.0.1:1") as mq:
        assert mq.client_id


async def test_a_broker_given_as_name_server_is_named(autojump_clock: Clock) -> None:
    async with running() as lab, trmq.connect(lab.address("a"), host=lab.world.host("client")) as mq, mq.producer() as producer:
        with pytest.raises(trmq.ConfigError, match="is a broker, not a name server"):
            await producer.send("T", "m")


def two_names(lab: ClusterRig, other: str) -> str:
    return f"{other}:9876;{NAMES}:9876"


@pytest.mark.parametrize("silent", [False, True])
async def test_one_of_two_name_servers_is_enough_for_every_first_send(silent: bool, autojump_clock: Clock) -> None:
    """Neither a dead nor a silent name server may make a send fail, however many sends run at the same time."""
    async with running() as lab:
        lab.world.host("other", "10.0.0.99")
        for turn in range(8):
            client = f"client{turn}"
            if silent:
                lab.world.net.cut(client, "other")
            async with trmq.connect(two_names(lab, "10.0.0.99"), host=lab.world.host(client)) as mq, mq.producer(retries=0) as producer:
                began = trio.current_time()
                async with trio.open_nursery() as nursery:
                    for number in range(8):
                        nursery.start_soon(producer.send, f"T{number}", "m")
                assert trio.current_time() - began < 1.5


async def test_a_cancelled_send_takes_nobody_along(autojump_clock: Clock) -> None:
    """Two sends wait for the same route, and the send that requested it is cancelled."""
    async with running() as lab, lab.connect() as mq, mq.producer(retries=0) as producer:
        lab.world.net.delay = 0.1
        async with trio.open_nursery() as nursery:

            async def first() -> None:
                with trio.move_on_after(0.05):
                    await producer.send("T", "m")

            nursery.start_soon(first)
            await trio.sleep(0.01)
            await producer.send("T", "m")


async def test_all_sends_to_a_missing_topic_get_the_same_error(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(create_topics=False) as producer:
        found = []

        async def one() -> None:
            with pytest.raises(trmq.TrmqError) as caught:
                await producer.send("nosuch", "m")
            found.append(type(caught.value))

        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(one)
        assert found == [trmq.RouteNotFound] * 10


async def test_a_consumer_of_a_missing_topic_asks_now_and_then(autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: it asked thousands of times a second."""
    async with running() as lab, lab.connect() as mq, mq.consumer("notyet", group="g"):
        asked = 0
        ask = mq._instance.table._ask

        async def counted(topic: str) -> object:
            nonlocal asked
            asked += 1
            return await ask(topic)

        monkeypatch.setattr(mq._instance.table, "_ask", counted)
        await trio.sleep(60)
        assert asked < 60


async def test_lost_name_servers_are_told_once(autojump_clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await producer.send("T", "m")
        caplog.clear()
        lab.world.net.cut("client", "names")
        await trio.sleep(200)
        lab.world.net.heal()
        await trio.sleep(60)
        texts = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
        told = [text for text in texts if "name server" in text]
        assert [text.split(" (")[0] for text in told] == ["no name server answers", f"name server {NAMES}:9876 answers again"]


def start_another(lab: ClusterRig, nursery: trio.Nursery) -> SimHost:
    """A second name server, at which no broker has registered yet."""
    host = lab.world.host("names-2")
    nursery.start_soon(host.run, lambda host: NameServer(host, NamesrvConfig(bind_address=host.ip)).run())
    return host


async def test_a_name_server_that_was_restarted_is_not_asked_first(autojump_clock: Clock) -> None:
    """Apache's brokers register again within 30 s, one earlier than the other."""
    async with running() as lab, trio.open_nursery() as nursery:
        both = f"{NAMES}:9876;{start_another(lab, nursery).ip}:9876"
        for name in "bc":
            await lab.start_broker(name, namesrv_addr=both)
        async with trmq.connect(both, host=lab.world.host("client")) as mq:
            await mq.admin.create_topic("T")
            for name in ("names", "names-2"):
                lab.world.host(name).crash("kill")
                lab.world.net.cut("broker-b", name)
                if name == "names":
                    await lab.start_names()
                else:
                    start_another(lab, nursery)
                await trio.sleep(10)
                assert {"b", "c"} <= (await mq.admin.route("T")).brokers.keys()
                lab.world.net.heal()
                await trio.sleep(100)
        nursery.cancel_scope.cancel()


async def test_a_name_server_that_knows_no_broker_yet_is_not_believed(autojump_clock: Clock) -> None:
    """The name server has restarted, and Apache's brokers register only every 30 s. A new client may ask either server first."""
    async with running() as lab, trio.open_nursery() as nursery:
        new = start_another(lab, nursery)
        for number in range(8):
            client = lab.world.host(f"client-{number}")
            async with trmq.connect(f"{NAMES}:9876;{new.ip}:9876", host=client) as mq, mq.producer() as producer:
                await producer.send("T", "m")
                with pytest.raises(trmq.RouteNotFound):
                    await mq.admin.route("Missing")
        nursery.cancel_scope.cancel()


async def test_a_name_server_that_moved_to_another_machine_is_found(autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """The old machine is silent and does not close the connection. The kernel would notice that only after 15 minutes."""
    async with running() as lab, trio.open_nursery() as nursery:
        world, home = lab.world, ["names"]
        new = start_another(lab, nursery)
        await lab.start_broker("b", namesrv_addr=f"{NAMES}:9876;{new.ip}:9876")
        find = world.net.find
        monkeypatch.setattr(world.net, "find", lambda asking, name: home[0] if name == "names.example" else find(asking, name))
        async with trmq.connect("names.example:9876", host=world.host("client")) as mq, mq.producer() as producer:
            await producer.send("T", "m")
            world.host("names").crash("power")
            home[0] = "names-2"
            with pytest.raises(trmq.SendFailed, match="no name server answers"):
                await producer.send("Other", "m")
            await trio.sleep(1)
            await producer.send("Other", "m")
        nursery.cancel_scope.cancel()


async def test_who_still_consumes_when_the_connection_is_left_says_how_far_it_came(autojump_clock: Clock) -> None:
    """A service runs in a separate task. No message that it handled is redelivered, including those in progress."""
    handled: list[bytes] = []
    busy = trio.Event()

    async def handle(message: trmq.Delivery) -> None:
        if message.body == b"9":
            busy.set()
            await trio.sleep(2)
        handled.append(message.body)

    async with running() as lab, lab.connect("other") as other, other.producer() as producer, trio.open_nursery() as nursery:
        for number in range(10):
            await producer.send("T", b"%d" % number)
        async with lab.connect() as mq:
            nursery.start_soon(partial(mq.serve, "T", handle, group="g", from_where="first"))
            await busy.wait()
            await trio.sleep(1)
        assert len(handled) == 10
        await producer.send("T", b"next")
        async with other.consumer("T", group="g") as consumer:
            assert [message.body for message in await take(consumer, 1)] == [b"next"]


@pytest.mark.parametrize("after", [0.25, 0.45, 0.85])
async def test_a_service_that_is_still_starting_ends_with_its_connection(after: float, autojump_clock: Clock) -> None:
    async def handle(message: trmq.Delivery) -> None: ...

    async with running() as lab, lab.connect("other") as other, other.producer() as producer:
        await producer.send("T", "x")
        lab.world.net.delay = 0.05
        with trio.fail_after(60):
            async with trio.open_nursery() as services, lab.connect() as mq:
                services.start_soon(partial(mq.serve, "T", handle, group="g"))
                await trio.sleep(after)


async def test_who_had_no_time_to_leave_in_order_does_not_stay_a_member(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, lab.connect("other") as other, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=2)
        async with mq.consumer("T", group="g", drain_timeout=0):
            pass
        async with other.consumer("T", group="g") as consumer:
            await producer.send_many("T", [b"a", b"b"])
            await take(consumer, 2, within=600)


async def test_a_broker_that_no_route_names_is_told_who_leaves(autojump_clock: Clock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, lab.connect("other") as other, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        async with mq.consumer("T", group="g"):
            lab.world.net.cut("broker-b", "names")
            lab.world.net.reset("broker-b", "names")
            await trio.sleep(115)
            assert "b" not in (await mq.admin.route("T")).brokers
        lab.world.net.heal()
        async with other.consumer("T", group="g") as consumer:
            await trio.sleep(35)
            await producer.send_many("T", [b"a", b"b"])
            await take(consumer, 2, within=400)


async def test_the_name_servers_may_come_from_the_environment(autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NAMESRV_ADDR", raising=False)
    async with running() as lab:
        with pytest.raises(trmq.ConfigError, match="NAMESRV_ADDR"):
            async with trmq.connect(host=lab.world.host("client")):
                pass
        monkeypatch.setenv("NAMESRV_ADDR", f"{NAMES}:9876")
        async with trmq.connect(host=lab.world.host("client")) as mq:
            assert await mq.health()


async def test_an_unknown_option_is_an_error_with_the_right_name(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        with pytest.raises(TypeError, match="'tags'; did you mean 'tag'"):
            await producer.send("T", b"x", tags="paid")
        with pytest.raises(TypeError, match="did you mean 'orderly'"):
            async with mq.consumer("T", group="g", ordered=True):
                pass
        with pytest.raises(TypeError, match="did you mean 'namespace'"):
            async with lab.connect(name_space="n"):
                pass


async def test_the_size_limit_is_an_option(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect(max_message_size=100) as mq, mq.producer() as producer:
        await producer.send("T", b"x" * 100)
        for send in partial(producer.send, "T", "x" * 101), partial(producer.send_batch, "T", ["x" * 60] * 2):
            with pytest.raises(trmq.MessageIllegal, match="max_message_size"):
                await send()
        async with lab.connect("large", max_message_size=8 << 20) as large:
            assert len(large.topic("T", str).prepare("x" * (5 << 20)).body) > 5 << 20
