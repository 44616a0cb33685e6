"""A group's rate limit and its pause, with consumers of both protocols, in simulated time."""

import json
from collections import Counter
from contextlib import suppress

import pytest
import trio

from simulated.broker import harness, lite_helpers, popping
from simulated.broker.pair import Pair
from simulated.client import lab, static_rig
from simulated.failover import group as elected
from simulated.grpc_proxy.rig import running
from simulated.rates.rig import KINDS, Members, backlog, fill, shares
from trmq.broker.membership.copies.table_follower import TableFollower
from trmq.broker.services.clients.throttles import SLAVE_DEBT_MAX_S
from trmq.broker.serving.handlers.consume.pull import HeldPull
from trmq.broker.tables import groups
from trmq.errors import TrmqError
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import encode_response
from trmq.wire.headers.replica import ChargeRate, ChargeRateResponse, Join
from trmq.wire.limits import CONSUME_RATE, PAUSED_UNTIL, UNTIL_RESUMED
from trmq_specs.clause import checks


@pytest.mark.slow
@checks("P-RATE-1", "P-RATE-4")
@pytest.mark.parametrize("count", [1, 10])
@pytest.mark.parametrize("kind", KINDS)
async def test_a_group_limited_to_100_gets_90_to_110_and_its_members_get_equal_shares(autojump_clock, seed, kind, count):
    async with running(seed) as rig:
        await backlog(rig, 2500 if count == 1 else 5000, rate=100)
        members = Members(rig, kind, count)
        await trio.sleep(25 if kind == "orderly" and count > 1 else 3)  # until the members have their queues
        got = await members.during(5)
        assert 450 <= len(got) <= 550
        assert len(shares(got, "member")) == count
        assert min(shares(got, "member").values()) >= 400 / count
        assert len(shares(members.got, "queue")) == 10


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pull", "grpc-push"])
async def test_a_second_group_gets_each_message_at_once_and_arrivals_do_not_wake_the_limited_one(autojump_clock, seed, kind, monkeypatch):
    async def latencies(producer, other):
        found = []
        for _ in range(40):
            began, before = trio.current_time(), len(other.got)
            await producer.send("T", b"new")
            await trio.sleep(0.05)
            found += [one.at - began for one in other.got[before:]]
        return found

    async with running(seed) as rig, rig.mq.producer() as producer:
        await backlog(rig, 1000, queues=4)
        other = Members(rig, kind, group="other")
        await trio.sleep(5)
        alone = await latencies(producer, other)
        await rig.admin.limit_group("g", 100)
        limited = Members(rig, "pull", 4)
        await trio.sleep(2)
        looks, look = [], HeldPull.look
        monkeypatch.setattr(HeldPull, "look", lambda self, *args, **more: looks.append(self.header) or look(self, *args, **more))
        before = len(limited.got)
        beside = await latencies(producer, other)
        assert len(alone) == len(beside) == 40
        assert max(beside) <= max(alone) * 1.5
        assert 0 < sum(header.consumer_group == "g" for header in looks) <= (len(limited.got) - before) / 10 + 1  # once for each turn


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pull", "grpc-simple"])
async def test_nobody_starves_in_a_line_that_is_longer_than_a_request_waits(autojump_clock, seed, kind):
    """Forty readers get one turn a second, and each request ends after 15 or 20 s."""
    async with running(seed) as rig:
        await backlog(rig, 400, queues=40, rate=1)
        members = Members(rig, kind, 1 if kind == "pull" else 40)
        await trio.sleep(5)
        turns = shares(await members.during(125), "queue" if kind == "pull" else "member")
        assert len(turns) == 40
        assert max(turns.values()) - min(turns.values()) <= 1


