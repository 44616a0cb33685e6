"""Random runs of a broker group without elections, and runs that once went wrong. `state.teardown()` judges a run by all clauses."""

from __future__ import annotations

import logging

import pytest
import trio

from chaos.any_master import AnyMaster
from property.machine import search
from property.parked_run import ParkedRun
from trmq.sim.determinism import run_seeded
from trmq_lab.cluster import running
from trmq_specs import CLUSTER
from trmq_specs.clause import checks

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def simulation(seed):
    logging.disable(logging.CRITICAL)
    yield
    ParkedRun.close_current()


@checks(*CLUSTER)
def test_fresh_runs(seed, profile):
    assert search(AnyMaster, seed, 2000 if profile == "long" else 40)["P-LOSS-1"]


def test_the_slave_that_had_a_message_leaves_as_it_is_read():
    state = AnyMaster()
    state.start(seed=220297224, deployment="two of three, never alone", flush="SYNC_FLUSH", consumer=True)
    state.send_from(producer="p1", count=1, size=201, wait=False)
    state.send_from(producer="p1", count=1, size=41, wait=True)
    state.let_time_pass(seconds=0.02)
    state.reset(link=("a2", "a0"))
    state.report_beyond_the_log()
    state.let_time_pass(seconds=0.02)
    state.let_time_pass(seconds=0.5)
    state.teardown()


def test_what_was_read_while_no_slave_was_in_sync():
    state = AnyMaster()
    state.start(seed=1075, deployment="a pair, never alone", flush="ASYNC_FLUSH", consumer=True)
    state.delay(link=("a1", "a0"), seconds=0.05)
    state.let_time_pass(seconds=0.02)
    state.send_from(producer="p1", count=6, size=201, wait=False)
    state.teardown()


def test_a_report_while_earlier_ones_are_still_being_sent():
    state = AnyMaster()
    state.start(seed=587, deployment="an asynchronous pair", flush="SYNC_FLUSH", consumer=True)
    state.send_from(producer="p0", count=1, size=161, wait=True)
    state.hinder(node="a1", how="pause")
    state.send_from(producer="p1", count=1, size=41, wait=True)
    state.let_time_pass(seconds=0.02)
    state.let_time_pass(seconds=25)
    state.let_time_pass(seconds=0.02)
    state.teardown()


def test_a_flush_that_waited_for_one_that_failed():
    state = AnyMaster()
    state.start(seed=764, deployment="two of three", flush="SYNC_FLUSH", consumer=False)
    state.hinder(node="a1", how="sync-fails")
    state.stall_the_disk(node="a1", seconds=0.2)
    state.hinder(node="a0", how="sync-fails")
    state.let_time_pass(seconds=0.02)
    state.send_from(producer="p0", count=1, size=81, wait=True)
    state.teardown()


def test_a_flush_that_waited_for_one_that_failed_with_the_master_dead():
    state = AnyMaster()
    state.start(seed=692, deployment="two of three", flush="SYNC_FLUSH", consumer=False)
    state.stall_the_disk(node="a2", seconds=4.0)
    state.send_from(producer="p1", count=4, size=121, wait=True)
    state.crash(node="a0", during_a_send=False)
    state.hinder(node="a2", how="sync-fails")
    state.let_time_pass(seconds=6)
    state.teardown()


def test_an_old_master_fenced_by_one_that_lost_its_power():
    state = AnyMaster()
    state.start(seed=1992977073, deployment="two of three, never alone", flush="SYNC_FLUSH", consumer=True)
    state.crash(node="a0", during_a_send=False)
    state.promote()
    state.let_time_pass(seconds=0.02)
    state.cut_the_power(node="a1", during_a_send=False)
    state.promote()
    state.teardown()


def test_a_master_that_lost_its_power_takes_over_again_from_the_slave_that_has_everything():
    state = AnyMaster()
    state.start(seed=1541727049, deployment="a pair, never alone", flush="ASYNC_FLUSH", consumer=True)
    state.send_from(producer="p1", count=1, size=41, wait=True)
    state.let_time_pass(seconds=0.02)
    state.crash_the_system(node="a0")
    state.promote()
    state.crash(node="a1", during_a_send=False)
    state.let_time_pass(seconds=0.02)
    state.promote()
    state.let_time_pass(seconds=0.02)
    state.teardown()


def test_one_slaves_process_stands_still_for_two_minutes_and_another_one_goes_on():
    state = AnyMaster()
    state.start(seed=50340, deployment="two of three", flush="SYNC_FLUSH", consumer=False)
    state.stop(node="a1")
    state.send_from(producer="p1", count=2, size=41, wait=True)
    state.restart(node="a1")
    state.hinder(node="a0", how="pause")
    state.let_time_pass(seconds=0.02)
    state.stall_the_disk(node="a2", seconds=4.0)
    state.hinder(node="a1", how="pause")
    state.stop(node="a2")
    state.restart(node="a2")
    state.let_time_pass(seconds=0.02)
    state.let_time_pass(seconds=25)
    state.crash(node="a0", during_a_send=False)
    state.promote()
    state.send_from(producer="p1", count=1, size=201, wait=False)
    state.teardown()


