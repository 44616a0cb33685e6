"""A broker group has one clock. One wrong wall clock changes nothing, and a correction of all of them takes effect."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from simulated.broker.timed import after, later, recall
from simulated.failover.group import OK, Group, group
from trmq.broker.clock.keeper import COMPARE_S, DOUBT_ALONE_S, ClockKeeper
from trmq.broker.handlers.admin import runtime_info
from trmq.log.durability.clock_file import ClockFile
from trmq.metrics.broker.replication import CLOCK_SKEW, replication_points
from trmq.survey.replication import describe
from trmq.survey.reports import ask_all
from trmq.wire.codes import ResponseCode

HOURS_MS = 8 * 3_600_000
both_ways = pytest.mark.parametrize("skew_ms", [HOURS_MS, -HOURS_MS])
replicated = pytest.mark.parametrize("mode", ["manual", "vote", "controller"])


class Manual(Group):
    """Broker "0" starts as the master."""

    def keys(self, name: str) -> dict[str, Any]:
        return {} if name == "0" else {"broker_role": "SLAVE", "broker_id": int(name)}

    async def master(self, but: str | None = None, within: float = 10.0) -> str:
        if but is not None:
            await self["1"].change_role("ASYNC_MASTER")
        return "0" if but is None else "1"


@asynccontextmanager
async def brokers(mode: str, skew_ms: int = 0, **config: Any) -> AsyncIterator[Group]:
    async with group(mode, start=False, **config) as elected:
        made = Manual(elected.lab, mode, 1 + (mode == "manual"), config) if mode in ("single", "manual") else elected
        set_clocks(made, skew_ms)
        for name in made.names:
            await made.start(name)
        await made.master()
        await made.settled()
        yield made


def set_clocks(made: Group, skew_ms: int, *names: str) -> None:
    for name in names or made.names:
        made.world.host(f"broker-{name}").clock.skew_ms = skew_ms


def true_ms(made: Group) -> int:
    return made.world.host("client").wall_ms()


async def restart(made: Group, name: str, skew_ms: int, how: str = "kill") -> None:
    made.crash(name, how)
    set_clocks(made, skew_ms, name)
    await made.start(name)


async def make_master(made: Group, name: str) -> None:
    if (old := await made.master()) != name:
        await made.settled()
        if made.mode == "manual":
            made.crash(old)
        else:
            await made[old].failover.elector.transfer(made[name].failover.own_id)
        assert await made.master(but=old) == name


async def send_timers(made: Group, name: str, due: float) -> None:
    """One names a delay and one a date. Both are due at this time of Trio's clock."""
    client = await made.client(name)
    await later(client, due - trio.current_time())
    date = {"TIMER_DELIVER_MS": str(true_ms(made) + int((due - trio.current_time()) * 1000))}
    assert (await client.send("T", b"x", date, born_timestamp=true_ms(made))).code == OK


async def counts_around(made: Group, name: str, due: float) -> tuple[int, int]:
    """The deliveries just before this time, and just after it."""
    return len(await after(made[name], due - 0.2 - trio.current_time())), len(await after(made[name], 2.5))


@pytest.mark.slow
@replicated
@both_ways
@pytest.mark.parametrize("how", ["kill", "power"])
async def test_a_slave_with_a_wrong_clock_continues_that_of_its_idle_group(autojump_clock, mode, skew_ms, how):
    async with brokers(mode) as made:
        old, due = await made.master(), trio.current_time() + 30
        await send_timers(made, old, due)
        await (await made.client(old)).send("T", b"x", {"DELAY": "4"})
        await trio.sleep(8)
        await restart(made, new := made.others(old)[0], skew_ms, how)
        await trio.sleep(6)
        await make_master(made, new)
        await send_timers(made, new, due)
        assert await counts_around(made, new, due) == (0, 5)


@pytest.mark.slow
@replicated
@both_ways
async def test_a_master_whose_clock_steps_keeps_the_groups_and_is_reported(autojump_clock, mode, skew_ms):
    async with brokers(mode) as made:
        master, due = await made.master(), trio.current_time() + 15
        set_clocks(made, skew_ms, master)
        await trio.sleep(12)
        await send_timers(made, master, due)
        assert await counts_around(made, master, due) == (0, 2)
        async with made.lab.connect() as mq:
            (problem,) = describe(await ask_all(mq, await mq.admin.cluster()), true_ms(made))[0]["problems"]
        assert f"{made[master].public_address}: its clock is 28,800 s {'ahead' if skew_ms > 0 else 'behind'}" in problem
        assert (CLOCK_SKEW, (), pytest.approx(skew_ms / 1000)) in replication_points(made[master])


@pytest.mark.slow
@both_ways
@pytest.mark.parametrize(("mode", "how"), [("single", "kill"), ("manual", "kill"), ("manual", "power")])
async def test_a_master_that_restarts_with_a_wrong_clock_is_punctual(autojump_clock, mode, how, skew_ms):
    async with brokers(mode) as made:
        await send_timers(made, "0", due := trio.current_time() + 30)
        await trio.sleep(12)
        await restart(made, "0", skew_ms, how)
        assert await counts_around(made, "0", due) == (0, 2)


