"""Delayed delivery, judged by what a consumer sees and when: P-DLY-1 (never early), P-DLY-2 (soon), P-DLY-3 (at least once)."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.delayed import QUICK, lateness, send_delayed
from simulated.broker.harness import bodies, running
from simulated.broker.timed import set_clock_back
from trmq.common.record import decode_records
from trmq.message import PROPERTIES_BYTES_MAX
from trmq.sim.world import World
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.group import DelayOffsetWrapper
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.admin import CreateTopic

FILE = "config/delayOffset.json"


async def test_each_level_is_delivered_when_due_and_not_before(autojump_clock: MockClock) -> None:
    async with running(**QUICK) as lab:
        client = await lab.client()
        for level in (4, 3, 2, 1):
            await send_delayed(lab, client, level, queue_id=level - 1, body=b"%d" % level)
        await trio.sleep(40)
        for level, delay_s in ((1, 1), (2, 5), (3, 10), (4, 30)):
            [late] = lateness(lab, level - 1, delay_s)
            assert 0 <= late < 2


async def test_a_clock_that_was_wrong_for_a_moment_shortens_no_delay(autojump_clock: MockClock) -> None:
    """A message arrived while the clock was wrong, and no other task read the clock."""
    async with running(**QUICK) as lab:
        client, clock = await lab.client(), lab.world.host("broker").clock
        await send_delayed(lab, client, 2)
        await trio.sleep(4.5)
        clock.skew_ms = -3_600_000
        await send_delayed(lab, client, 2, queue_id=1)
        clock.skew_ms = 0
        for waited, there in ((4.8, 0), (0.5, 1)):
            await trio.sleep(waited)
            assert len(lab.broker.store.pull("T", 1, 0, 9, 9999, None).slices) == there


async def test_who_waits_for_a_held_write_shortens_no_delay(autojump_clock: MockClock) -> None:
    """Messages that arrive during the wait share one write, but have different send times."""
    async with running(**QUICK) as lab:
        client = await lab.client()
        async with trio.open_nursery() as nursery:
            lab.disk.hold = lambda: 4.0
            nursery.start_soon(client.send, "T")
            await trio.sleep(0.1)
            lab.disk.hold = None
            nursery.start_soon(client.send, "T")
            await trio.sleep(3)
            nursery.start_soon(send_delayed, lab, client, 2, 1)
        await trio.sleep(10)
        [late] = lateness(lab, 1, 5)
        assert 0 <= late < 2


async def test_the_copy_is_the_message_with_its_level(autojump_clock: MockClock) -> None:
    async with running(**QUICK) as lab:
        client = await lab.client()
        await send_delayed(lab, client, 1, queue_id=2)
        [part] = lab.broker.store.pull("SCHEDULE_TOPIC_XXXX", 0, 0, 1, 9999, None).slices
        [scheduled] = decode_records(part)
        unit = lab.broker.store.queue("SCHEDULE_TOPIC_XXXX", 0).unit(0)  # type: ignore[union-attr]  # it's there
        assert unit is not None
        assert unit[2] == scheduled.store_ms + 1000, "the unit says when it is due"
        assert scheduled.properties["REAL_TOPIC"] == "T"
        assert scheduled.properties["REAL_QID"] == "2"
        await trio.sleep(3)
        [copy] = decode_records((await client.pull(queue_id=2)).body)
        assert copy.body == scheduled.body
        assert copy.flag == scheduled.flag
        assert (copy.born_ms, copy.born_host) == (scheduled.born_ms, scheduled.born_host)
        assert (copy.properties, copy.properties["DELAY"]) == (scheduled.properties, "1")
        assert lab.broker.store.pull("SCHEDULE_TOPIC_XXXX", 0, 0, 9, 9999, None).count == 1, "it is not delayed again"
        assert {name: copy.properties[name] for name in ("TAGS", "KEYS", "UNIQ_KEY")} == {"TAGS": "a", "KEYS": "k", "UNIQ_KEY": "U1"}
        assert [m.body for m in decode_records((await client.pull(queue_id=2, subscription="a")).body)] == [b"later"]
        assert (await client.pull(queue_id=2, subscription="b", sys_flag=4)).code != 0


async def test_a_held_pull_gets_the_delayed_message_when_it_is_due(autojump_clock: MockClock) -> None:
    async with running(**QUICK) as lab:
        client = await lab.client()
        await send_delayed(lab, client, 2)
        start = trio.current_time()
        answer = await client.pull(sys_flag=4 | 2)
        assert answer.code == 0
        assert 5 <= trio.current_time() - start < 5.1


async def test_a_level_above_the_last_is_the_last_and_zero_is_none(autojump_clock: MockClock) -> None:
    async with running(message_delay_level="1s 2s") as lab:
        client = await lab.client()
        await send_delayed(lab, client, 99)
        await send_delayed(lab, client, 0, queue_id=1)
        assert lab.broker.store.queue("SCHEDULE_TOPIC_XXXX", 1).max_offset == 1  # type: ignore[union-attr]  # it's there
        assert len(lateness(lab, 1, 0)) == 1
        await trio.sleep(3)
        assert [0 <= late < 1 for late in lateness(lab, 0, 2)] == [True]


@pytest.mark.parametrize(
    ("properties", "code"),
    [({"DELAY": "soon"}, ResponseCode.MESSAGE_ILLEGAL), ({"TIMER_DELAY_MS": "soon", "DELAY": "0"}, ResponseCode.MESSAGE_ILLEGAL)],
)
async def test_what_cannot_be_delayed_is_refused(autojump_clock: MockClock, properties: dict[str, str], code: int) -> None:
    async with running() as lab:
        client = await lab.client()
        answer = await client.send("T", b"x", properties)
        assert answer.code == code, answer.remark
        assert lab.broker.store.max_phy == 0


async def test_a_level_wins_over_a_timer(autojump_clock: MockClock) -> None:
    async with running(**QUICK) as lab:
        client = await lab.client()
        assert (await client.send("T", b"x", {"DELAY": "1", "TIMER_DELAY_SEC": "999"})).code == 0
        await trio.sleep(3)
        [copy] = decode_records((await client.pull()).body)
        assert "TIMER_DELAY_SEC" not in copy.properties


async def test_nothing_polls_while_nothing_is_due(autojump_clock: MockClock) -> None:
    """In two idle hours the worker wakes a few times, not every 100 ms."""
    async with running(**QUICK) as lab:
        client = await lab.client()
        await send_delayed(lab, client, 17)
        looks = 0
        real = lab.broker.opened.delay.worker._round

        def counting() -> tuple[float, int]:
            nonlocal looks
            looks += 1
            return real()

        lab.broker.opened.delay.worker._round = counting  # type: ignore[method-assign]  # to count
        await trio.sleep(3700)
        assert len(lateness(lab, 0, 3600)) == 1
        assert looks <= 4


async def test_what_came_due_while_we_were_away_is_delivered_at_once(autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world, **QUICK) as lab:
        client = await lab.client()
        for _ in range(300):
            await send_delayed(lab, client, 3)
    await trio.sleep(100)
    async with running(world, **QUICK) as lab:
        await trio.sleep(2)
        assert len(lateness(lab, 0, 10)) == 300


async def test_a_clean_restart_delivers_nothing_twice(autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world, **QUICK) as lab:
        client = await lab.client()
        await send_delayed(lab, client, 1)
        await send_delayed(lab, client, 3)
        await trio.sleep(2)
        assert len(lateness(lab, 0, 1)) == 1
    written = decode_body(bytes(world.host("broker").disk.peek(FILE)), DelayOffsetWrapper)
    assert (written.offset_table[1], written.offset_table[3]) == (1, 0)
    async with running(world, **QUICK) as lab:
        await trio.sleep(20)
        assert len(lateness(lab, 0, 1)) == 2
        assert [level.offset for level in lab.broker.opened.delay.levels[:3]] == [1, 0, 1]


@pytest.mark.slow
@pytest.mark.parametrize("flush", ["SYNC_FLUSH", "ASYNC_FLUSH"])
@pytest.mark.parametrize("how", ["kill", "power"])
@pytest.mark.parametrize("after_s", [0.5, 1.2, 5.0, 12.0, 25.0])
async def test_a_crash_loses_no_delayed_message(autojump_clock: MockClock, flush: str, how: str, after_s: float) -> None:
    """P-DLY-3 at each crash point: before delivery, between delivery and the write of the progress file, and after that write."""
    world = World(11)
    async with running(world, flush_disk_type=flush, **QUICK) as lab:
        client = await lab.client()
        for _ in range(5):
            await send_delayed(lab, client, 1)
        await trio.sleep(0 if flush == "SYNC_FLUSH" else 0.6)  # ASYNC_FLUSH promises nothing before the flush
        await trio.sleep(after_s)
        world.host("broker").crash(how)  # type: ignore[arg-type]  # a literal
    async with running(world, flush_disk_type=flush, **QUICK) as lab:
        await trio.sleep(3)
        found = lateness(lab, 0, 1)
        assert 5 <= len(found) <= 10
        assert all(late >= 0 for late in found)
        if after_s > 20:
            assert len(found) == 5, "the file was written long ago: no copies"


async def test_a_clock_set_back_delays_nobody_longer_than_the_level(autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world, **QUICK) as lab:
        client = await lab.client()
        await send_delayed(lab, client, 2)
        world.host("broker").clock.skew_ms -= 3_600_000
        await send_delayed(lab, client, 2, body=b"second")
        start = trio.current_time()
        while len(lab.broker.store.pull("T", 0, 0, 10, 9999, None).slices) == 0:
            await trio.sleep(0.01)
        assert 4.9 <= trio.current_time() - start <= 5.2
        await trio.sleep(1)
        assert lab.broker.store.pull("T", 0, 0, 10, 9999, None).count == 2


async def test_a_clock_that_was_set_back_a_little_for_a_while_delivers_nothing_early(autojump_clock: MockClock) -> None:
    """Store timestamps do not go back with the clock, so they are ahead of it."""
    async with running(World(7), **QUICK) as lab:
        client, clock = await lab.client(), lab.world.host("broker").clock
        await client.send("Other")
        clock.skew_ms -= 5000
        await trio.sleep(4)
        start = trio.current_time()
        await send_delayed(lab, client, 2)
        await trio.sleep(0.5)
        clock.skew_ms += 5000
        await send_delayed(lab, client, 1, queue_id=1)  # makes the worker check all levels
        while not lab.broker.store.pull("T", 0, 0, 10, 9999, None).slices:
            await trio.sleep(0.01)
        assert 5 <= trio.current_time() - start <= 5.2


async def test_a_clock_set_ahead_again_delivers_nothing_early_and_nothing_late(autojump_clock: MockClock) -> None:
    async with running(World(7), **QUICK) as lab:
        await set_clock_back(lab, 80 * 3_600_000)
        client = await lab.client()
        arrived: dict[bytes, float] = {}
        await send_delayed(lab, client, 4, body=b"before")
        await trio.sleep(10)
        lab.world.host("broker").clock.skew_ms += 80 * 3_600_000
        await send_delayed(lab, client, 4, body=b"after")
        start = trio.current_time() - 10
        while len(arrived) < 2:
            for part in lab.broker.store.pull("T", 0, 0, 10, 9999, None).slices:
                for message in decode_records(part):
                    arrived.setdefault(message.body, trio.current_time() - start)
            await trio.sleep(0.05)
        assert 29.9 <= arrived[b"before"] <= 30.5
        assert 39.9 <= arrived[b"after"] <= 40.5


async def test_what_waits_in_a_level_that_is_no_more_is_delivered_once_and_when_due(autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world, message_delay_level="1s 5s 20s") as lab:
        client = await lab.client()
        await send_delayed(lab, client, 3, body=b"delivered before")
        await trio.sleep(21)
        await send_delayed(lab, client, 3)
    async with running(world, message_delay_level="1s 5s") as lab:
        await trio.sleep(30)
        client = await lab.client("again")
        await send_delayed(lab, client, 3, queue_id=1)  # the highest level
        await trio.sleep(6)
        assert all(0 <= late < 2 for late in (*lateness(lab, 0, 20), *lateness(lab, 1, 5)))
        assert lab.broker.store.pull("T", 0, 0, 10, 9999, None).count == 2
    async with running(world, message_delay_level="1s 5s 20s") as lab:
        await trio.sleep(30)
        assert lab.broker.store.pull("T", 0, 0, 10, 9999, None).count == 2, "nothing is delivered again when the level is back"


async def test_offsets_outside_the_queue_are_brought_inside(autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world, **QUICK) as lab:
        client = await lab.client()
        await send_delayed(lab, client, 1)
        await trio.sleep(3)
    disk = world.host("broker").disk
    file = disk.open(FILE)
    text = b'{"dataVersion":{"counter":1,"stateVersion":0,"timestamp":1},"offsetTable":{1:999,2:77}}'
    file.truncate(0)
    file.write_at(0, text)
    await file.sync()
    async with running(world, **QUICK) as lab:
        assert [level.offset for level in lab.broker.opened.delay.levels[:2]] == [1, 0]
        client = await lab.client("again")
        await send_delayed(lab, client, 2)
        await trio.sleep(7)
        assert lab.broker.store.pull("T", 0, 0, 10, 9999, None).count == 2
        answer = await client.ask(RequestCode.GET_ALL_DELAY_OFFSET)
        assert b"2:1" in answer.body


async def test_a_message_whose_properties_just_fit_is_delivered(autojump_clock: MockClock) -> None:
    async with running(**QUICK) as lab:
        client = await lab.client()
        for size in range(PROPERTIES_BYTES_MAX, 0, -1):
            if (await client.send("T", b"long", {"DELAY": "1", "UNIQ_KEY": "u", "long": "x" * size})).code == 0:
                break
        await trio.sleep(2)
        assert bodies(await client.pull("T")) == [b"long"]


async def test_a_message_that_just_fits_its_segment_is_delivered_to_a_topic_with_a_long_name(autojump_clock: MockClock) -> None:
    async with running(**QUICK, mapped_file_size_commit_log=1 << 16) as lab:
        client, topic, accepted = await lab.client(), "t" * 127, []
        for size in range(65_000, 1 << 16, 5):
            if (await client.send(topic, bytes(size), {"DELAY": "1"})).code != 0:
                break
            accepted.append(size)
        await trio.sleep(2)
        assert accepted
        assert lab.broker.store.queue(topic, 0).max_offset == len(accepted)


async def test_a_shorter_delay_of_its_level_in_the_configuration_hurries_no_message(autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world, message_delay_level="1s 60s") as lab:
        await send_delayed(lab, await lab.client(), 2)
    async with running(world, message_delay_level="1s 5s") as lab:
        await send_delayed(lab, await lab.client("again"), 2, queue_id=1)  # must not overtake the other message
        await trio.sleep(65)
        (late,) = lateness(lab, 0, 60)
        assert 0 <= late < 2


@pytest.mark.slow
async def test_retention_carries_a_message_that_waits(autojump_clock: MockClock) -> None:
    """Retention is one hour, and this message is due in two."""
    async with running(file_reserved_time=1, mapped_file_size_commit_log=1 << 16) as lab:
        client, log = await lab.client(), lab.broker.store.log
        await send_delayed(lab, client, 18)
        for _ in range(10):
            assert (await client.send("Other", bytes(20_000))).code == 0
        await trio.sleep(5400)
        assert await lab.broker.opened.store_service.cleaner.expire(any_hour=True) > 0
        assert log.min_phy > 0
        await trio.sleep(1900)
        assert bodies(await (await lab.client("later")).pull()) == [b"later"]


async def test_a_topic_that_was_in_no_table_yet_when_its_broker_died_is_there_for_its_delayed_message(autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world, **QUICK) as lab:
        await trio.sleep(1)  # the first tables are written
        await send_delayed(lab, await lab.client(), 2, queue_id=3)
        world.host("broker").crash("kill")
    async with running(world, **QUICK) as lab:
        client = await lab.client("again")
        assert (await client.pull(queue_id=3)).code == ResponseCode.TOPIC_NOT_EXIST
        await trio.sleep(7)
        assert bodies(await client.pull(queue_id=3)) == [b"later"]


async def test_a_message_for_a_queue_that_nobody_reads_any_more_goes_to_another(autojump_clock: MockClock) -> None:
    async with running(**QUICK) as lab:
        client = await lab.client()
        await send_delayed(lab, client, 2, queue_id=3)
        fewer = CreateTopic("T", "TBW102", 2, 2, 6, "SINGLE_TAG", order=False)
        assert (await client.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, fewer)).code == 0
        await trio.sleep(7)
        assert [bodies(await client.pull(queue_id=queue_id)) for queue_id in (0, 1)] == [[], [b"later"]]


async def test_a_level_that_begins_anew_hides_no_message_after_a_crash(autojump_clock: MockClock) -> None:
    """The level's older messages were delivered and expired before this slave copied the log. The slave has the master's progress."""
    world = World(7)
    async with running(world, **QUICK):
        pass
    file = world.host("broker").disk.open(FILE)
    file.truncate(0)
    file.write_at(0, b'{"dataVersion":{"counter":1,"stateVersion":0,"timestamp":1},"offsetTable":{2:3}}')
    await file.sync()
    async with running(world, **QUICK) as lab:
        client = await lab.client()
        for number in range(5):
            await send_delayed(lab, client, 2, body=b"%d" % number)
        world.host("broker").crash("kill")
    async with running(world, **QUICK) as lab:
        await trio.sleep(7)
        assert bodies(await (await lab.client("again")).pull()) == [b"0", b"1", b"2", b"3", b"4"]


async def test_large_messages_that_are_due_together_are_delivered(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """They exceed the limit of one write, like 64 messages of 4 MiB. Regression: this blocked all levels for ever."""
    monkeypatch.setattr("trmq.log.durability.marks.REACH_BYTES", 4 << 20)
    world = World(7)
    async with running(world, **QUICK) as lab:
        client = await lab.client()
        for _ in range(30):
            await send_delayed(lab, client, 5, body=b"x" * 200_000)
            await trio.sleep(0.1)
    await trio.sleep(100)
    async with running(world, **QUICK) as lab:
        await send_delayed(lab, await lab.client(), 1)
        await trio.sleep(20)
        assert lab.broker.store.pull("T", 0, 0, 1000, 1 << 30, None).count == 31
