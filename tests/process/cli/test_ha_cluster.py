"""What `trmq ha status` says about name servers, groups that are down, and disks, in a simulated cluster."""

from __future__ import annotations

import pytest
import trio

import trmq
from simulated.broker.pair import Pair
from simulated.broker.timed import later, recall
from simulated.client.lab import NAMES, running, take
from trmq.cli.tools.ha_cluster import forget_group
from trmq.client import Client
from trmq.client.internals import Internals
from trmq.cluster_ops.moving.marks import set_mark
from trmq.cluster_ops.survey.cluster import survey
from trmq.cluster_ops.survey.disks import disk_problem
from trmq.errors import ConfigError
from trmq.route import registry


async def problems(mq: Client, broker: str | None = None) -> dict[str, list[str]]:
    await trio.sleep(1)
    return {group["broker"]: group["problems"] for group in await survey(mq, broker)}


async def test_a_dead_name_server_is_a_problem(autojump_clock):
    async with running() as lab:
        dead = f"{lab.world.host('dead').ip}:9876"
        async with trmq.connect(f"{NAMES}:9876;{dead}", host=lab.world.host("client")) as mq:
            (problem,) = (await problems(mq))["a"]
            assert problem.startswith(f"the name server at {dead} does not answer")


async def test_a_group_that_is_wholly_down_is_a_problem_until_it_returns_or_is_forgotten(autojump_clock):
    async with running("a", "b") as lab, lab.connect() as mq:
        lab.crash("b")
        found = await problems(mq)
        assert found["a"] == []
        assert found["b"][0].startswith("all brokers of this group are down")
        assert (await problems(mq, "b"), await problems(mq, "a")) == ({"b": found["b"]}, {"a": []})
        assert [info.broker_name for info in await mq.admin.cluster()] == ["a"]
        await lab.start_broker("b")
        assert await problems(mq) == {"a": [], "b": []}
        with pytest.raises(ConfigError, match="are running"):
            await forget_group(mq, "b")
        lab.brokers["b"].stop()
        assert (await problems(mq))["b"]
        await forget_group(mq, "b")
        assert await problems(mq) == {"a": []}


async def test_the_roster_has_the_groups_that_the_name_servers_memory_has_dropped(autojump_clock, monkeypatch):
    monkeypatch.setattr(registry, "DOWN_MAX", 1)
    async with running("a", "b") as lab, lab.connect() as mq:
        for name in "ab":
            lab.crash(name)
        assert list(await problems(mq)) == ["a", "b"]


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("options", [{}, {"delay_level": 18}, {"properties": {"TIMER_DELAY_SEC": "3600"}}])
async def test_a_group_with_an_unfinished_message_is_retired_only_by_force(autojump_clock, options, is_killed):
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await producer.send("T", b"unfinished", **options)
        await trio.sleep(40 if is_killed else 1)
        lab.crash() if is_killed else lab.brokers["a"].stop()
        await trio.sleep(10)
        with pytest.raises(ConfigError, match="was not drained"):
            await forget_group(mq, "a")
        await forget_group(mq, "a", force=True)
        assert await problems(mq) == {}


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"delay_level": 18}, {"properties": {"TIMER_DELAY_SEC": "3600"}}])
@pytest.mark.parametrize("case", ["known before", "found after the start", "killed during the look"])
async def test_an_unfinished_message_is_known_after_a_restart(autojump_clock, monkeypatch, options, case):
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await producer.send("T", b"unfinished", **options)
        await trio.sleep(6 if case == "found after the start" else 40)
        lab.crash()
        await trio.sleep(1)
        if case == "killed during the look":
            monkeypatch.setattr("trmq.broker.membership.naming.roster._look", lambda *_, **__: trio.sleep_forever())
        await lab.start_broker("a")
        await trio.sleep(40 if case == "found after the start" else 1)
        lab.crash()
        await trio.sleep(1)
        with pytest.raises(ConfigError, match="was not drained"):
            await forget_group(mq, "a")


