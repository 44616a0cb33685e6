"""The procedures of docs/tasks/promote-slave.md and repair-store.md: a manual switchover, and the resync of a slave."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from process.cli.manual_group import Group, Run
from support.waiting import COMMAND_PAUSE_S, wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def group(tmp_path: Path, run: Run) -> Group:
    return Group(tmp_path, run)


SLAVE = ("--role", "slave", "--broker-id", 1)
MASTER = ("--role", "async_master", "--broker-id", 0)


def test_a_switch_by_hand_and_what_becomes_of_the_surplus(group: Group) -> None:
    old, new = group.start("m", *MASTER), group.start("s", *SLAVE)
    group.healthy()
    assert group.cli("topic", "create", "orders", "--queues", 1).code == 0
    group.produce("1", "2")
    wait_until(lambda: len(set(group.ends.values())) == 1, "the slave has it all", pause=COMMAND_PAUSE_S)
    group.end(new)
    group.produce("only here")
    group.end(old)

    master = group.start("s", "--role", "sync_master", "--broker-id", 0)
    assert group.status["problems"] == [
        "a message needs 2 copies for SEND_OK, and only 1 can be made now, because too few slaves are connected"
    ]
    group.produce("3")
    follower = group.start("m", *SLAVE)
    group.healthy()
    assert group.bodies == ["1", "2", "3"]
    (tail,) = (group.folder / "m" / "trmq").glob("tail-*.log")
    again = group.cli("store", "tail", tail, "--topic", "orders", "-o", "jsonl")
    assert [json.loads(line)["body"] for line in again.out.splitlines()] == ["only here"]
    assert group.cli("produce", "orders", "--jsonl", stdin=again.out.encode()).code == 0
    assert group.bodies == ["1", "2", "3", "only here"]

    words = group.end(follower)
    assert f"kept in trmq/{tail.name}" in words
    group.end(master)
    back = group.start("m", "--role", "sync_master", "--broker-id", 0)
    group.start("s", *SLAVE)
    group.healthy()
    assert group.bodies == ["1", "2", "3", "only here"], "and back again"
    group.end(back)


def test_a_switch_without_a_restart(group: Group) -> None:
    processes = group.start("m", *MASTER), group.start("s", *SLAVE)
    group.healthy()
    group.produce("1")
    old, new = (member["address"] for member in group.status["members"])
    assert "already has a master" in group.cli("ha", "promote", new).err
    assert group.cli("ha", "demote", old, "--broker-id", 2).code == 0
    assert "brokerRole=SYNC_MASTER" in group.cli("ha", "promote", new).out
    group.healthy()
    group.produce("2")
    assert group.bodies == ["1", "2"]
    for process in processes:
        assert "changing the role" in group.end(process)


def test_a_slave_ahead_of_its_master_follows_again_after_a_resync(group: Group) -> None:
    master, slave = group.start("m", *MASTER), group.start("s", *SLAVE)
    group.healthy()
    assert group.cli("topic", "create", "orders", "--queues", 1).code == 0
    group.produce("1")
    group.end(master)
    shutil.copytree(group.folder / "m", group.folder / "earlier")
    master = group.start("m", *MASTER)
    group.healthy()
    group.produce("what the master will lose")
    wait_until(lambda: len(set(group.ends.values())) == 1, "the slave has it all", pause=COMMAND_PAUSE_S)
    ahead = group.ends[1]
    group.end(master)

    master = group.start("earlier", *MASTER)
    problem = wait_until(
        lambda: next((each for each in group.status["problems"] if "resync" in each), ""),
        "the slave says what is wrong",
        pause=COMMAND_PAUSE_S,
    )
    assert f"this slave's log ends at offset {ahead}" in problem
    assert (
        "make this slave the master (brokerRole, brokerId=0) to keep that part, or stop this slave and run `trmq store resync`" in problem
    )
    assert group.cli("store", "resync", group.folder / "s", "--yes").code == 2, "it runs"
    group.end(slave)
    assert group.cli("store", "resync", group.folder / "s", "--yes").code == 0
    slave = group.start("s", *SLAVE)
    group.healthy()
    assert group.ends[0] == group.ends[1] < ahead
    assert group.bodies == ["1"]
    (aside,) = (group.folder / "s").glob("aside-*")
    assert b"what the master will lose" in next((aside / "commitlog").iterdir()).read_bytes()
    group.end(slave)
    group.end(master)
