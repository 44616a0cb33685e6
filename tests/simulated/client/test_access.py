"""The client with credentials, and its management of users."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.broker.harness import running
from simulated.broker.secured import ROOT, SECURED, create, grant, member, signing, user
from simulated.client.lab import pair, take
from trmq import entry
from trmq.client.admin.access import Permission, User, by_broker_group
from trmq.real_host import environment_credentials
from trmq.wire.headers.admin import ONLY_GROUP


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


async def test_a_change_does_not_pass_over_a_group_that_is_wholly_down(autojump_clock):
    async with pair(slave=SECURED, **SECURED) as lab, lab.connect(credentials=ROOT) as mq:
        access = mq.admin.access
        await lab.start_broker("b", **SECURED)
        await access.create_user("shop", "secret-2")
        lab.crash("b")
        await trio.sleep(1)
        for change in partial(access.allow, "shop", "Topic:orders", "Pub"), partial(by_broker_group, access, None, None):
            with pytest.raises(trmq.ConfigError, match="group b is down"):
                await change()
        await (await by_broker_group(access, None, "a"))["a"].update_user("shop", enabled=False)
        assert User("shop", False, False) in await access.users()
        await mq.admin.name_servers.forget((await mq.admin.name_servers.groups())[0]["b"])
        await access.delete_user("shop")


@pytest.mark.parametrize("change", ["revoke", "delete_user"])
async def test_a_right_is_withdrawn_at_the_running_groups_although_one_is_down(autojump_clock, change):
    async with pair(slave=SECURED, **SECURED) as lab, lab.connect(credentials=ROOT) as mq:
        access = mq.admin.access
        await lab.start_broker("b", **SECURED)
        await access.create_user("shop", "secret-2")
        await access.allow("shop", "Topic:orders", "Pub")
        lab.crash("b")
        await trio.sleep(1)
        with pytest.raises(trmq.ConfigError, match=r"in force only at a.*group b is down"):
            await getattr(access, change)("shop")
        assert await access.permissions("shop") == []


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


async def test_a_refused_consumer_is_told_why_and_stops_no_other(autojump_clock: MockClock) -> None:
    async with pair(slave=SECURED, **SECURED) as lab, lab.connect("admin", credentials=ROOT) as root, root.producer() as producer:
        await member(lab, "shop", "Topic:orders Sub", "Group:* Sub")
        for topic in "salaries", "orders":
            await root.admin.create_topic(topic, queues=1)
            await producer.send(topic, b"one")
        async with (
            lab.connect(credentials=user("shop")) as mq,
            mq.consumer("salaries", group="refused", from_where="first"),
            mq.consumer("orders", group="allowed", from_where="first") as allowed,
        ):
            assert (await take(allowed, 1))[0].body == b"one"
            (problem,) = (await mq.health()).problems
            assert "group refused" in problem
            assert "must have Sub on Topic:salaries" in problem
            await root.admin.access.allow("shop", "Topic:salaries", "Sub")
            await trio.sleep(90)
            assert await mq.health()


@pytest.mark.parametrize("right", ["Create", "Update", "Get"])
async def test_create_only_creates_and_update_only_changes(right: str, autojump_clock: MockClock) -> None:
    async with pair(slave=SECURED, **SECURED) as lab, lab.connect("admin", credentials=ROOT) as root:
        await member(lab, "shop", f"Topic:my-* {right}", f"Group:my-* {right}")
        await root.admin.create_topic("my-old")
        await root.admin.create_group("my-old")
        async with lab.connect(credentials=user("shop")) as mq:
            for name in "my-old", "my-new":
                with suppress(trmq.RemoteRefused):
                    await mq.admin.create_topic(name, queues=2, shrink=True)
                with suppress(trmq.RemoteRefused):
                    await mq.admin.create_group(name, retryMaxTimes=2)
            for refused in mq.admin.groups, partial(mq.admin.group, "TOOLS_CONSUMER"):
                with pytest.raises(trmq.RemoteRefused):
                    await refused()
        broker, done = lab.brokers["a"], {"Create": ["my-new"], "Update": ["my-old"], "Get": []}[right]
        assert [name for name, one in broker.topics.table.items() if one.write_queue_nums == 2 and "my-" in name] == done
        assert [name for name, one in broker.groups.table.items() if one.retry_max_times == 2] == done


async def test_the_right_on_one_group_shows_and_deletes_only_it(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    async with pair(slave=SECURED, **SECURED) as lab, lab.connect("admin", credentials=ROOT) as root:
        raw = await member(lab, "shop", "Group:g Delete")
        await root.admin.create_group("g")
        await root.admin.create_topic("%DLQ%g")
        assert b"TOOLS_CONSUMER" not in (await raw.ask(201, {ONLY_GROUP: "g"})).body
        async with lab.connect(credentials=user("shop")) as mq:
            await mq.admin.delete_group("g")
            assert await mq.admin.group("g") is None
        assert "%DLQ%g" in await root.admin.topics()
        assert "its topic %DLQ%g stays" in caplog.text


@pytest.mark.parametrize(
    ("resource", "action", "told"),
    [
        ("Topic:orders", "Pub", ""),
        ("Topic:*", "List", ""),
        ("Cluster:*", "Get", ""),
        ("*", "Pub", ""),
        ("Group:g", "Pub", "only the actions"),
        ("Topic:orders", "List", "Topic:*"),
        ("Topic:a,b", "Pub", "such a name"),
        ("Cluster:other", "Get", "belongs to"),
        ("Topic:%RETRY%g", "Sub", "Group:NAME"),
        ("Topic:SCHEDULE_TOPIC_XXXX", "Sub", "Super user"),
    ],
)
async def test_an_entry_without_effect_gets_a_warning(resource: str, action: str, told: str, autojump_clock: MockClock) -> None:
    async with running(**SECURED) as lab:
        root = await signing(lab, ROOT)
        await create(root, "shop")
        answer = await grant(root, "shop", resource, action)
        assert (answer.code, bool(answer.remark)) == (0, bool(told))
        assert told in (answer.remark or "")


async def test_policies_without_authorization_are_not_silent(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    config = SECURED | {"authorization_enabled": False}
    async with pair(slave=config, **config) as lab, lab.connect(credentials=ROOT) as root:
        await root.admin.access.create_user("shop", "secret")
        await root.admin.access.deny("shop", "*", "All")
        assert any("authorizationEnabled=true" in one.message for one in caplog.records if one.name == "trmq.client")
        lab.crash()
        await lab.start_master(**config)
        assert "the stored policies have no effect" in caplog.text


async def test_a_mistyped_name_in_an_admin_call_is_named(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    async with pair() as lab, lab.connect() as mq:
        for name in "retries", "retry_max_times":
            with pytest.raises(trmq.ConfigError, match="did you mean retryMaxTimes"):
                await mq.admin.create_group("g", **{name: 2})
        await mq.admin.create_group("idle")
        assert [await mq.admin.progress(*names) for names in (["g"], ["idle"], ["idle", "typo"])] == [[]] * 3
        assert [one.message.partition(" does")[0] for one in caplog.records if "no lag" in one.message] == ["group g", "topic typo"]


async def test_create_alone_may_repeat_a_creation(autojump_clock: MockClock) -> None:
    """A service creates its topic at each start."""
    async with pair(slave=SECURED, **SECURED) as lab:
        await member(lab, "shop", "Topic:mine Create")
        async with lab.connect(credentials=user("shop")) as mq:
            for _ in range(2):
                await mq.admin.create_topic("mine", queues=2)
            with pytest.raises(trmq.RemoteRefused, match="must have Update on Topic:mine"):
                await mq.admin.create_topic("mine", queues=3)


async def test_progress_needs_no_right_to_list_groups(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Apache's brokers, and those of earlier releases, do not know the field that names one group."""
    monkeypatch.setattr("trmq.client.admin.admin.ONLY_GROUP", "unknownField")
    async with pair(slave=SECURED, **SECURED) as lab:
        await member(lab, "shop", "Group:idle Get")
        async with lab.connect(credentials=user("shop")) as mq:
            assert await mq.admin.progress("idle") == []