def test_the_system_keeps_a_write_waiting_and_no_slave_is_there():
    state = AnyMaster()
    state.start(seed=777000224, deployment="a pair", flush="ASYNC_FLUSH", consumer=False)
    state.stall_the_disk(node="a1", seconds=4.0)
    state.crash(node="a0", during_a_send=False)
    state.let_time_pass(seconds=0.02)
    state.promote()
    state.send_from(producer="p0", count=5, size=161, wait=True)
    state.teardown()


def test_a_broker_is_stopped_whose_log_cannot_be_flushed_it_keeps_older_offsets():
    state = AnyMaster()
    state.start(seed=50091, deployment="an asynchronous pair", flush="SYNC_FLUSH", consumer=True)
    state.pull_from_a_slave(offset=8, queue_id=0)
    state.send_from(producer="p1", count=6, size=201, wait=False)
    state.toggle_split_streams()
    state.send_from(producer="p1", count=1, size=41, wait=True)
    state.hinder(node="a1", how="write-fails")
    state.stop(node="a1")
    state.hinder(node="a0", how="write-fails")
    state.let_time_pass(seconds=0.02)
    state.delay(link=("a1", "a0"), seconds=0.05)
    state.stall_the_disk(node="a0", seconds=0.2)
    state.let_time_pass(seconds=0.05)
    state.send_from(producer="p0", count=3, size=81, wait=True)
    state.let_time_pass(seconds=2)
    state.restart(node="a1")
    state.let_time_pass(seconds=0.02)
    state.send_from(producer="p0", count=1, size=1, wait=True)
    state.send_from(producer="p0", count=3, size=81, wait=True)
    state.stop(node="a1")
    state.hinder(node="a0", how="sync-fails")
    state.let_time_pass(seconds=0.02)
    state.stop(node="a0")
    state.let_time_pass(seconds=0.002)
    state.toggle_split_streams()
    state.teardown()


def test_a_master_with_a_slow_disk_is_killed_seven_seconds_after_a_commit():
    state = AnyMaster()
    state.start(seed=871232403, deployment="an asynchronous pair", flush="SYNC_FLUSH", consumer=True)
    state.send_from(producer="p0", count=1, size=1, wait=True)
    state.let_time_pass(seconds=0.02)
    state.send_from(producer="p1", count=4, size=121, wait=True)
    state.let_time_pass(seconds=0.02)
    state.stall_the_disk(node="a1", seconds=4.0)
    state.hinder(node="a1", how="write-fails")
    state.send_from(producer="p0", count=5, size=161, wait=True)
    state.toggle_split_streams()
    state.report_beyond_the_log()
    state.crash(node="a0", during_a_send=False)
    state.send_from(producer="p0", count=1, size=1, wait=True)
    state.let_time_pass(seconds=0.02)
    state.promote()
    state.let_time_pass(seconds=0.02)
    state.send_from(producer="p0", count=5, size=161, wait=True)
    state.let_time_pass(seconds=0.02)
    state.report_beyond_the_log()
    state.let_time_pass(seconds=0.02)
    state.reset(link=("a1", "a0"))
    state.let_time_pass(seconds=25)
    state.let_time_pass(seconds=0.02)
    state.crash(node="a1", during_a_send=False)
    state.send_from(producer="p1", count=6, size=201, wait=False)
    state.partition(link=("a0", "a1"), how="cut")
    state.delay(link=("a1", "a0"), seconds=0.5)
    state.teardown()


def test_a_slave_dies_right_after_its_master_and_is_promoted_without_a_topic_that_was_just_made():
    state = AnyMaster()
    state.start(seed=1011, deployment="an asynchronous pair", flush="SYNC_FLUSH", consumer=False)
    state.stop(node="a0")
    state.let_time_pass(seconds=0.02)
    state.crash(node="a1", during_a_send=False)
    state.let_time_pass(seconds=0.02)
    state.promote()
    state.teardown()


def test_a_master_that_stood_back_for_one_that_is_gone_is_the_master_again() -> None:
    """Name servers still list the interim master, which lost power. The master that was promoted last counts as newer, although it never
    followed the interim master."""
    codes: list[int] = []

    async def main() -> None:
        async with running("back", {"a": 1}) as lab:
            await lab.create_topic()
            lab.kill("a0")
            await lab.close("a1")
            await lab.start_broker("a1", broker_id=0)
            await trio.sleep(2)
            lab.power("a1")
            await lab.start_broker("a0", broker_id=1)
            await trio.sleep(2)
            await lab.close("a0")
            await lab.start_broker("a0", broker_id=0)
            await trio.sleep(10)
            codes.append((await lab.probe.send_to("a0")).code)

    run_seeded(main, "back")
    assert codes == [0]