@pytest.mark.slow
@replicated
@both_ways
async def test_a_total_outage_counts_by_the_right_clocks(autojump_clock, mode, skew_ms):
    async with brokers(mode) as made:
        await send_timers(made, old := await made.master(), due := trio.current_time() + 300)
        await trio.sleep(12)
        for name in made.names:
            made.crash(name, "power")
        await trio.sleep(250)
        set_clocks(made, skew_ms, old)
        for name in old, *made.others(old):
            await made.start(name)
            await trio.sleep(3)
        await make_master(made, old)
        assert await counts_around(made, old, due) == (0, 2)


async def test_a_single_broker_gives_its_time_server_a_while_after_a_reboot(autojump_clock):
    async with brokers("single") as made:
        await send_timers(made, "0", due := trio.current_time() + 300)
        await trio.sleep(12)
        await restart(made, "0", HOURS_MS, "power")
        await later(await made.client("0"), due - trio.current_time())
        await trio.sleep(DOUBT_ALONE_S - 10)
        set_clocks(made, 0)
        assert await counts_around(made, "0", due) == (0, 3)


async def power_cut(made: Group, seconds: float) -> None:
    await trio.sleep(12)
    for name in made.names:
        made.crash(name, "power")
    await trio.sleep(seconds)


@pytest.mark.parametrize("boots_with_ms", [0, -HOURS_MS])
async def test_a_single_broker_counts_a_long_outage_in_the_end(autojump_clock, boots_with_ms):
    async with brokers("single") as made:
        await later(await made.client("0"), 1800)
        await power_cut(made, 2000)
        set_clocks(made, boots_with_ms)
        await after(await made.start("0"), 20)
        set_clocks(made, 0)
        assert await after(made["0"], DOUBT_ALONE_S) == [b"x"]


@pytest.mark.parametrize(("marks", "code"), [({}, ResponseCode.SERVICE_NOT_AVAILABLE), ({"TRMQ_MOVED_FROM": "old:1:x"}, 0)])
async def test_a_master_in_doubt_takes_a_far_date_with_an_old_born_time_only_from_a_drain(autojump_clock, marks, code):
    async with brokers("manual") as made:
        await send_timers(made, "0", trio.current_time() + 500)
        await power_cut(made, 20)
        set_clocks(made, HOURS_MS, "0")
        await made.start("0")
        properties = {"UNIQ_KEY": "A1", "WAIT": "false", "TIMER_DELIVER_MS": str(true_ms(made) + 2 * HOURS_MS), **marks}
        assert (await (await made.client("0")).send("T", b"x", properties, born_timestamp=true_ms(made))).code == code


@pytest.mark.slow
async def test_a_master_doubts_its_clock_across_a_restart_until_its_slave_returns(autojump_clock):
    async with brokers("manual") as made:
        await send_timers(made, "0", due := trio.current_time() + 500)
        await power_cut(made, 20)
        set_clocks(made, HOURS_MS, "0")
        await made.start("0")
        await later(client := await made.client("0"), due - trio.current_time())
        for ahead_ms in 60_000, HOURS_MS + 60_000:
            dated = await client.send("T", b"x", {"TIMER_DELIVER_MS": str(true_ms(made) + ahead_ms)}, born_timestamp=true_ms(made))
            assert dated.code == ResponseCode.SERVICE_NOT_AVAILABLE
        await restart(made, "0", HOURS_MS)
        await trio.sleep(400)
        await made.start("1")
        assert await counts_around(made, "0", due) == (0, 3)


@pytest.mark.slow
@pytest.mark.parametrize("is_heard", [True, False])
async def test_a_promoted_slave_takes_neither_an_outage_nor_its_wrong_clock_for_age(autojump_clock, monkeypatch, is_heard):
    async with brokers("manual") as made:
        async with made.lab.connect() as mq:
            await mq.admin.create_topic("T", attributes={"reserve.time": "0.5"})
        await made.send("0", b"before")
        await power_cut(made, 2000)
        if not is_heard:
            monkeypatch.setattr(ClockKeeper, "_take", lambda self, master: False)
        set_clocks(made, HOURS_MS, "1")
        for name in made.names:
            await made.start(name)
        await trio.sleep(10)
        await made.send("0", b"after")
        await make_master(made, "1")
        assert await after(made["1"], 30) == [b"before", b"after"]


async def test_one_timer_from_the_future_of_another_kind_of_master_hurries_no_other(autojump_clock):
    async with brokers("single") as made:
        broker, client, due = made["0"], await made.client("0"), trio.current_time() + 30
        await broker.timers.stopped()
        for skew_ms, seconds in (HOURS_MS, 100), (0, 30):
            broker._now_ms = broker.store.now_ms = lambda skew_ms=skew_ms: true_ms(made) + skew_ms
            await later(client, seconds)
        await restart(made, "0", 0)
        assert await counts_around(made, "0", due) == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["single", "manual", "vote", "controller"])