@pytest.mark.parametrize("case", ["another is recalled twice", "it is rolled"])
async def test_a_pending_timer_keeps_its_group_from_being_retired(autojump_clock, case):
    async with running() as lab, lab.connect() as mq:
        client = await Pair(lab).client()
        await later(client, 3600, UNIQ_KEY="pending")
        if case == "it is rolled":
            lab.brokers["a"].opened.timers.roll(lab.brokers["a"].store.max_phy)
        else:
            handle = await later(client, 3600, UNIQ_KEY="recalled")
            for _ in range(2):
                assert (await recall(client, handle)).code == 0
        await trio.sleep(40)
        lab.brokers["a"].stop()
        await trio.sleep(10)
        with pytest.raises(ConfigError, match="was not drained"):
            await forget_group(mq, "a")


@pytest.mark.parametrize("is_killed", [False, True])
async def test_an_empty_group_is_retired_only_by_force_unless_it_stopped_cleanly(autojump_clock, is_killed):
    async with running() as lab, lab.connect() as mq:
        lab.crash() if is_killed else lab.brokers["a"].stop()
        await trio.sleep(10)
        if is_killed:
            with pytest.raises(ConfigError, match="it is unknown whether"):
                await forget_group(mq, "a")
        await forget_group(mq, "a", force=is_killed)
        assert await problems(mq) == {}


async def test_a_group_whose_messages_are_consumed_is_retired(autojump_clock):
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await producer.send("T", b"read")
        await trio.sleep(40)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await take(consumer, 1)
        lab.brokers["a"].stop()
        await trio.sleep(10)
        await forget_group(mq, "a")
        assert await problems(mq) == {}


async def test_a_group_that_was_opened_after_its_drain_is_not_taken_for_drained(autojump_clock):
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.update_broker_config(lab.address("a"), {"brokerPermission": "4"})
        await set_mark(Internals(mq.admin), "a")
        await mq.admin.update_broker_config(lab.address("a"), {"brokerPermission": "6"})
        await trio.sleep(1)
        await producer.send("T", b"unread")
        lab.brokers["a"].stop()
        await trio.sleep(10)
        with pytest.raises(ConfigError, match="was not drained"):
            await forget_group(mq, "a")


async def test_a_disk_is_a_problem_before_sends_are_refused(autojump_clock):
    async with running("other") as lab, lab.connect() as mq, mq.producer(compress_over=None) as producer:
        lab.crash("other")
        broker = await lab.start_broker("a", mapped_file_size_commit_log=1 << 16)
        for _ in range(30):
            await producer.send("T", bytes(20_000))
        await trio.sleep(10)
        disk = broker.host.disk
        for share, count in (0.78, 0), (0.82, 1):
            disk.capacity = int(disk.used / share)
            await trio.sleep(10)
            assert len(found := (await problems(mq))["a"]) == count
        assert "its disk is 82% full, and above 90% (diskSpaceWarningLevelRatio) sends are refused" in found[0]
        disk.capacity = int(disk.used / 0.86)
        await trio.sleep(10)
        assert broker.store.min_phy == 0
        disk.capacity = None
        await trio.sleep(10)
        assert (await problems(mq))["a"] == []


def test_without_forced_deletion_the_limit_of_a_disk_is_the_one_for_sends():
    config = {"diskSpaceWarningLevelRatio": "90", "diskSpaceCleanForciblyRatio": "85", "cleanFileForciblyEnable": "false"}
    assert disk_problem({"commitLogDiskRatio": "0.84"}, config) == ""
    assert "sends are refused" in disk_problem({"commitLogDiskRatio": "0.86"}, config)


def test_the_full_disk_of_apache_4_is_judged_by_the_default_limits():
    assert "above 85%" in disk_problem({"commitLogDiskRatio": "0.84"}, {"cleanFileForciblyEnable": "true"})
