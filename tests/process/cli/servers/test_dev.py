"""`trmq dev`: real processes that are killed, by signals and otherwise. Nothing is left behind."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from process.cli.dev import Dev
from process.rig.ports import base_port
from process.rig.processes import has_ended
from process.server import trmq
from support.waiting import COMMAND_PAUSE_S, wait_until

pytestmark = pytest.mark.slow

ONE = ("--slaves", 0, "--role", "async_master")


@pytest.fixture
def dev(tmp_path: Path) -> Iterator[Callable[..., Dev]]:
    started: list[Dev] = []

    def start(*options: object, nodes: int = 2) -> Dev:
        started.append(Dev(tmp_path / f"dev{len(started)}", *options, nodes=nodes))
        return started[-1]

    yield start
    for each in started:
        each.kill()
        for pid in each.all_pids:
            wait_until(lambda pid=pid: has_ended(pid), f"process {pid} ended with the one that started it")


def test_up_and_down_in_order(dev: Callable[..., Dev]) -> None:
    one = dev(*ONE, "--groups", 2, nodes=3)
    one.line("stop ")
    names = [line.split()[1] for line in one.lines if " up: " in line]
    assert names[0] == "namesrv"
    assert sorted(names) == ["a-0", "b-0", "namesrv"]
    assert any(f"name server 127.0.0.1:{one.base}" in line for line in one.lines)
    assert trmq("topic", "create", "T", "-n", f"127.0.0.1:{one.base}").code == 0
    assert trmq("produce", "T", "-n", f"127.0.0.1:{one.base}", stdin=b"1\n2\n").code == 0
    assert one.end() == 0
    assert one.errors() == ""
    stops = [line.split(maxsplit=1)[1].strip() for line in one.lines if " stopped: " in line]
    assert stops[-1] == "namesrv stopped: exit code 0"
    assert sorted(stops[:-1]) == ["a-0 stopped: exit code 0", "b-0 stopped: exit code 0"]
    assert all(map(has_ended, one.all_pids))


def test_ctrl_c_is_130(dev: Callable[..., Dev]) -> None:
    one = dev(*ONE)
    one.line("stop ")
    assert one.end(signal.SIGINT) == 130
    assert one.errors() == ""


@pytest.mark.parametrize("node", ["a-0", "namesrv"])
def test_a_killed_node_is_told_and_started_again(dev: Callable[..., Dev], node: str) -> None:
    one = dev(*ONE)
    one.line("stop ")
    before = one.pids[node]
    os.kill(before, signal.SIGKILL)
    assert f"{node} down: killed by SIGKILL" in one.line(f"{node} down")
    one.line(f"{node} up again")
    assert one.pids[node] != before
    assert one.end() == 0
    assert one.errors() == ""


def test_a_killed_node_stays_down_if_so_wanted(dev: Callable[..., Dev]) -> None:
    one = dev(*ONE, "--no-restart")
    one.line("stop ")
    os.kill(one.pids["a-0"], signal.SIGTERM)
    assert "a-0 down: exit code 0" in one.line("a-0 down")
    assert one.end() == 0
    assert one.errors() == ""
    assert not any("again" in line for line in one.lines)


def test_a_paused_node_is_stopped_too(dev: Callable[..., Dev]) -> None:
    one = dev(*ONE)
    one.line("stop ")
    os.kill(one.pids["a-0"], signal.SIGSTOP)
    assert one.end() == 0
    assert one.errors() == ""
    assert all(map(has_ended, one.all_pids))


def test_nothing_is_left_when_dev_itself_is_killed(dev: Callable[..., Dev]) -> None:
    one = dev(*ONE)
    one.line("stop ")
    one.process.kill()
    for pid in one.all_pids:
        wait_until(lambda pid=pid: has_ended(pid), f"process {pid} ended with the one that started it")
    assert not list(one.stores.glob("*/store/abort")), "stopped cleanly"


def test_a_pair_survives_the_death_of_either(dev: Callable[..., Dev]) -> None:
    one = dev(nodes=3)
    one.line("stop ")
    env = {"NAMESRV_ADDR": f"127.0.0.1:{one.base}"}

    def healthy() -> bool:
        return trmq("ha", "status", "-b", "a", "--check", env=env).code == 0

    wait_until(healthy, "the slave follows", pause=COMMAND_PAUSE_S)
    assert trmq("topic", "create", "T", env=env).code == 0
    for number, victim in enumerate(("a-1", "a-0")):
        place = trmq("produce", "T", "-o", "jsonl", stdin=b"message %d" % number, env=env)
        assert "status" not in json.loads(place.out), "SEND_OK: it is on the slave too"
        os.kill(one.pids[victim], signal.SIGKILL)
        one.line(f"{victim} up again")
        wait_until(healthy, f"the group is whole again after the death of {victim}", pause=COMMAND_PAUSE_S)
    got = trmq("consume", "T", "--peek", env=env)
    assert sorted(got.out.splitlines()) == ["message 0", "message 1"]
    (group,) = json.loads(trmq("ha", "status", "-o", "json", env=env).out)
    assert [(member["id"], member["role"]) for member in group["members"]] == [(0, "SYNC_MASTER"), (1, "SLAVE")]
    assert len({member["max_offset"] for member in group["members"]}) == 1
    assert one.end() == 0
    assert one.errors() == ""
    stops = [line.split()[1] for line in one.lines if " stopped: exit code 0" in line]
    assert stops == ["a-1", "a-0", "namesrv"]


def test_one_folder_one_cluster(dev: Callable[..., Dev]) -> None:
    one = dev(*ONE)
    one.line("stop ")
    done = trmq("dev", "--folder", one.stores)
    assert done.code == 2
    assert f"process {one.process.pid} already runs a cluster in {one.stores}" in done.sentence
    taken = trmq("dev", *ONE, "--folder", one.stores.with_name("other"), "--base-port", one.base)
    assert taken.code == 2
    assert f"port {one.base}, which namesrv needs, is in use" in taken.sentence


def test_a_configuration_that_no_node_takes(tmp_path: Path) -> None:
    done = trmq("dev", *ONE, "--folder", tmp_path, "--base-port", base_port(2), "--set", "listenPrt=1")
    assert done.code == 2
    assert "a-0 does not start: exit code 2" in done.sentence
    assert "listenPrt" in done.sentence


@pytest.mark.parametrize(
    ("words", "named"),
    [
        (["--groups", 0], "--groups 0"),
        (["--slaves", 0], "--role async_master"),
        (["--folder", "/dev/null"], "--folder /dev/null"),
        (["--role", "slave"], "slave"),
        (["--set", "x"], "KEY=VALUE"),
    ],
)
def test_mistakes(words: list[object], named: str, tmp_path: Path) -> None:
    done = trmq("dev", *(() if "--folder" in words else ("--folder", tmp_path)), *words)
    assert done.code == 2
    assert named in done.sentence
