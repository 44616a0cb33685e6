"""Administration requests about the broker itself: statistics, configuration and cleaning."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.admin_requests import Code, get, refused
from simulated.broker.harness import running
from trmq.broker.services.stats import BrokerStats
from trmq.runtime.pacing import UNTIMED_ITEMS
from trmq.sim.world import World
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.group import ConsumerOffsetWrapper, DelayOffsetWrapper
from trmq.wire.bodies.report import BrokerStatsData
from trmq.wire.bodies.route import DataVersion, KVTable
from trmq.wire.codes import ResponseCode

MONITORED = [
    "brokerVersionDesc",
    "brokerActive",
    "putTps",
    "getTransferredTps",
    "sendThreadPoolQueueSize",
    "pullThreadPoolQueueSize",
    "ackThreadPoolQueueSize",
    "sendThreadPoolQueueHeadWaitTimeMills",
    "pullThreadPoolQueueHeadWaitTimeMills",
    "ackThreadPoolQueueHeadWaitTimeMills",
    "pageCacheLockTimeMills",
    "earliestMessageTimeStamp",
    "commitLogDiskRatio",
    "timerReadBehind",
    "timerOffsetBehind",
    "timerCongestNum",
    "timerEnqueueTps",
    "timerDequeueTps",
    "msgPutTotalYesterdayMorning",
    "msgPutTotalTodayMorning",
    "msgPutTotalTodayNow",
    "msgGetTotalYesterdayMorning",
    "msgGetTotalTodayMorning",
    "msgGetTotalTodayNow",
    "bootTimestamp",
    "runtime",
    "putMessageEntireTimeMax",
    "putMessageTimesTotal",
    "putMessageFailedTimes",
    "putMessageSizeTotal",
    "putMessageDistributeTime",
    "putMessageAverageSize",
    "dispatchMaxBuffer",
    "getMessageEntireTimeMax",
    "getFoundTps",
    "getMissTps",
    "getTotalTps",
    "putLatency99",
    "putLatency999",
    "commitLogMinOffset",
    "commitLogMaxOffset",
    "consumeQueueDiskRatio",
    "dispatchBehindBytes",
    "scheduleMessageOffset_1",
    "scheduleMessageOffset_18",
    "startAcceptSendRequestTimeStamp",
    "remainHowManyDataToFlush",
    "commitLogDirCapacity",
    "sendThreadPoolQueueCapacity",
    "EndTransactionQueueSize",
    "EndTransactionThreadPoolQueueCapacity",
    "queryThreadPoolQueueSize",
    "litePullThreadPoolQueueSize",
]


async def test_runtime_information_has_every_key_in_the_form_tools_parse(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        for _ in range(100):
            await client.send("T", b"x" * 100)
        await client.pull()
        await trio.sleep(12)
        table = (await get(client, Code.GET_BROKER_RUNTIME_INFO, KVTable)).table
        assert not set(MONITORED) - set(table)
        for key in ("putTps", "getTransferredTps", "getFoundTps", "getMissTps", "getTotalTps"):
            assert len([float(part) for part in table[key].split(" ")]) == 3
        assert float(table["putTps"].split(" ")[0]) == pytest.approx(100 / 12, rel=0.3)
        for key in ("putMessageEntireTimeMax", "earliestMessageTimeStamp", "commitLogMaxOffset", "dispatchBehindBytes"):
            int(table[key])
        words = table["commitLogDirCapacity"].split(" ")
        assert (float(words[2]), words[3], float(words[6]) > 0) == (1.0, "TiB,", True)
        assert table["remainHowManyDataToFlush"].endswith("B")
        assert table["msgPutTotalTodayNow"] == "100"
        assert table["msgGetTotalTodayNow"] == "32"
        classes = dict(part.rsplit(":", 1) for part in table["putMessageDistributeTime"].split(" "))
        assert " ".join(classes).endswith("[200~500ms] [500ms~1s] [1~2s] [2~3s] [3~4s] [4~5s] [5~10s] [10s~]")  # as the exporter wants
        assert sum(map(int, classes.values()))


async def test_counts_of_one_item(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await trio.sleep(15)
        for _ in range(30):
            await client.send("T", b"x")
        await client.pull()
        await trio.sleep(11)
        puts = await get(client, Code.VIEW_BROKER_STATS_DATA, BrokerStatsData, statsName="TOPIC_PUT_NUMS", statsKey="T")
        assert (puts.stats_minute.sum, puts.stats_hour.sum, puts.stats_day.sum) == (30, 30, 30)
        gets = await get(client, Code.VIEW_BROKER_STATS_DATA, BrokerStatsData, statsName="GROUP_GET_NUMS", statsKey="T@g")
        assert (gets.stats_minute.sum, gets.stats_minute.avgpt) == (30, 30.0)
        await trio.sleep(120)
        puts = await get(client, Code.VIEW_BROKER_STATS_DATA, BrokerStatsData, statsName="TOPIC_PUT_NUMS", statsKey="T")
        assert (puts.stats_minute.sum, puts.stats_day.sum) == (0, 30)
        assert "not exist" in (await refused(client, Code.VIEW_BROKER_STATS_DATA, statsName="TOPIC_PUT_NUMS", statsKey="X"))[1]


async def test_the_sizes_and_totals_that_the_exporter_reads(autojump_clock: MockClock) -> None:
    async def counted(name: str, key: str) -> int:
        return (await get(client, Code.VIEW_BROKER_STATS_DATA, BrokerStatsData, statsName=name, statsKey=key)).stats_minute.sum

    async with running() as lab:
        client = await lab.client()
        assert await counted("BROKER_PUT_NUMS", "C") == await counted("BROKER_GET_NUMS", "C") == 0
        for _ in range(2):  # the second time, the kernel takes both topics in one run
            async with trio.open_nursery() as nursery:
                for number in range(6):
                    nursery.start_soon(client.send, "TU"[number % 2], bytes(1 + number * 100), {"UNIQ_KEY": lab.broker.unique_key()})
        sizes = [len((await client.pull(topic)).body) for topic in "TU"]
        assert [await counted("TOPIC_PUT_SIZE", topic) for topic in "TU"] == sizes
        assert await counted("BROKER_PUT_NUMS", "C") == await counted("BROKER_GET_NUMS", "C") == 12


async def test_timer_rates_and_latencies_are_measured(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async def shown() -> tuple[bool, bool, bool, str]:
        table = (await get(client, Code.GET_BROKER_RUNTIME_INFO, KVTable)).table
        puts = any(not part.endswith(":0") for part in table["putMessageDistributeTime"].split())
        return float(table["timerEnqueueTps"]) > 0, float(table["timerDequeueTps"]) > 0, puts, table["getMessageEntireTimeMax"]

    async with running() as lab:
        client = await lab.client()
        await client.send("T", b"x", {"TIMER_DELAY_SEC": "100"})
        assert await shown() == (True, False, True, "0")
        await trio.sleep(110)
        pull = type(lab.broker.store).pull
        monkeypatch.setattr(type(lab.broker.store), "pull", lambda *arguments: autojump_clock.jump(0.25) or pull(*arguments))
        await client.pull()
        assert await shown() == (False, True, False, "250")


async def test_statistics_sleep_while_nothing_happens_and_wake_up(autojump_clock: MockClock) -> None:
    async with running() as lab:
        await trio.sleep(3600)
        assert lab.broker.stats._active is not None
        client = await lab.client()
        await client.send("T")
        await trio.sleep(11)
        assert float(lab.broker.stats.triple("puts").split(" ")[0]) > 0


async def test_totals_since_midnight(autojump_clock: MockClock) -> None:
    async with running() as lab:
        for day in range(3):
            client = await lab.client(f"day{day}")
            await client.send("T")
            if day < 2:
                for _ in range(24):  # sleeping for a whole day would run each idle timer thousands of times
                    autojump_clock.jump(3590)
                    await trio.sleep(10)
        assert lab.broker.stats.mornings()["put"] == (1, 2, 3)


async def test_configuration_that_may_change_while_running(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        answer = await client.ask(Code.GET_BROKER_CONFIG)
        assert b"brokerName=b\n" in answer.body
        assert decode_body(answer.ext["version"], DataVersion).counter == 0
        assert (await client.ask(Code.UPDATE_BROKER_CONFIG, None, b"brokerPermission=4\nfileReservedTime=1\n")).code == 0
        assert (await client.send("T")).code == ResponseCode.NO_PERMISSION
        assert lab.broker.store.config.reserve_ms == lab.broker.opened.store_service.config.reserve_ms == 3_600_000
        assert (await client.ask(Code.UPDATE_BROKER_CONFIG, None, b"brokerPermission=6")).code == 0
        sent = await client.send("T")
        assert sent.code == 0
        assert bytes.fromhex(sent.ext["msgId"])[4:8] == lab.broker.address[1].to_bytes(4, "big")
        assert decode_body((await client.ask(Code.GET_BROKER_CONFIG)).ext["version"], DataVersion).counter == 2
        for text, word in (
            (b"haListenPort=1", "haListenPort"),
            (b"brokerPermision=6", "brokerPermission"),
            (b"brokerPermission=x", "brokerPermission"),
            (b"brokerConfigPath=/etc", "brokerConfigPath"),
            (b"longPollingEnable=false\nhaListenPort=1", "haListenPort"),
            (b"\xff", "UTF-8"),
            (b"maxMessageSize=1000", "maxMessageSize"),
        ):
            code, remark = await refused(client, Code.UPDATE_BROKER_CONFIG, text)
            assert code in (ResponseCode.NO_PERMISSION, ResponseCode.INVALID_PARAMETER)
            assert word in remark
        assert lab.broker.config.long_polling_enable, "all or nothing"


async def test_a_changed_configuration_holds_after_a_restart(autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        assert (await client.ask(Code.UPDATE_BROKER_CONFIG, None, b"fileReservedTime=24\nmaxMsgsNumBatch=9\n")).code == 0
        world.host("broker").crash("power", kept="none")
    async with running(world) as lab:
        assert (lab.broker.config.file_reserved_time, lab.broker.config.max_msgs_num_batch) == (24, 9)
        assert lab.broker.opened.store_service.config.reserve_ms == 24 * 3_600_000
        assert (await (await lab.client()).ask(Code.UPDATE_BROKER_CONFIG, None, b"fileReservedTime=72")).code == 0
    async with running(world, max_msgs_num_batch=20) as lab:
        assert (lab.broker.config.file_reserved_time, lab.broker.config.max_msgs_num_batch) == (72, 20)
    async with running(world) as lab:
        assert lab.broker.config.max_msgs_num_batch == 64, "the update gave way to a later change for good"


async def test_what_a_slave_copies(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await client.send("T")
        lab.broker.offsets.commit("g", "T", 0, 1)
        assert (await get(client, Code.GET_ALL_CONSUMER_OFFSET, ConsumerOffsetWrapper)).offset_table == {"T@g": {0: 1}}
        assert (await get(client, Code.GET_ALL_DELAY_OFFSET, DelayOffsetWrapper)).offset_table == dict.fromkeys(range(1, 19), 0)
        answer = await client.ask(Code.GET_BROKER_HA_STATUS)
        assert b'"master":true' in answer.body
        assert f'"masterCommitLogMaxOffset":{lab.broker.store.max_phy}'.encode() in answer.body


@pytest.mark.slow
async def test_cleaning(autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world, file_reserved_time=1, delete_when="12") as lab:
        for name in "abc":
            client = await lab.client(name)
            for _ in range(20):
                await client.send("T", b"x" * 60_000)
            await trio.sleep(7200)
        client = await lab.client()
        segments = len(lab.broker.store.log.segments)
        assert (await client.ask(Code.DELETE_EXPIRED_COMMITLOG)).code == 0
        assert len(lab.broker.store.log.segments) < segments
        low = lab.broker.store.queue("T", 0)
        assert low is not None
        assert low.min_offset > 0
        assert (await client.ask(Code.CLEAN_EXPIRED_CONSUMEQUEUE)).code == 0
        del lab.broker.topics.table["T"]
        assert (await client.ask(Code.CLEAN_UNUSED_TOPIC)).code == 0
        assert lab.broker.store.queue("T", 0) is None


async def test_thousands_of_topics_are_sampled_a_few_at_a_time(autojump_clock: MockClock) -> None:
    stats = BrokerStats(lambda: 0)
    for number in range(5000):
        stats.topic_puts[f"t{number}"] += 1
    turns = 0
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stats.run)
        while not stats._samples:
            turns += 1
            await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()
    assert turns >= 5000 / UNTIMED_ITEMS


async def test_nothing_is_counted_for_each_topic_that_ever_was(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client, stats = await lab.client(), lab.broker.stats
        for number in range(5):
            assert (await client.send(f"build-{number}")).code == 0
            await trio.sleep(11)  # a sample is taken
            assert (await client.ask(Code.DELETE_TOPIC_IN_BROKER, {"topic": f"build-{number}"})).code == 0
        assert not stats.topic_puts
        assert not stats.topic_bytes
        assert not any(key.startswith("build") for _, key in stats._seen)
        assert stats.puts == 5
