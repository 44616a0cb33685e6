"""The client with credentials, and its management of users."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio
from trio.testing import MockClock

import trmq
from broker.secured import ROOT, SECURED, user
from client.lab import pair, take
from trmq import entry
from trmq.client.access import Permission, User
from trmq.real_host import environment_credentials


async def test_pub_and_sub_suffice_for_a_whole_application(autojump_clock: MockClock) -> None:
    """With a retry, an orderly consumer and a restart of the broker. The admin commands find their own listener."""
    config = SECURED | {"admin_listen_port": 10999, "signature_nonce_required": True}
    async with pair(slave=config, **config) as lab, lab.connect("admin", credentials=ROOT) as root:
        access = root.admin.access
        await root.admin.create_topic("orders", queues=2)
        await access.create_user("shop", user("shop").secret_key)
        await access.allow("shop", "Topic:orders", "Pub", "Sub", source_ips=["10.0.0.0/8"])
        await access.allow("shop", "Group:shop-*", "Sub", default=True)
        assert await access.users() == [User("inner", True, True), User("root", True, True), User("shop", False, True)]
        assert await access.permissions("shop") == [
            Permission("shop", "Group:shop-*", ("Sub",), True, (), True),
            Permission("shop", "Topic:orders", ("Pub", "Sub"), True, ("10.0.0.0/8",)),
        ]
        async with lab.connect(credentials=user("shop")) as mq, mq.producer() as producer:
            assert await mq.health() == trmq.Health(True)
            async with mq.consumer("orders", group="shop-1") as plain, mq.consumer("orders", group="shop-2", orderly=True) as orderly:
                await producer.send("orders", b"one")
                await (await anext(plain)).nack()
                assert [[one.body for one in await take(consumer, 1)] for consumer in (plain, orderly)] == [[b"one"]] * 2
                await trio.sleep(20)
                lab.crash()
                await lab.start_master(**config)
                await trio.sleep(40)
                await producer.send("orders", b"two")
                assert (await take(plain, 1))[0].body == b"two"
            assert {count for broker in lab.brokers.values() for count in broker.guard.report().values()} == {"0"}
            await access.revoke("shop", "Topic:orders")
            with pytest.raises(trmq.TrmqError, match="must have Pub on Topic:orders"):
                await producer.send("orders", b"three")


async def test_wrong_credentials_are_reported(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    async with pair(slave=SECURED, **SECURED) as lab:
        async with lab.connect("admin", credentials=ROOT) as root:
            await root.admin.create_topic("orders")
        async with lab.connect(credentials=trmq.Credentials("root", "guess")) as mq, mq.producer() as producer:
            assert "authentication failed" in (await mq.health()).problems[0]
            with pytest.raises(trmq.TrmqError, match="authentication failed"):
                await producer.send("orders", b"one")
            assert "authentication failed" in (await mq.health()).problems[0]
            async with mq.consumer("orders", group="g"):
                await trio.sleep(60)
        assert any("authentication failed" in one.message for one in caplog.records if one.name == "trmq.client")
        assert int(lab.brokers["a"].guard.report()["accessFailedAuthentication"]) < 200, "it does not hammer the broker"


async def test_a_change_needs_every_master(autojump_clock: MockClock) -> None:
    """A revocation that silently missed a broker group would leave the right in force there."""
    async with pair(slave=SECURED, **SECURED) as lab, lab.connect(credentials=ROOT) as mq:
        with pytest.raises(trmq.ConfigError, match="Topic:NAME"):
            await mq.admin.access.revoke("shop", "orders")
        lab.crash()
        await trio.sleep(1)
        with pytest.raises(trmq.ConfigError, match="a has no master"):
            await mq.admin.access.delete_user("shop")


def test_credentials_come_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TRMQ_ACCESS_KEY", "shop")
    with pytest.raises(trmq.ConfigError, match="set both"):
        entry.connect("127.0.0.1:1")
    monkeypatch.setenv("TRMQ_SECRET_KEY", "shop-secret")
    assert environment_credentials() == user("shop")


async def test_the_rights_of_a_namespace_suffice_for_its_features(autojump_clock: MockClock) -> None:
    """Transactions with a check, timers with a recall, pop, dead letters, and a reply."""

    async def commit(message: trmq.Received) -> bool:
        return True

    config = SECURED | {"recall_message_enable": True}
    async with pair(slave=config, **config) as lab, lab.connect("admin", credentials=ROOT) as root:
        await root.admin.create_topic("ns%T", queues=1)
        await root.admin.access.create_user("shop", user("shop").secret_key)
        for resource in "Topic:ns%*", "Group:ns%*", "Topic:C_REPLY_TOPIC":
            await root.admin.access.allow("shop", resource, "Pub", "Sub")
        async with lab.connect(credentials=user("shop"), namespace="ns") as mq, mq.producer(checker=commit) as producer:
            async with producer.transaction("T", b"ended"):
                pass
            with suppress(KeyError):
                async with producer.transaction("T", b"checked"):
                    raise KeyError
            await producer.send("T", b"timer", delay=70)
            await producer.recall(await producer.send("T", b"recalled", delay=70))
            await trio.sleep(100)
            async with mq.simple_consumer("T", group="popping") as popping:
                popped = await popping.receive(32)
                assert [one.body for one in popped] == [b"ended", b"checked", b"timer"]
                await popping.ack(*popped[1:])
                await popped[0].nack(delay_level=-1)
            assert lab.brokers["a"].store.queue("%DLQ%ns%popping", 0).max_offset == 1

            async def answer() -> None:
                await producer.reply(await anext(consumer), b"pong")

            async with mq.consumer("T", group="g", filter="ask") as consumer, trio.open_nursery() as nursery:
                nursery.start_soon(answer)
                await trio.sleep(5)
                assert (await producer.request("T", b"ping", tag="ask")).body == b"pong"
        assert {count for broker in lab.brokers.values() for count in broker.guard.report().values()} == {"0"}
