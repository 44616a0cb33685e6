"""The values of a broker's metrics and its readiness, in the simulated world."""

import errno
from math import inf

import pytest
import trio

from process.metrics.scraping import scrape
from simulated.broker.harness import running
from simulated.broker.pair import pair
from simulated.broker.popping import ack, fill, pop
from simulated.failover.group import MODES, group, until
from simulated.kernel.frames import fields, frame, ordinary
from simulated.kernel.paths import RawPeer
from trmq.broker.service import Broker
from trmq.broker.serving.switching.hand_over import transfer
from trmq.metrics.broker.source import BrokerSource
from trmq.metrics.broker.storage import DiskForecast
from trmq.wire.codes import RequestCode

REQUESTS = "rocketmq_rpc_latency_milliseconds_count"


@pytest.fixture(autouse=True)
def with_sources(monkeypatch):
    make = Broker.__init__

    def with_source(broker, *arguments):
        make(broker, *arguments)
        broker.source = BrokerSource(broker)

    monkeypatch.setattr(Broker, "__init__", with_source)


async def lag(broker):
    found = await scrape(broker.source)
    counts = [found(f"rocketmq_consumer_{what}_messages", consumer_group="g", topic="T") for what in ("lag", "inflight", "ready")]
    return counts + [round(found(f"rocketmq_consumer_{what}_latency_milliseconds", topic="T") / 1000) for what in ("lag", "queueing")]


async def test_pipelined_sends_count_for_their_own_topics(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        for _ in range(2):  # the first sends create the topics
            async with trio.open_nursery() as nursery:
                for topic, size in [("T", 10), ("U", 2000), ("T", 10)]:
                    nursery.start_soon(client.send, topic, bytes(size))
        pulled = await client.pull("U")
        found = await scrape(lab.broker.source)
        assert [found("rocketmq_messages_in_total", topic=topic, message_type="normal") for topic in "TU"] == [4, 2]
        assert [found("rocketmq_message_size_bucket", le=bound) for bound in ("1024.0", "4096.0", "+Inf")] == [4, 6, 6]
        assert found("rocketmq_throughput_in_total", topic="U") == found("rocketmq_throughput_out_total") == len(pulled.body)
        assert found(REQUESTS, request_code="send_message_v2", response_code="success") == 6
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "U"})
        assert not [one for one in (await scrape(lab.broker.source)).samples if one.labels.get("topic") == "U"]