@pytest.mark.slow
@checks("P-RATE-2")
@pytest.mark.parametrize("kind", KINDS)
async def test_a_pause_holds_waiting_consumers_and_ends_at_once_or_by_itself(autojump_clock, seed, kind):
    async with running(seed) as rig:
        await backlog(rig, 4, queues=2)
        members = Members(rig, kind)
        await trio.sleep(3)
        await fill(rig.mq, 2)  # from now on the kernel holds their pulls
        await trio.sleep(1)
        await rig.admin.pause_group("g")
        await fill(rig.mq, 20)
        assert await members.during(47) == []
        await rig.admin.resume_group("g")
        await trio.sleep(0.1)
        assert len(members.got) == 26

        await rig.admin.pause_group("g", seconds=37)
        await fill(rig.mq, 20)
        assert await members.during(36.9) == []
        assert len(await members.during(0.2)) == 20
        assert rig.cluster._nodes["a-0"].server.throttles.get("g") is None


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pull", "grpc-push"])
async def test_a_new_rate_applies_to_the_requests_that_are_held(autojump_clock, seed, kind):
    async with running(seed) as rig:
        await backlog(rig, 3000, queues=4, rate=1)
        members = Members(rig, kind, 2)
        await trio.sleep(3.5)
        await rig.admin.limit_group("g", 200)
        assert 180 <= await members.per_s(1) <= 240
        await rig.admin.limit_group("g", 10)
        assert 9 <= await members.per_s(5) <= 11
        await rig.admin.limit_group("g", None)
        await trio.sleep(2)
        assert len({one.body for one in members.got}) == 3000


async def test_a_batch_topic_counts_by_messages(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_topic("B", queues=1, attributes={"queue.type": "BatchCQ"})
        await rig.admin.create_group("g")
        await rig.admin.limit_group("g", 100)
        async with rig.mq.producer() as producer:
            for _ in range(60):
                await producer.send_batch("B", [producer.prepare("B", "x") for _ in range(25)])
        members = Members(rig, "pull", topic="B")
        await trio.sleep(2)
        assert 90 <= await members.per_s(10) <= 110


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pull", "grpc-simple"])
async def test_each_broker_group_gives_the_rate(autojump_clock, seed, kind):
    async with running(seed, groups=2) as rig:
        await backlog(rig, 2000, queues=2)
        assert await rig.admin.limit_group("g", 50) == ["a", "b"]
        members = Members(rig, kind, 2)
        await trio.sleep(3)
        got = await members.during(10)
        assert 900 <= len(got) <= 1100
        assert all(sum(one.body.startswith(broker) for one in got) <= 550 for broker in (b"a", b"b"))


@pytest.mark.slow
@checks("P-RATE-1", "P-RATE-2")
@pytest.mark.parametrize("mode", ["restart", "slave", "raft"])
async def test_limit_and_pause_hold_after_the_master_is_killed_at_once(autojump_clock, seed, mode):
    shape = {"restart": {}, "slave": {"slaves": 1, "role": "sync_master"}, "raft": {"mode": "raft"}}[mode]
    async with running(seed, **shape) as rig:
        await backlog(rig, 2000, queues=2)
        await rig.admin.create_group("paused")
        await rig.admin.limit_group("g", 20)
        limited = Members(rig, "pull")
        await trio.sleep(2)
        await rig.admin.pause_group("paused")
        master = await rig.cluster.master()
        await (rig.restart if mode == "restart" else rig.cluster.kill)(master)
        paused = [Members(rig, kind, group="paused") for kind in ("pull", "pop")]
        await trio.sleep(35)
        assert 18 <= await limited.per_s(10) <= 22
        assert [members.got for members in paused] == [[], []]


async def test_a_limited_group_is_not_sent_on_to_a_slave(autojump_clock):
    async with lab.pair(access_message_in_memory_max_ratio=0, slave_read_enable=True) as rig, rig.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_group("g")
        await fill(mq, 600)
        await mq.admin.limit_group("g", 100)
        await trio.sleep(1)
        served = {}
        for group in "g", "free":
            async with mq.consumer("T", group=group, from_where="first") as consumer:
                served[group] = {message.served_by for message in await lab.take(consumer, 300)}
        assert (len(served["g"]), len(served["free"])) == (1, 2)


async def test_a_new_slave_knows_a_pause_before_it_has_the_topic(autojump_clock, monkeypatch):
    async def late_for_groups(self, followed):
        if followed.table.path == groups.PATH:
            await trio.sleep(5)
        await bring_up_to_date(self, followed)

    bring_up_to_date = TableFollower._bring_up_to_date
    monkeypatch.setattr(TableFollower, "_bring_up_to_date", late_for_groups)
    async with lab.running("a") as rig, rig.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_group("g")
        await fill(mq, 3)
        await mq.admin.pause_group("g")
        slave = await rig.start_slave(slave_read_enable=True)
        client = await Pair(rig).client("a1")
        with trio.fail_after(10):
            while "T" not in slave.topics:
                await trio.sleep(0.1)
        assert not (await client.pull()).body


async def test_the_older_parts_of_a_static_topic_are_paused_and_limited_too(autojump_clock):
    async with lab.running("a", "b") as rig, rig.connect() as mq:
        sent = await static_rig.three_parts(await static_rig.created(rig), mq)
        await mq.admin.create_group("g")
        await mq.admin.pause_group("g", seconds=20)
        await mq.admin.limit_group("g", 1)
        began = trio.current_time()
        async with mq.consumer("S", group="g") as consumer:
            got = await lab.take(consumer, 1)
            assert trio.current_time() - began > 19.5
            assert rig.brokers["a"].stats.missed < 100  # the consumer has not asked without a break
            got += await lab.take(consumer, 5, within=10)
        assert [message.offset for message in got] == sent
        assert trio.current_time() - began > 22


# --- on a bare connection


async def limit(client, **attributes):
    names = {"rate": CONSUME_RATE, "until": PAUSED_UNTIL}
    body = {"groupName": "g", "attributes": {f"+{names[name]}": str(value) for name, value in attributes.items()}}
    return await client.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, json.dumps(body).encode())


