"""Under elections, the log carries the changes of topics, groups, offsets and the delay progress."""

from __future__ import annotations

import errno

import pytest
import trio

from simulated.broker.harness import Client
from simulated.failover.group import MODES, OK, Group, group, until
from simulated.failover.table_changes import change_everything, commit, done, tables
from trmq.broker.membership.copies.table_follower import TableFollower
from trmq.broker.services.changes.elected import NEW_SLAVE_S
from trmq.broker.tables.log import change_reader
from trmq.broker.tables.log.changes import log_topic
from trmq.host import WouldBlock
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode as Code
from trmq.wire.codes import ResponseCode
from trmq.wire.command import encode_request
from trmq.wire.headers.admin import DeleteSubscriptionGroup, DeleteTopic
from trmq.wire.headers.pull import UpdateConsumerOffset


@pytest.fixture
def only_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """Slaves copy no whole tables."""

    async def nothing(*_: object) -> None: ...

    monkeypatch.setattr(TableFollower, "copy_table", nothing)


async def begin(made: Group) -> tuple[str, Client]:
    """The master has three messages in topic T, and the group g."""
    master = await made.master()
    await until(lambda: made[master].round.replication.replicas.connected == len(made.names) - 1, 5)
    assert await made.send(master, b"1", b"2", b"3") == [OK] * 3
    client = await made.client(master)
    await done(client, Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, encode_body(SubscriptionGroupConfig("g", retry_max_times=3)))
    return master, client


@pytest.mark.slow
@pytest.mark.usefixtures("only_the_log")
@pytest.mark.parametrize("mode", MODES)
async def test_a_new_master_has_every_answered_change(autojump_clock, mode, seed):
    async with group(mode, seed=seed) as made:
        old, client = await begin(made)
        await change_everything(client)
        before = tables(made, old)
        made.crash(old)
        new = await made.master()
        assert tables(made, new) == before
        assert made[new].offsets.resets == {"T@h": {0: 1}}


@pytest.mark.usefixtures("only_the_log")
async def test_a_topic_is_in_the_log_before_its_first_message(autojump_clock):
    async with group("vote") as made:
        master = await made.master()
        await made.send(master, b"first")
        assert made.log(master).index(b'["topic","T"') < made.log(master).index(b"first")
        assert (await (await made.client(master)).send(log_topic(made[master].config), b"[]")).code == ResponseCode.NO_PERMISSION


@pytest.mark.usefixtures("only_the_log")
async def test_deletions_survive_and_spare_what_came_after_them(autojump_clock, seed):
    async with group("vote", seed=seed) as made:
        old, client = await begin(made)
        await change_everything(client)
        await done(client, Code.DELETE_TOPIC_IN_BROKER, DeleteTopic("made-by-a-send"))
        await done(client, Code.DELETE_TOPIC_IN_BROKER, DeleteTopic("T"))
        await made.send(old, b"again")
        assert [await commit(client, 1), await commit(client, 1, "h")] == [OK, OK]
        await done(client, Code.DELETE_SUBSCRIPTIONGROUP, DeleteSubscriptionGroup("g", True))
        before = tables(made, old)
        made.crash(old)
        new = await made.master()
        assert tables(made, new) == before
        assert (made[new].offsets.table, await made.read(new)) == ({"T@h": {0: 1}}, [b"again"])


@pytest.mark.slow
async def test_a_master_that_is_cut_off_confirms_no_change_and_deletes_nothing(autojump_clock):
    async with group("vote", slave_timeout=100) as made:
        old, client = await begin(made)
        made.cut(old)
        assert await commit(client, 1) == ResponseCode.SYSTEM_ERROR
        answer = await client.ask(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, encode_body(SubscriptionGroupConfig("lost")))
        assert "a failover may undo it" in (answer.remark or "")
        assert "nothing was changed" in ((await client.ask(Code.DELETE_TOPIC_IN_BROKER, DeleteTopic("T"))).remark or "")
        new = await made.master(but=old)
        assert await commit(await made.client(new), 2) == OK
        made.world.net.heal()
        await made.settled()
        assert tables(made, old) == tables(made, new)
        assert await made.read(old) == [b"1", b"2", b"3"]


@pytest.mark.usefixtures("only_the_log")
async def test_commits_without_an_answer_are_gathered_and_a_stop_writes_the_last(autojump_clock):
    async with group("vote") as made:
        old, client = await begin(made)
        await client.pull()
        await client.commit("g", "T", 0, 0)
        await trio.sleep(0.1)
        for offset in (1, 2):
            await client.commit("g", "T", 0, offset)
        await trio.sleep(3)
        assert made.log(old).count(b'["offset","T@g"') == 2
        assert [made[name].offsets.query("g", "T", 0) for name in made.names] == [2] * 3
        await client.commit("g", "T", 0, 3)
        made[old].stop()
        assert made[await made.master(but=old)].offsets.query("g", "T", 0) == 3