async def test_each_kind_of_answer_is_counted_once_with_its_code(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await client.send()
        await client.pull("absent")
        for offset in 0, 0, 1:
            await client.pull(offset=offset, suspend_timeout_millis=0)
        await client.commit("g", "T", 0, 0)
        await client.ask(RequestCode.GET_CONSUME_STATS, {"consumerGroup": "g"})
        await client.ask(RequestCode.QUERY_CONSUME_TIME_SPAN, {"group": "g", "topic": "absent"})
        await client.ask(RequestCode.TRMQ_CHANGE_ROLE, {"brokerRole": "SLAVE", "brokerId": "0"})
        for code in range(20_000, 20_005):
            await client.ask(code)
        found = (await scrape(lab.broker.source)).all(REQUESTS)
        assert {(one.labels["request_code"], one.labels["response_code"]): one.value for one in found} == {
            ("send_message_v2", "success"): 1,
            ("update_consumer_offset", ""): 1,
            ("get_broker_runtime_info", "success"): 1,  # `commit` waits with it
            ("pull_message", "success"): 2,
            ("pull_message", "pull_not_found"): 1,
            ("pull_message", "topic_not_exist"): 1,
            ("get_consume_stats", "success"): 1,
            ("query_consume_time_span", "topic_not_exist"): 1,
            ("trmq_change_role", "no_permission"): 1,
            ("unknown", "request_code_not_supported"): 5,
        }


async def test_each_send_of_a_run_counts_with_its_answer(autojump_clock):
    def sends(count, **options):
        return b"".join(frame(number, fields("T", 0, ordinary(number)), **options) for number in range(count))

    async with running(broker_role="SYNC_MASTER") as lab:
        peer = RawPeer(lab)
        await peer.ask(sends(1))
        await peer.ask(sends(3, form="binary") + sends(2, flag=2) + sends(3))
        lab.disk.fail("write", errno.ENOSPC, path="commitlog/*")
        await peer.ask(sends(4))
        found = {one.labels["response_code"]: one.value for one in (await scrape(lab.broker.source)).all(REQUESTS)}
        assert found == {"slave_not_available": 7, "": 2, "service_not_available": 4}


async def test_lag_of_a_group_that_pulls(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        for _ in range(5):
            await client.send()
            await trio.sleep(10)
        await client.pull(offset=1, max_msg_nums=1)
        await client.commit("g", "T", 0, 1)
        await client.heartbeat("g", {"T": "*"})
        assert await lag(lab.broker) == [4, 1, 3, 40, 30]
        await trio.sleep(10)
        assert await lag(lab.broker) == [4, 1, 3, 50, 40]
        await client.commit("g", "T", 0, 5)
        await trio.sleep(1)
        assert await lag(lab.broker) == [0] * 5


async def test_a_topic_has_lag_unless_all_members_have_left_it(autojump_clock):
    async with running() as lab:
        client, other = await lab.client(), await lab.client("other")
        await fill(client, 5)
        await client.heartbeat("g", {"T": "*"})
        await client.commit("g", "T", 0, 1)
        assert (await lag(lab.broker))[0] == 4
        await client.heartbeat("g", {"U": "*"})
        assert not (await scrape(lab.broker.source)).all("rocketmq_consumer_lag_messages", topic="T")
        await other.heartbeat("g", {"T": "*"})
        await client.heartbeat("g", {"U": "*"})
        await trio.sleep(1)
        assert (await lag(lab.broker))[0] == 4


async def test_groups_that_keep_moving_take_turns_for_their_ages(autojump_clock, monkeypatch):
    monkeypatch.setattr("trmq.broker.serving.reports.group_state.READS_MAX", 1)
    async with running() as lab:
        await fill(await lab.client(), 5)
        ages = []
        for offset in range(4):
            await trio.sleep(10)
            lab.broker.offsets.table |= {f"T@{name}": {0: offset} for name in "abc"}
            found = (await scrape(lab.broker.source)).all("rocketmq_consumer_lag_latency_milliseconds", topic="T")
            ages.append({one.labels["consumer_group"]: round(one.value / 1000) for one in found})
        assert ages == [{"a": 10}, {"a": 10, "b": 20}, {"a": 10, "b": 20, "c": 30}, {"a": 40, "b": 20, "c": 30}]


async def test_acks_behind_a_stuck_message_are_no_lag(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await fill(client, 5)
        for one in (await pop(client, maxMsgNums=4))[1:]:
            await ack(client, one)
        assert (await lag(lab.broker))[:3] == [2, 1, 1]
        await trio.sleep(11)
        assert (await lag(lab.broker))[:4] == [2, 0, 2, 11]


async def test_timers_count_for_their_topic(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        for seconds in "5", "5", "500":
            await client.send(properties={"TIMER_DELAY_SEC": seconds})
        await trio.sleep(10)
        found = await scrape(lab.broker.source)
        assert [found(f"rocketmq_timer_{way}_total", topic="T") for way in ("enqueue", "dequeue")] == [3, 2]
        assert (found("rocketmq_timing_messages"), found("rocketmq_delay_message_latency_seconds_bucket", le="60.0")) == (1, 2)


async def test_a_silent_slave_shows_in_lag_and_in_the_codes_of_sends(autojump_clock):
    async with pair() as both:
        client, master = await both.client(), both.lab.brokers["a"]
        await client.send()
        await trio.sleep(60)
        assert (await scrape(master.source))("trmq_replication_lag_seconds", slave="1") == 0
        end, began = master.store.max_phy, trio.current_time()
        both.lab.world.net.cut("broker-a", "broker-a1")
        async with trio.open_nursery() as nursery:
            for waits in "true", "true", "false":
                nursery.start_soon(client.send, "T", b"x", {"WAIT": waits})
        found = await scrape(master.source)
        assert found("trmq_replication_lag_bytes") == master.store.max_phy - end
        assert found("trmq_replication_lag_seconds") == pytest.approx(trio.current_time() - began, abs=0.1)
        assert [found(REQUESTS, request_code="send_message_v2", response_code=code) for code in ("success", "flush_slave_timeout")] == [
            2,
            2,
        ]
        assert found("rocketmq_rpc_latency_milliseconds_bucket", response_code="flush_slave_timeout", le="2000.0") == 0


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_a_returning_broker_is_ready_only_with_the_log_that_it_missed(mode, monkeypatch, autojump_clock):
    async with group(mode) as brokers:
        first = await brokers.master()
        await brokers.settled()
        assert [brokers[name].source.problem() for name in brokers.names] == [""] * 3
        brokers.crash(first)
        master = brokers[second := await brokers.master(but=first, within=60)]
        await brokers.send(second, *[bytes(5000)] * 20)
        found = await scrape(master.source)
        assert [found(f"trmq_{name}") for name in ("master", "elections_total", "replicas_in_sync")] == [1, 2, 2]
        end, seen, attach = master.store.max_phy, [], Broker._attach

        class Watch(trio.abc.Instrument):
            def after_task_step(self, task):
                seen.append((self.broker.store.max_phy >= end, self.broker.source.problem()))

        async def watched(broker, service):
            opened = await attach(broker, service)
            Watch.broker = broker
            trio.lowlevel.add_instrument(Watch())
            return opened

        monkeypatch.setattr(Broker, "_attach", watched)
        await brokers.start(first)
        await until(lambda: (True, "") in seen, 30)
        assert (False, "") not in seen
        assert any("is copying" in problem for _, problem in seen)


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_the_probe_for_the_master_fails_from_the_first_step_of_a_hand_over(mode, autojump_clock):
    async with group(mode) as brokers:
        old = await brokers.master()
        await brokers.settled()
        rule, seen = brokers[old].failover.serving.rule, set()

        def succeeding():
            return tuple(name for name in brokers.names if not brokers[name].source.why_not_master())

        class Watch(trio.abc.Instrument):
            def after_task_step(self, task):
                seen.add((rule.began_transfer, succeeding()))

        trio.lowlevel.add_instrument(watch := Watch())
        await trio.sleep(0.1)
        brokers[old].round.nursery.start_soon(transfer, brokers[old].round, brokers[old].round.replication.slaves()[0].broker_id)
        new = await brokers.master(but=old)
        await brokers.settled()
        trio.lowlevel.remove_instrument(watch)
        assert seen == {(False, (old,)), (True, ()), (True, (new,))}


async def test_the_probe_for_the_master_fails_in_the_step_that_fences_it(autojump_clock):
    async with group("vote") as brokers:
        master = brokers[name := await brokers.master()]
        rule, seen = master.failover.serving.rule, set()

        class Watch(trio.abc.Instrument):
            def after_task_step(self, task):
                seen.add((rule.over, bool(master.source.why_not_master())))

        trio.lowlevel.add_instrument(watch := Watch())
        brokers.cut(name)
        await until(lambda: rule.over, 30)
        trio.lowlevel.remove_instrument(watch)
        assert seen == {(False, False), (True, True)}


async def test_a_master_is_not_ready_while_its_disk_hangs(autojump_clock):
    async with running() as lab, trio.open_nursery() as nursery:
        client = await lab.client()
        await client.send()
        lab.broker.host.disk.hold = lambda: 20
        nursery.start_soon(client.send)
        await trio.sleep(10)
        assert "blocked a write" in lab.broker.source.problem()
        assert not lab.broker.source.why_not_master(), "its consumers have no other broker"
        lab.broker.host.disk.hold = None
        await until(lambda: not lab.broker.source.problem(), 30)


async def test_a_scrape_does_not_read_a_store_that_closed_meanwhile(autojump_clock):
    async with running() as lab:
        await (await lab.client()).send()
        points = lab.broker.source.points()
        next(point for point in points if point and point[0].name == "trmq_master")
    assert list(points) == []
    assert lab.broker.source.problem() == "the broker is stopping"


def test_the_forecast_follows_the_growth_since_a_deletion_and_forgets_old_growth():
    until_full = DiskForecast().seconds_until
    assert until_full(0.8, 0.5, 0) == inf
    assert until_full(0.8, 0.6, 100) == pytest.approx(200)
    assert until_full(0.8, 0.2, 200) == inf
    assert until_full(0.8, 0.3, 300) == pytest.approx(500)
    assert until_full(0.8, 0.3, 300, of_log=0.2, kept_s=650, age_s=600) == inf
    assert until_full(0.8, 0.3, 300, of_log=0.2, kept_s=650, age_s=100) == pytest.approx(500)
    assert until_full(0.8, 0.3, 300, of_log=0.2, kept_s=750, age_s=600) == pytest.approx(500)
    assert until_full(0.8, 0.3, 3850) == inf
    assert until_full(0.8, 0.9, 3900) == 0