async def test_a_paused_pull_is_told_nothing_new_and_keeps_its_offset_and_its_commit(autojump_clock):
    async with harness.running() as rig:
        client = await rig.client()
        await popping.fill(client, 5)
        await client.pull(max_msg_nums=2)
        await limit(client, until=UNTIL_RESUMED)
        began = trio.current_time()
        answer = await client.pull(offset=2, sys_flag=7, commit_offset=2)
        assert (answer.code, harness.numbers(answer), answer.body) == (ResponseCode.PULL_NOT_FOUND, (0, 2, 0, 5), b"")
        assert trio.current_time() - began == pytest.approx(15, abs=0.1)
        assert rig.broker.offsets.query("g", "T", 0) == 2
        assert (await client.pull(offset=99)).code == ResponseCode.PULL_OFFSET_MOVED
        assert (await popping.ask(client, RequestCode.NOTIFICATION, bornTime=0)).ext["hasMsg"] == "false"
        assert (await popping.ask(client, RequestCode.PEEK_MESSAGE)).code == ResponseCode.SUCCESS


async def test_a_consumer_that_polls_its_queues_without_waiting_gets_the_rate_from_all_of_them(autojump_clock):
    async with harness.running() as rig:
        client, offsets = await rig.client(), [0] * 4
        for queue_id in range(4):
            await popping.fill(client, 60, queue_id=queue_id)
        await limit(client, rate=20)
        with trio.move_on_after(10):
            while True:
                for queue_id, offset in enumerate(offsets):
                    offsets[queue_id] = harness.numbers(await client.pull(offset=offset, queue_id=queue_id, sys_flag=4))[1]
        assert all(45 <= offset <= 55 for offset in offsets)


async def test_a_lite_consumer_is_limited_and_paused(autojump_clock):
    async with harness.running() as rig:
        client = await lite_helpers.prepared(await rig.client())
        await lite_helpers.send(client, *(f"{name}{number}" for name in "abcdefghij" for number in range(10)))
        await lite_helpers.control(client, *"abcdefghij")
        await limit(client, rate=10, until=rig.broker.now_ms() + 30_000)
        began = trio.current_time()
        assert await lite_helpers.pop(client, pollTime=20_000) == []
        bodies = await lite_helpers.drain(client, 100, pollTime=20_000)
        assert len(set(bodies)) == 100
        assert 39 <= trio.current_time() - began <= 41


