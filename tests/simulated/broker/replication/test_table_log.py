"""A manual group has the changes of its tables in its log, and a promotion says what the slave lacks."""

from __future__ import annotations

import errno

import pytest
import trio

from simulated.broker.disk.retaining import define, purge, visible
from simulated.broker.harness import bodies, running
from simulated.broker.pair import OK, Pair, pair, put
from simulated.broker.secured import DENIED, ROOT, SECURED, grant, member, signing, user
from trmq.broker.membership.copies.table_follower import TableFollower
from trmq.broker.service import Broker
from trmq.broker.tables.log import change_writer
from trmq.broker.tables.log.change_writer import ChangeWriter
from trmq.broker.tables.log.changes import log_topic
from trmq.broker.tables.topics import queues
from trmq.cluster_ops.survey.cluster import survey
from trmq.errors import ConfigError
from trmq.replica.slave import Slave
from trmq.route.registry import Registry
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode
from trmq.wire.headers.replica import MetadataChanged

WAYS = pytest.mark.parametrize("way", ["command", "restart"])


def stop_whole_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TableFollower, "copy_table", lambda *_: trio.sleep_forever())


def write_no_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ChangeWriter, "_append_now", lambda *_: True)


async def promote(two: Pair, way: str, **config: object) -> Broker:
    two.lab.crash("a")
    if way == "restart":
        two.lab.crash("a1")
        return await two.slave(broker_role="ASYNC_MASTER", broker_id=0, **config)
    await two.lab.brokers["a1"].change_role("ASYNC_MASTER")
    return two.lab.brokers["a1"]


@pytest.mark.slow
@WAYS
async def test_a_slave_that_has_a_message_has_the_earlier_loss_of_a_right(autojump_clock, monkeypatch, way):
    async with pair(slave=SECURED, **SECURED) as two:
        shop, root = await member(two.lab, "shop", "Topic:T Pub"), await signing(two.lab, ROOT)
        await define(root)
        assert (await put(shop)).code == OK
        stop_whole_copies(monkeypatch)
        await grant(root, "shop", "Topic:T", "Pub", "Deny")
        assert (await put(root)).code == OK
        await promote(two, way, **SECURED)
        assert (await put(await signing(two.lab, user("shop"), "a1"))).code == DENIED


@pytest.mark.slow
@pytest.mark.parametrize("role", ["SYNC_MASTER", "ASYNC_MASTER"])
async def test_a_slave_that_has_missed_the_loss_of_a_right_is_promoted_only_after_it_has_caught_up(autojump_clock, role):
    async with pair(slave=SECURED, broker_role=role, **SECURED) as two:
        await member(two.lab, "shop", "Topic:T Pub")
        await define(root := await signing(two.lab, ROOT))
        two.lab.crash("a1")
        await trio.sleep(60)
        await grant(root, "shop", "Topic:T", "Pub", "Deny")
        two.lab.crash("a")
        with pytest.raises(ConfigError, match="revoked permission"):
            await (await two.slave(**SECURED)).change_role(role)
        await two.master(broker_role=role, **SECURED)
        await trio.sleep(10)
        await promote(two, "command")
        assert (await put(await signing(two.lab, user("shop"), "a1"))).code == DENIED


@pytest.mark.slow
async def test_a_slave_that_has_missed_only_a_new_user_is_promoted(autojump_clock):
    async with pair(slave=SECURED, **SECURED) as two:
        two.lab.crash("a1")
        await trio.sleep(1)
        await member(two.lab, "shop")
        two.lab.crash("a")
        await (slave := await two.slave(**SECURED)).change_role("ASYNC_MASTER")
        assert not slave.is_slave


@pytest.mark.slow
async def test_a_slave_that_has_missed_only_a_repeated_creation_is_promoted(autojump_clock):
    async with pair(slave=SECURED, **SECURED) as two:
        await member(two.lab, "shop")
        await trio.sleep(5)
        two.lab.crash("a1")
        await trio.sleep(1)
        await member(two.lab, "shop")
        two.lab.crash("a")
        await (slave := await two.slave(**SECURED)).change_role("ASYNC_MASTER")
        assert not slave.is_slave


@WAYS
async def test_it_also_has_the_earlier_topics_groups_settings_and_purges(autojump_clock, monkeypatch, way):
    async with pair() as two:
        client, master = await two.client(), two.lab.brokers["a"]
        await put(client, b"purged")
        await client.send("deleted")
        stop_whole_copies(monkeypatch)
        await client.ask(RequestCode.TRMQ_PURGE_TOPIC, {"topic": "T"})
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "deleted"})
        master.topics.update(queues("U", 3))
        master.groups.update(SubscriptionGroupConfig(group_name="paused", consume_enable=False))
        master.updates.set_for_group({"fileReservedTime": "500"})
        assert (await put(client, b"kept")).code == OK
        new = await promote(two, way)
        assert new.topics.get("U") == queues("U", 3)
        assert "deleted" not in new.topics
        assert not new.groups.table["paused"].consume_enable
        assert new.config.file_reserved_time == 500
        assert await visible(await two.client("a1")) == [b"kept"]