@pytest.mark.parametrize("skew_ms", [70_000, -HOURS_MS])
async def test_a_clock_that_is_corrected_everywhere_takes_effect_and_outlasts_the_master(autojump_clock, mode, skew_ms):
    async with brokers(mode, skew_ms) as made:
        master, due = await made.master(), trio.current_time() + 40 + max(0, skew_ms / 1000)
        await send_timers(made, master, due)
        set_clocks(made, 0)
        await trio.sleep(12)
        assert made[master].now_ms() == true_ms(made)
        await send_timers(made, master, due)
        await (restart(made, master, 0) if mode == "single" else make_master(made, master := made.others(master)[0]))
        assert await counts_around(made, master, due) == (0, 4)


async def test_a_timer_that_follows_a_correction_to_its_date_comes_once(autojump_clock):
    async with brokers("single", -100_000) as made:
        await send_timers(made, "0", trio.current_time() + 20)
        set_clocks(made, 0)
        assert len(await after(made["0"], 30)) == 2
        await restart(made, "0", 0)
        assert len(await after(made["0"], 120)) == 2


@both_ways
async def test_the_log_has_a_correction_that_a_crash_kept_from_the_file(autojump_clock, monkeypatch, skew_ms):
    async with brokers("single") as made:
        monkeypatch.setattr(ClockFile, "save", lambda self: trio.lowlevel.checkpoint())
        await later(await made.client("0"), 30)
        due = trio.current_time() + 30
        set_clocks(made, skew_ms)
        await trio.sleep(12)
        await later(await made.client("0"), due - trio.current_time())
        await restart(made, "0", 0)
        assert await counts_around(made, "0", due) == (0, 2)


@both_ways
async def test_a_rolled_timer_keeps_its_clock_when_the_correction_has_left_the_log(autojump_clock, skew_ms):
    async with brokers("single", mapped_file_size_commit_log=1 << 16) as made:
        await later(client := await made.client("0"), 60)
        due = trio.current_time() + 60
        set_clocks(made, skew_ms)
        for _ in range(2):
            await client.send("Other", bytes(40_000))
        assert await made["0"].timers.copied_out(1 << 16)
        await made["0"].store_service.flush()
        assert await made["0"].store_service.cleaner.clean(None, at_once=True)
        await restart(made, "0", skew_ms)
        assert await counts_around(made, "0", due) == (0, 1)


@pytest.mark.slow
@both_ways
@pytest.mark.parametrize("mode", ["single", "manual"])
async def test_a_recall_succeeds_only_before_the_delivery(autojump_clock, mode, skew_ms):
    async with brokers(mode) as made:
        client, name = await made.client("0"), made.names[-1]
        handles = [await later(client, 10, b"delivered"), await later(client, 30)]
        set_clocks(made, skew_ms, name)
        await trio.sleep(12)
        await make_master(made, name)
        handles.append(await later(client := await made.client(name), 10))
        assert [(await recall(client, handle)).code for handle in handles] == [ResponseCode.ILLEGAL_OPERATION, OK, OK]
        assert await after(made[name], 30) == [b"delivered"]


@pytest.mark.slow
@both_ways
@pytest.mark.parametrize("mode", ["single", "manual"])
async def test_a_topics_time_counts_across_a_wrong_clock_and_a_new_master(autojump_clock, mode, skew_ms):
    async with brokers(mode) as made:
        async with made.lab.connect() as mq:
            await mq.admin.create_topic("T", attributes={"reserve.time": "0.1"})
        set_clocks(made, skew_ms, name := made.names[-1])
        await made.send("0", b"a", b"b", b"c")
        await (restart(made, name, 0) if mode == "single" else make_master(made, name))
        assert await after(made[name], 350) == [b"a", b"b", b"c"]
        assert await after(made[name], 330) == []


async def test_the_clock_of_a_slave_of_another_kind_counts_too(autojump_clock, monkeypatch):
    monkeypatch.setattr(runtime_info, "CLOCK_FIELD", "unknown to Apache's brokers and earlier releases")
    async with brokers("manual", -HOURS_MS) as made:
        set_clocks(made, 0)
        await trio.sleep(COMPARE_S)
        assert made["0"].now_ms() == true_ms(made)


async def test_a_new_master_that_is_still_listed_as_a_slave_does_not_confirm_its_own_clock(autojump_clock):
    async with brokers("manual") as made:
        set_clocks(made, HOURS_MS, "1")
        await make_master(made, "1")
        await trio.sleep(3)
        made["1"].replication.policy.registered = {1: made["1"].public_address}
        await trio.sleep(5)
        assert made["1"].now_ms() == pytest.approx(true_ms(made), abs=100)


async def test_a_crash_takes_from_a_messages_age_only_the_time_since_the_last_record(autojump_clock):
    async with brokers("single") as made:
        await trio.sleep(200)
        await made.send("0", b"old")
        await restart(made, "0", 0)
        await trio.sleep(40)
        async with made.lab.connect() as mq:
            await mq.admin.create_topic("T", attributes={"reserve.time": "0.01"})
        assert await after(made["0"], 11) == []