async def test_a_paused_group_keeps_nothing_of_the_requests_that_have_ended(autojump_clock):
    async with harness.running() as rig:
        client = await rig.client()
        await popping.fill(client, 1)
        await limit(client, until=UNTIL_RESUMED)
        for _ in range(300):
            await client.pull(sys_flag=6, suspend_timeout_millis=100)
        assert len(rig.broker.throttles.table["g"]._line) < 100
        assert len(rig.broker.holds._alarms) == 1


@pytest.mark.parametrize("rate", ["0", "-1", "1.5", "many", "10000000000"])
async def test_a_broker_refuses_a_rate_that_is_none(autojump_clock, rate):
    async with harness.running() as rig:
        answer = await limit(await rig.client(), rate=rate)
        assert (answer.code, "a number from 1 to" in answer.remark) == (ResponseCode.INVALID_PARAMETER, True)


# --- at several brokers of one broker group


async def test_master_and_slave_share_the_rate_of_a_group(autojump_clock):
    async def read(client):
        with trio.move_on_after(10):
            while True:
                got.extend(harness.bodies(await client.pull()))
                await trio.sleep(0.05)

    got = []
    async with lab.pair(slave_read_enable=True) as rig, rig.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_group("g")
        await fill(mq, 32)
        await mq.admin.limit_group("g", 10)
        await trio.sleep(1)
        async with trio.open_nursery() as nursery:
            for name in "a", "a1":
                nursery.start_soon(read, await Pair(rig).client(name))
    assert len(got) <= 11 * (10 + 2)  # the rate and a tenth, with a burst of 2 s


async def limited_readers(rig, mq, names, rate=50):
    """Limit the group, and start a reader at each of these brokers. Returns a function that measures their rates."""

    async def read(name, client):
        with suppress(TrmqError):  # a test may stop its broker
            while True:
                answer = await client.pull()
                got[name] += len(harness.bodies(answer))
                await trio.sleep(0.001)

    async def rates(seconds=10):
        got.clear()
        await trio.sleep(seconds)
        return [got[name] / seconds for name in names]

    got = Counter()
    await mq.admin.create_topic("T", queues=1)
    await mq.admin.create_group("g")
    await fill(mq, 32)
    await mq.admin.limit_group("g", rate)
    await trio.sleep(1)
    for name in names:
        rig.nursery.start_soon(read, name, await Pair(rig).client(name))
    await trio.sleep(2)
    return rates


@pytest.mark.parametrize("rate", [5, 50, 1000])
@pytest.mark.parametrize("names", [["a1"], ["a", "a1"], ["a1", "a2"], ["a", "a1", "a2"]], ids="+".join)
async def test_the_brokers_give_one_rate_together_and_none_starves(autojump_clock, seed, names, rate):
    async with lab.pair(seed=seed, slave_read_enable=True) as rig, rig.connect() as mq:
        await rig.start_slave(2)
        measure = await limited_readers(rig, mq, names, rate)
        rates = await measure()
        assert 0.9 * rate <= sum(rates) <= 1.1 * rate
        assert min(rates) >= rate / len(names) / 2


@pytest.mark.parametrize("fault", ["crash", "cut", "pause"])
async def test_a_slave_gives_the_whole_rate_without_its_master_and_leaves_no_debt(autojump_clock, seed, fault):
    async with lab.pair(seed=seed, slave_read_enable=True) as rig, rig.connect() as mq:
        measure = await limited_readers(rig, mq, ["a1"])
        master = rig.world.host("broker-a")
        {"crash": rig.crash, "cut": lambda: rig.world.net.cut("broker-a", "broker-a1"), "pause": master.pause}[fault]()
        assert 45 <= sum(await measure(8)) <= 55
        rig.world.net.heal()
        if fault == "pause":
            master.resume()
        assert 45 <= sum(await measure(8)) <= 55


async def test_a_master_of_an_earlier_release_gets_one_report(autojump_clock, monkeypatch):
    def refuse(round_, conn, command):
        reports.append(command)
        return encode_response(command, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)

    reports = []
    async with lab.pair(slave_read_enable=True) as rig, rig.connect() as mq:
        monkeypatch.setitem(rig.brokers["a"].round.handlers, RequestCode.TRMQ_CHARGE_RATE, refuse)
        measure = await limited_readers(rig, mq, ["a1"])
        assert 45 <= sum(await measure()) <= 55
        assert len(reports) <= 2  # a second one may have waited behind the first