async def test_a_change_that_a_full_disk_has_refused_is_written_later(autojump_clock, monkeypatch):
    async with pair() as two:
        await put(await two.client())
        stop_whole_copies(monkeypatch)
        two.lab.world.host("broker-a").disk.fail("write", errno.ENOSPC, path="commitlog/*", times=2)
        two.lab.brokers["a"].topics.update(queues("U", 3))
        await trio.sleep(10)
        assert "U" in (await promote(two, "command")).topics


async def test_a_broker_that_never_had_a_slave_writes_no_changes(autojump_clock):
    async with running() as lab:
        await define(await lab.client())
        assert lab.broker.store.max_phy == 0


@pytest.mark.slow
@WAYS
async def test_an_old_record_does_not_undo_the_change_of_a_master_that_writes_none(autojump_clock, monkeypatch, way):
    async with pair() as two:
        client = await two.client()
        await put(client)
        two.lab.crash("a1")
        await define(client, queues=5)
        write_no_records(monkeypatch)
        await define(client, queues=6)
        await two.slave()
        await trio.sleep(2)
        assert (await promote(two, way)).topics.table["T"].write_queue_nums == 6


async def test_a_killed_slave_does_not_apply_a_deletion_to_later_offsets(autojump_clock):
    async with pair(flush_consumer_offset_interval=1000, slave={"flush_consumer_offset_interval": 1000}) as two:
        client = await two.client()
        await put(client)
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        await put(client)
        await client.pull()
        await client.commit("g", "T", 0, 1)
        await trio.sleep(4)
        assert (await promote(two, "restart")).offsets.query("g", "T", 0) == 1


async def test_a_purge_that_a_promotion_has_lost_does_not_return_with_the_former_master(autojump_clock):
    async with pair(broker_role="ASYNC_MASTER") as two:
        client = await two.client()
        for body in b"purged at both", b"purged at one":
            await put(client, body)
            await trio.sleep(1)
            if body == b"purged at one":
                two.lab.crash("a1")
            await purge(client)
        two.lab.crash("a")
        new = await two.slave(broker_role="ASYNC_MASTER", broker_id=0)
        former = await two.master(broker_role="SLAVE", broker_id=2)
        await trio.sleep(10)
        await new.change_role("SLAVE", 1)
        await former.change_role("ASYNC_MASTER")
        assert await visible(await two.client()) == [b"purged at one"]


async def test_a_slave_without_a_master_serves_a_consumer_that_lags_behind_a_purge(autojump_clock):
    async with pair() as two:
        client = await two.client()
        await put(client, b"purged")
        await purge(client)
        await put(client, b"kept")
        two.lab.crash("a")
        await trio.sleep(1)
        assert bodies(await (await two.client("a1")).pull(offset=0)) == [b"kept"]


@WAYS
async def test_a_promotion_after_a_crash_logs_what_the_slave_may_lack(autojump_clock, caplog, way):
    async with pair() as two:
        await put(await two.client())
        await trio.sleep(1)
        await promote(two, way)
        assert "this broker may lack the messages and changes that the former master accepted after 20" in caplog.text


@pytest.mark.parametrize("has_tables", [True, False])
async def test_after_a_hand_over_the_answer_says_whether_it_was_complete(autojump_clock, monkeypatch, has_tables):
    if not has_tables:
        stop_whole_copies(monkeypatch)
    async with pair() as two:
        await put(await two.client())
        await two.lab.brokers["a"].change_role("SLAVE", 2)
        answer = await (await two.client("a1")).ask(RequestCode.TRMQ_CHANGE_ROLE, {"brokerRole": "SYNC_MASTER", "brokerId": "0"})
        assert ("only if another master has run since" if has_tables else "lacks a new copy of its master's metadata") in answer.remark


async def test_a_slave_that_has_returned_without_copying_the_tables_names_no_time(autojump_clock, monkeypatch):
    async with pair() as two:
        await put(await two.client())
        await trio.sleep(1)
        two.lab.crash("a1")
        stop_whole_copies(monkeypatch)
        slave = await two.slave()
        await trio.sleep(2)
        assert "UTC" not in slave.opened.group_file.lost_by_promotion