@pytest.mark.usefixtures("only_the_log")
async def test_a_new_master_does_not_deliver_a_delayed_message_again(autojump_clock):
    async with group("vote") as made:
        old, client = await begin(made)
        await client.send("T", b"late", {"DELAY": "1"})
        await trio.sleep(1.2)
        made.crash(old)
        new = await made.master()
        await trio.sleep(1.2)
        assert await made.read(new) == [b"1", b"2", b"3", b"late"]


@pytest.mark.usefixtures("only_the_log")
async def test_a_slave_that_skips_the_old_records_gets_all_entries(autojump_clock):
    async with group("controller", size=2, start=False, mapped_file_size_commit_log=1 << 14, in_sync_replicas=1) as made:
        await made.start("0")
        await until(lambda: not made["0"].is_slave, 5)
        await trio.sleep(0.1)
        await made.send("0", b"1", b"2")
        client = await made.client("0")
        await client.heartbeat("g")
        await change_everything(client)
        await made.send("0", bytes(15_000), b"3")
        await made.start("1", sync_from_last_file=True, async_learner=True)
        await trio.sleep(1)
        assert made["1"].store.min_phy > 0
        assert tables(made, "1") == tables(made, "0")


@pytest.mark.slow
async def test_the_saved_position_is_never_ahead_of_the_saved_tables(autojump_clock, monkeypatch, seed):
    monkeypatch.setattr(change_reader, "SAVE_S", 0.2)
    async with group("vote", seed=seed, flush_disk_type="SYNC_FLUSH") as made:
        old, client = await begin(made)
        for offset in (1, 2):
            assert await commit(client, offset) == OK
            await trio.sleep(1)
        saved = [int(made.world.host(f"broker-{name}").disk.peek(change_reader.PATH)) for name in made.names]
        assert saved == [made[old].store.max_phy] * 3
        for name in made.names:
            made.crash(name, "power", kept="none")
        for name in made.others(old):
            await made.start(name)
        assert made[await made.master()].offsets.query("g", "T", 0) == 2


async def test_old_records_do_not_undo_the_changes_of_a_time_without_elections(autojump_clock):
    async with group("controller", size=2) as made:
        old, client = await begin(made)
        assert await commit(client, 1) == OK
        await trio.sleep(0.1)
        for name in made.names:
            made.crash(name)
        await made.start(old, enable_controller_mode=False)
        await done(await made.client(old), Code.DELETE_SUBSCRIPTIONGROUP, DeleteSubscriptionGroup("g", True))
        made.crash(old)
        await made.start(old)
        await until(lambda: not made[old].is_slave, 10)
        assert (made[old].groups.get("g"), made[old].offsets.table) == (None, {})


async def consume_and_leave_behind(made: Group, properties: dict[str, str]) -> None:
    """Broker 0 has a consumed message of T, and then begins its second segment."""
    await made.start("0")
    await until(lambda: not made["0"].is_slave, 5)
    await trio.sleep(0.1)
    client = await made.client("0")
    await client.heartbeat("g")
    await client.send("T", b"old", properties)
    await trio.sleep(6)
    await client.pull()
    assert await commit(client, 1) == OK
    await client.send("U", bytes(16_000))


async def start_without_the_queue(made: Group, name: str, *, learns_s: float) -> None:
    await made.start(name, sync_from_last_file=True, async_learner=True)
    await trio.sleep(learns_s)
    made[name].opened.group_file.note_whole()  # as if retention had deleted the queue's records; else this broker would serve no client
    await made[name].opened.group_file.save()
    made.crash(name)
    await made.start(name)  # no longer a learner, so it can be elected


@pytest.mark.slow
@pytest.mark.parametrize("delayed", [False, True])
async def test_old_records_skip_no_message_of_a_queue_that_began_again(autojump_clock, delayed):
    """The new master lacks the queue, and restarts before it has saved its position."""
    properties = {"DELAY": "2"} if delayed else {}
    async with group("controller", size=2, start=False, mapped_file_size_commit_log=1 << 14, in_sync_replicas=1) as made:
        await consume_and_leave_behind(made, properties)
        await start_without_the_queue(made, "1", learns_s=1)
        await made.master()
        await trio.sleep(1)
        made.crash("0")
        await until(lambda: not made["1"].is_slave, 5)
        await trio.sleep(1)
        assert (await (await made.client("1")).send("T", b"new", properties)).code == OK
        made.crash("1")
        await made.start("1")
        await until(lambda: not made["1"].is_slave, 10)
        await trio.sleep(6)
        assert (await made.read("1"), made["1"].offsets.query("g", "T", 0)) == ([b"new"], 0)