async def report(rig, rate, messages, slave="a1"):
    """Send a report on the slave's own connection to its master. Returns the wait in the answer, in milliseconds."""
    conn = await rig.brokers[slave].role._joining.connection()
    answer = await conn.request(RequestCode.TRMQ_CHARGE_RATE, ChargeRate("g", rate, messages), timeout=3)
    assert answer.code == ResponseCode.SUCCESS
    return answer.header(ChargeRateResponse).wait_ms


async def test_deliveries_under_a_former_rate_cost_nothing_of_a_lower_one(autojump_clock):
    async with lab.pair(slave_read_enable=True) as rig, rig.connect() as mq:
        await limited_readers(rig, mq, [], rate=1)
        for rate, messages, wait_ms in (1000, 100, 0), (0, 100, 0), (1, -5, 0), (1, 2, 1750):
            assert await report(rig, rate, messages) == wait_ms


@pytest.mark.parametrize("admin_port", [0, 10999])
@pytest.mark.parametrize("joins_as", [None, 7])
async def test_only_a_slave_that_replicates_may_report(autojump_clock, joins_as, admin_port):
    async with lab.pair(slave_read_enable=True, admin_listen_port=admin_port) as rig, rig.connect() as mq:
        measure = await limited_readers(rig, mq, ["a", "a1"])
        master = rig.brokers["a"]
        client = await Pair(rig).client(name="other")
        if joins_as is not None:
            join = Join(
                cluster_name=master.config.broker_cluster_name,
                broker_name="a",
                broker_id=joins_as,
                broker_addr="127.0.0.9:1",
                store_id="other",
                segment_size=master.store.log.segment_size,
                min_offset=0,
                max_offset=0,
            )
            assert (await client.ask(RequestCode.TRMQ_JOIN, join)).code == ResponseCode.SUCCESS
        for sender in client, await Pair(rig).client("a1"):
            answer = await sender.ask(RequestCode.TRMQ_CHARGE_RATE, ChargeRate("g", 50, 10**12))
            assert answer.code == ResponseCode.NO_PERMISSION
        assert 45 <= sum(await measure(4)) <= 55


@pytest.mark.parametrize("mode", elected.MODES)
async def test_an_elected_master_accepts_the_reports_of_its_slaves(autojump_clock, mode):
    async with elected.group(mode) as made:
        master = await made.master()
        await trio.sleep(5)
        for slave in made.others(master):
            assert await report(made.lab, 50, 1, slave) == 0


async def test_a_huge_report_costs_only_a_few_seconds_of_the_rate(autojump_clock):
    async with lab.pair(slave_read_enable=True) as rig, rig.connect() as mq:
        measure = await limited_readers(rig, mq, ["a", "a1"])
        assert await report(rig, 50, 10**12) == SLAVE_DEBT_MAX_S * 1000
        await trio.sleep(SLAVE_DEBT_MAX_S + 2)
        rates = await measure()
        assert 45 <= sum(rates) <= 55
        assert min(rates) >= 12


@pytest.mark.parametrize("pause_s", [0.05, 1, SLAVE_DEBT_MAX_S, SLAVE_DEBT_MAX_S + 1.2])
async def test_repeated_reports_do_not_starve_the_consumers_of_the_master(autojump_clock, pause_s):
    async def keep_reporting():
        while True:
            assert await report(rig, 50, 10**12) <= (SLAVE_DEBT_MAX_S + 1) * 1000
            await trio.sleep(pause_s)

    async with lab.pair(slave_read_enable=True) as rig, rig.connect() as mq, trio.open_nursery() as nursery:
        measure = await limited_readers(rig, mq, ["a"])
        nursery.start_soon(keep_reporting)
        assert 50 / 6 <= sum(await measure(30)) <= 50
        nursery.cancel_scope.cancel()
