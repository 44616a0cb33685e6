"""The client with credentials, and its management of users."""

from __future__ import annotations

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
            with pytest.raises(trmq.TrmqError, match="authentication failed"):
                await producer.send("orders", b"one")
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