@pytest.mark.slow
@pytest.mark.parametrize("delayed", [False, True])
async def test_offsets_that_an_earlier_start_has_lowered_get_a_record_too(autojump_clock, delayed):
    """Broker 1 lowers them, restarts, and is elected. Broker 2 applies the old records again at its next start."""
    properties = {"DELAY": "2"} if delayed else {}
    async with group("controller", start=False, mapped_file_size_commit_log=1 << 14, in_sync_replicas=1) as made:
        await consume_and_leave_behind(made, properties)
        await start_without_the_queue(made, "1", learns_s=change_reader.SAVE_S + 1)
        await start_without_the_queue(made, "2", learns_s=0)
        made.cut("0")
        made.cut("1", "n0")
        for name in made.names:
            made.crash(name)
        await made.start("1")
        made.crash("1")
        made.world.net.heal()
        await made.start("1")
        await until(lambda: not made["1"].is_slave, 10)
        await made.start("2")
        await made.master()
        assert (await (await made.client("1")).send("T", b"new", properties)).code == OK
        made.crash("2")
        made.crash("1")
        await made.start("2")
        await until(lambda: not made["2"].is_slave, 10)
        await trio.sleep(6)
        assert (await made.read("2"), made["2"].offsets.query("g", "T", 0)) == ([b"new"], 0)


@pytest.mark.usefixtures("only_the_log")
async def test_a_repeated_deletion_is_written_though_the_master_has_it_already(autojump_clock):
    async with group("vote") as made:
        old, client = await begin(made)
        del made[old].groups.table["g"], made[old].topics.table["T"]  # as after a truncation of the first deletion's record
        await done(client, Code.DELETE_SUBSCRIPTIONGROUP, DeleteSubscriptionGroup("g", False))
        await done(client, Code.DELETE_TOPIC_IN_BROKER, DeleteTopic("T"))
        made.crash(old)
        new = made[await made.master()]
        assert (new.groups.get("g"), new.topics.get("T")) == (None, None)


async def test_a_deletion_is_in_the_log_before_the_next_message_of_its_topic(autojump_clock, monkeypatch):
    async with group("vote") as made:
        old, client = await begin(made)
        with monkeypatch.context() as patch:  # the majority is away for a moment, just after the deletion's check
            made[old].metadata.on_mark = lambda path: patch.setattr(made[old].failover.serving.rule, "transferring", True)
            assert (await client.ask(Code.DELETE_TOPIC_IN_BROKER, DeleteTopic("T"))).code == ResponseCode.SYSTEM_ERROR
            made[old].metadata.on_mark = None
            await trio.sleep(0.3)
        assert await made.send(old, b"next life") == [OK]
        assert b'["deletion","T"' in made.log(old).partition(b"next life")[0]


@pytest.mark.slow
@pytest.mark.usefixtures("only_the_log")
async def test_a_commit_that_a_full_disk_refused_is_written_later(autojump_clock):
    async with group("vote") as made:
        old, client = await begin(made)
        assert await commit(client, 1) == OK
        await trio.sleep(2)
        made[old].host.disk.fail("write", errno.ENOSPC, path="commitlog/*")
        assert await commit(client, 2) != OK
        await client.commit("g", "T", 0, 2)
        await trio.sleep(2)
        assert [made[name].offsets.query("g", "T", 0) for name in made.names] == [2] * 3


async def test_an_empty_slave_does_not_wait_for_a_commit_that_needs_it(autojump_clock):
    async with group("vote") as made:
        old, _ = await begin(made)
        made.crash(old)
        new = await made.master()  # it has admitted no empty slave yet
        (slave,) = set(made.names) - {old, new}
        made[slave].host.pause()
        made[new].failover.serving.rule.refusal = lambda: "too few replicas are connected"
        with pytest.raises(WouldBlock) as blocked:
            made[new].round.changes.prepare_for_empty_slave(from_last_file=False)
        with trio.fail_after(NEW_SLAVE_S / 4):
            await blocked.value.over()
        made[slave].host.resume()


async def test_the_repeated_commits_of_an_idle_go_consumer_get_no_records(autojump_clock):
    async with group("vote") as made:
        master, client = await begin(made)
        ends = []
        for _ in range(3):
            client.conn.post(encode_request(Code.UPDATE_CONSUMER_OFFSET, 0, UpdateConsumerOffset("g", "T", 0, 1), language="GO"))
            await trio.sleep(5)
            ends.append(made[master].store.max_phy)
        assert ends[0] == ends[-1]
        assert {made[name].offsets.query("g", "T", 0) for name in made.names} == {1}


async def test_a_group_whose_disks_are_too_full_for_sends_takes_a_commit(autojump_clock):
    async with group("vote") as made:
        _, client = await begin(made)
        for name in made.names:
            made[name].store.refuse_writes = "the disk is nearly full"
        code = await commit(client, 1)
    assert code == OK