@pytest.mark.parametrize(("returns", "warns"), [("a", True), ("a1", False)])
async def test_a_master_warns_if_another_has_led_while_it_was_down(autojump_clock, caplog, returns, warns):
    async with pair() as two, two.lab.connect() as mq:
        await promote(two, "restart")
        two.lab.crash("a1")
        await trio.sleep(1)
        await two.lab.start_broker(returns, broker_name="a", broker_role="ASYNC_MASTER")
        await trio.sleep(40)
        assert caplog.text.count("another broker has been the master of a") == warns
        (group,) = await survey(mq, "a")
        assert ("another broker has been the master of a" in str(group.get("warnings"))) == warns


async def test_a_slave_shows_the_record_of_a_user_only_to_a_super_user(autojump_clock):
    async with pair(slave=SECURED, **SECURED) as two:
        master = two.lab.brokers["a"]
        place = {"offset": str(master.store.max_phy), "topic": "T"}
        await member(two.lab, "shop", "Topic:* All", "Group:* All")
        await trio.sleep(1)
        root, shop = await signing(two.lab, ROOT, "a1"), await signing(two.lab, user("shop"), "a1")
        record = bytes((await root.ask(RequestCode.VIEW_MESSAGE_BY_ID, place)).body)
        assert b"shop" in record
        assert b"shop-secret" not in record
        assert not (await shop.ask(RequestCode.VIEW_MESSAGE_BY_ID, place)).body
        assert (await shop.pull(log_topic(master.config))).code == DENIED


async def test_a_master_that_sends_heartbeats_registers_no_table_without_its_topics(autojump_clock, monkeypatch):
    """With deleteTopicWithBrokerRegistration, Apache's name server would remove their routes."""
    register, has_topic = Registry.register, set()

    def watched(self, broker, body, *args, **kwargs):
        if (broker.broker_name, broker.broker_id) == ("a", 0):
            has_topic.add("T" in body.topic_config_table)
        return register(self, broker, body, *args, **kwargs)

    async with pair(slaves=0) as two:
        await define(await two.client())
        await trio.sleep(1)
        monkeypatch.setattr(Registry, "register", watched)
        await two.slave()
        await trio.sleep(40)
        assert has_topic == {True}


async def test_the_notice_of_a_replaced_master_says_nothing_of_the_present_log(autojump_clock):
    async with pair(slaves=2) as two:
        former, slave = two.lab.brokers["a"], two.lab.brokers["a2"]
        await put(await two.client())
        await trio.sleep(1)
        (conn,) = (conn for conn in former.round.replication.joined if conn.peer[0] == two.lab.world.host("broker-a2").ip)
        two.lab.world.net.cut("broker-a", "broker-a1")
        await two.lab.brokers["a1"].change_role("ASYNC_MASTER")
        two.lab.world.net.heal()
        await trio.sleep(40)
        assert slave.round.replication.report()["haMaster"] == two.lab.address("a1")
        await conn.request(RequestCode.TRMQ_METADATA_CHANGED, MetadataChanged(former.topics.path, 1 << 30), timeout=5)
        assert "bytes" not in slave.opened.group_file.lost_by_promotion


async def test_an_old_record_does_not_undo_a_whole_copy_after_a_reconnect(autojump_clock, monkeypatch):
    async with pair(broker_role="ASYNC_MASTER") as two:
        master, slave = two.lab.brokers["a"], two.lab.brokers["a1"]
        await put(await two.client())
        await trio.sleep(10)
        with monkeypatch.context() as lagging:
            lagging.setattr(Slave, "_append", lambda *_: trio.sleep_forever)
            master.topics.update(queues("U", 5))
            write_no_records(lagging)  # the newer record never arrives
            master.topics.update(queues("U", 6))
            await trio.sleep(3)
        assert slave.topics.table["U"].write_queue_nums == 6
        stop_whole_copies(monkeypatch)
        slave.round.replication.slave.reconnect()
        await trio.sleep(10)
        assert slave.store.max_phy == master.store.max_phy
        assert slave.topics.table["U"].write_queue_nums == 6


async def test_new_groups_do_not_pile_up_while_the_disk_is_full(autojump_clock, monkeypatch):
    monkeypatch.setattr(change_writer, "DUE_MAX", 5)
    async with pair(auto_create_subscription_group_max=2) as two:
        await put(await two.client())
        master, created = two.lab.brokers["a"], 0
        master.host.disk.fail("write", errno.ENOSPC, path="commitlog/*", times=1000)
        for number in range(20):
            created += master.groups.find(f"g{number}") is not None
            await trio.sleep(0.1)
        assert 2 <= created <= 5
