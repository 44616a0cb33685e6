"""Settings belong to the group: a key that an operator changes reaches every broker, in manual groups and under elections."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.pair import pair
from simulated.broker.secured import ROOT, SECURED, user
from simulated.client.lab import pair as secured_pair
from simulated.failover.group import MODES, OK, group, until
from trmq.broker.membership.copies.table_follower import TableFollower
from trmq.broker.tables.log.change_reader import ChangeReader
from trmq.broker.tables.log.changes import ChangeDecoder
from trmq.broker.tables.offsets import OffsetEntry
from trmq.broker.tables.updates import SettingEntry, UpdateTable
from trmq.common.record import decode_records
from trmq.config import load_broker
from trmq.errors import RemoteRefused
from trmq.message import MEMBER_TOPIC_PREFIX
from trmq.wire.codes import RequestCode, ResponseCode

KEEP = {"fileReservedTime": "720"}
EXPIRES_AT_ONCE = {
    "file_reserved_time": 0,
    "mapped_file_size_commit_log": 8192,
    "clean_resource_interval": 100,
    "delete_when": ";".join(map(str, range(24))),
}


def hours(lab) -> set[int]:
    """The retention by which the cleaners of the running brokers work."""
    return {broker.store.config.reserve_ms // 3_600_000 for broker in lab.brokers.values()}


@pytest.fixture
def only_the_log(monkeypatch):
    monkeypatch.setattr(TableFollower, "copy_table", lambda *_: trio.lowlevel.checkpoint())


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_the_log_brings_a_setting_to_the_next_master_and_to_a_wiped_broker(mode, only_the_log, autojump_clock):
    async with group(mode) as made, made.lab.connect() as mq:
        old = await made.master()
        await mq.admin.update_broker_config(made.lab.address(old), KEEP | {"brokerPermission": "4"})
        made.crash(old, "disk")
        new = await made.master(but=old)
        assert await made.send(new, b"x") == [ResponseCode.NO_PERMISSION]
        await made.start(old)
        await until(lambda: hours(made.lab) == {720}, 20)


@pytest.mark.slow
async def test_a_new_master_deletes_nothing_by_the_retention_that_its_log_replaces(only_the_log, monkeypatch, autojump_clock):
    """The slaves have the record, but apply it only at their promotion. That takes long here, as with a slow disk."""
    apply = ChangeReader.apply

    async def late(reader, end, forget):
        if not reader._store.follows:
            await trio.sleep(0.5)
            await apply(reader, end, forget)

    async with group("vote", **EXPIRES_AT_ONCE) as made, made.lab.connect() as mq:
        old = await made.master()
        monkeypatch.setattr(ChangeReader, "apply", late)
        await mq.admin.update_broker_config(made.lab.address(old), KEEP)
        assert set(await made.send(old, *[b"x" * 1000] * 30)) == {OK}
        await trio.sleep(2)
        made.crash(old)
        new = await made.master(but=old)
        await trio.sleep(2)
        assert (made[new].config.file_reserved_time, made[new].store.min_phy) == (720, 0)


@pytest.mark.slow
async def test_a_round_of_the_cleaner_ends_when_the_retention_is_raised(autojump_clock):
    async with pair(slaves=0, broker_role="ASYNC_MASTER", **EXPIRES_AT_ONCE | {"clean_resource_interval": 60_000}) as made:
        broker, client = made.lab.brokers["a"], await made.client()
        for _ in range(60):
            await client.send("T", b"x" * 1000)
        broker.host.disk.latency = 0.05
        await until(lambda: broker.store.min_phy > 0, 70)
        assert (await client.ask(RequestCode.UPDATE_BROKER_CONFIG, None, b"fileReservedTime=720")).code == OK
        await trio.sleep(20)
        assert broker.store.min_phy <= 2 * 8192


async def test_a_setting_shares_no_record_with_changes_that_an_earlier_release_needs(autojump_clock):
    async with group("vote") as made:
        name = await made.master()
        master = made[name]
        await made.send(name, b"x")
        master.offsets.commit("before", "T", 0, 1)
        master.updates.set_for_group(KEEP)
        master.offsets.commit("after", "T", 0, 1)
        await master.round.changes.answer(None)
        decoder = ChangeDecoder(master.tables.by_kind)
        bodies = [one.body for one in decode_records(made.log(name)) if one.topic.startswith(MEMBER_TOPIC_PREFIX) and not one.queue_id]
        kinds = [[type(change) for change in decoder.decode(body)] for body in bodies]
        assert [one for one in kinds if SettingEntry in one] == [[SettingEntry]]
        assert sum(one.count(OffsetEntry) for one in kinds) == 2


async def test_a_manual_slave_has_a_setting_on_its_disk_before_the_answer(autojump_clock):
    async with pair() as made, made.lab.connect() as mq:
        await mq.admin.update_broker_config(made.lab.address("a"), KEEP)
        for name in "a", "a1":
            made.lab.world.host(f"broker-{name}").crash("power", kept="none")
        promoted = await made.slave(broker_role="SYNC_MASTER", broker_id=0)
        assert promoted.config.file_reserved_time == 720


async def test_a_manual_slave_that_was_down_gets_even_the_value_of_the_masters_file(autojump_clock, caplog):
    async with pair(slave={"file_reserved_time": 1}) as made, made.lab.connect() as mq:
        made.lab.crash("a1")
        await mq.admin.update_broker_config(made.lab.address("a"), {"fileReservedTime": "72"})
        assert any(one.name == "trmq.client" and "a slave does not have this change" in one.message for one in caplog.records)
        await mq.admin.change_role(made.lab.address("a"), "ASYNC_MASTER")
        await made.slave(file_reserved_time=1)
        await until(lambda: made.lab.brokers["a1"].config.file_reserved_time == 72, 10)
        assert made.lab.brokers["a1"].config.broker_role == "SLAVE", "the role is in the same file, and stays the master's own"


async def test_a_slave_passes_a_setting_on_keeps_its_name_servers_and_changes_only_itself_without_a_master(autojump_clock):
    async with pair(slaves=2) as made, made.lab.connect() as mq:
        lab, slave = made.lab, made.lab.address("a1")
        names = lab.brokers["a"].config.namesrv_addr
        await mq.admin.update_broker_config(slave, KEEP | {"namesrvAddr": f"{names};127.0.0.9:9876"})
        assert {lab.brokers[name].config.file_reserved_time for name in ("a", "a1", "a2")} == {720}
        assert [name for name, broker in lab.brokers.items() if broker.config.namesrv_addr != names] == ["a1"]
        lab.crash("a")
        await trio.sleep(1)
        await mq.admin.update_broker_config(slave, {"fileReservedTime": "100"})
        assert [lab.brokers[name].config.file_reserved_time for name in ("a1", "a2")] == [100, 720]
        await made.master()
        await until(lambda: lab.brokers["a1"].config.file_reserved_time == 720, 30)


async def test_an_elected_slave_without_a_master_refuses_a_setting(autojump_clock):
    async with group("vote") as made, made.lab.connect() as mq:
        left, other = made.others(master := await made.master())
        made.crash(master)
        made.crash(other)
        await trio.sleep(5)
        with pytest.raises(RemoteRefused, match=r"nothing was changed.*follows no master"):
            await mq.admin.update_broker_config(made.lab.address(left), KEEP)
        assert made[left].config.file_reserved_time == 72


async def test_a_slave_passes_a_setting_to_the_admin_port_in_the_name_and_with_the_address_of_its_caller(autojump_clock):
    keys = SECURED | {"admin_listen_port": 10920}
    async with secured_pair(slave=keys, **keys) as lab, lab.connect("admin", credentials=ROOT) as root:
        await root.admin.access.create_user("ops", user("ops").secret_key)
        await root.admin.access.allow("ops", "Cluster:*", "All", source_ips=[lab.world.host("desk").ip])
        async with lab.connect("desk", credentials=user("ops")) as mq:
            await mq.admin.update_broker_config(lab.address("a1"), KEEP)
        assert hours(lab) == {720}


@pytest.mark.slow
async def test_a_later_edit_of_a_file_counts_there_and_for_the_group_once_that_broker_is_the_master(autojump_clock):
    async with group("vote") as made, made.lab.connect() as mq:
        old = await made.master()
        edited = made.others(old)[0]
        await mq.admin.update_broker_config(made.lab.address(old), KEEP)
        await trio.sleep(15)  # the slaves save how far they have applied the log
        made.crash(edited)
        await made.start(edited, file_reserved_time=100)
        await made.settled()
        assert (made[old].config.file_reserved_time, made[edited].config.file_reserved_time) == (720, 100)
        await mq.admin.elections.transfer(made.lab.address(old), made.lab.address(edited))
        await until(lambda: hours(made.lab) == {100}, 10)


def table_of(text: bytes | None) -> tuple[UpdateTable, dict[str, object]]:
    values: dict[str, object] = {}
    return UpdateTable(load_broker(environment={}), text, lambda: 5, values.update), values


def test_a_copy_undoes_what_the_master_lacks_but_keeps_an_update_of_an_earlier_release():
    slave, values = table_of(b'{"fileReservedTime":{"value":"720","instead":"72","from":"default"}}')
    slave.take("brokerPermission", "4", 1)
    list(slave.replace(b"{}"))
    assert (values, list(slave.table)) == ({"broker_permission": 6}, ["fileReservedTime"])
    slave.publish()
    other, values = table_of(None)
    list(other.replace(b"".join(slave.encode())))
    assert values == {}, "a forgotten update of one broker must not become the group's"


@pytest.mark.parametrize(("key", "value"), [("keyOfANewerRelease", "1"), ("brokerPermission", "99"), ("brokerId", "0")])
def test_a_slave_leaves_out_a_setting_that_it_cannot_use(key, value):
    slave, values = table_of(None)
    slave.take(key, value, 1)
    assert (values, slave.table) == ({}, {})


async def test_a_slave_that_confirms_no_setting_does_not_make_an_earlier_client_time_out(monkeypatch, autojump_clock):
    """A slave of an earlier release is such a one, and that release's client waits 3 s."""
    async with pair() as made:
        await trio.sleep(2)
        monkeypatch.setattr(TableFollower, "_have_saved", lambda *_: trio.sleep_forever())
        answer = await (await made.client()).conn.request(RequestCode.UPDATE_BROKER_CONFIG, None, b"fileReservedTime=99", timeout=2)
        assert (answer.code, "a slave does not have this change" in answer.remark) == (OK, True)
