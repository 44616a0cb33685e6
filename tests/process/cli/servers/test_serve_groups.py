"""`trmq serve --groups`, with real processes."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from process.groups import serving
from process.rig.ports import free_port
from process.server import CLEAN_ENV, SEND, SMALL_STORE_ENV, Command, Peer, send_fields, trmq
from simulated.tls.certificates import Authority
from support.waiting import PROMPTLY_S, wait_until
from trmq.cli.servers.running import grpc_line
from trmq.cli.servers.serve_groups import group_count, plan_groups
from trmq.cli.servers.server_options import parse_options
from trmq.cluster_ops.processes.supervisor import Supervisor
from trmq.config import BrokerConfig, load_broker
from trmq.real_host import usable_cores

pytestmark = pytest.mark.slow

BROKER_CONFIG = 26
FREE = ("--listen-port", 0, "--namesrv-port", 0)


def send(port: int, topic: str, body: bytes = b"hello", **changes: object) -> None:
    """One send to one broker, as the official clients do it. trmq's own client would create the topic in the other groups."""
    with Peer(port) as peer:
        assert peer.ask(SEND, send_fields(topic, **changes), body).code == 0


def bodies(name_server: str, topic: str) -> list[str]:
    return sorted(trmq("consume", topic, "--peek", "-n", name_server).out.split())


def ports_for_two() -> int:
    return free_port(above=11)


def test_each_group_has_the_settings_and_its_own_name_ports_and_store(tmp_path: Path) -> None:
    port, store, conf = ports_for_two(), tmp_path / "store", tmp_path / "broker.conf"
    conf.write_text(f"fileReservedTime=5\nhaListenPort={port + 1}\nstorePathCommitLog={store}/log\nsendMessageThreadPoolNums=4\n")
    options = ("--groups", 2, "-c", conf, "--listen-port", port, "--set", "regionId=north", "--flush", "sync")
    with serving(tmp_path, 2, *options, TRMQ_PURE_PYTHON="1") as groups:
        assert groups.ports == {"b": port, "b-g2": port + 10}
        assert all("pure Python (TRMQ_PURE_PYTHON" in line for line in groups.boot_lines)
        for at, folder in ((port, store), (port + 10, store / "groups" / "2")):
            with Peer(at) as peer:
                keys = set(peer.ask(BROKER_CONFIG).body.decode().split())
            assert {"fileReservedTime=5", "regionId=north", "flushDiskType=SYNC_FLUSH", f"haListenPort={at + 1}"} <= keys
            send(at, "T")
            assert list((folder / "log").iterdir())
    assert groups.errors().count("sendMessageThreadPoolNums") == 1
    assert "trmq.broker: [b-g2] registered at name server" in groups.errors()


def test_a_new_topic_is_in_all_groups_after_one_command_or_one_message(tmp_path: Path) -> None:
    with serving(tmp_path, 3, "--groups", 3) as groups:
        assert trmq("topic", "create", "made", "--queues", 2, "-n", groups.name_server).code == 0
        assert groups.queues("made") == dict.fromkeys(groups.ports, 2)
        assert trmq("topic", "create", "partly", "--broker", f"127.0.0.1:{groups.ports['b']}", "-n", groups.name_server).code == 0
        for topic in ("partly", "sent"):
            send(groups.ports["b-g2"], topic, d=3)
        wait_until(lambda: groups.queues("sent") == dict.fromkeys(groups.ports, 3), "all groups have the topic")
        assert groups.queues("partly") == {"b": 8, "b-g2": 3, "b-g3": 3}


def test_a_dead_broker_comes_back_with_its_messages_and_the_topics_that_it_missed(tmp_path: Path) -> None:
    with serving(tmp_path, 2, "--groups", 2) as groups:
        send(groups.ports["b-g2"], "before", b"kept")
        os.kill(groups.pid_of("b-g2"), signal.SIGKILL)
        wait_until(lambda: "[b-g2] the broker has exited (killed by SIGKILL)" in groups.errors(), "the death is logged")
        send(groups.ports["b"], "meanwhile")
        groups.pid_of("b-g2", start=2)
        wait_until(lambda: len(groups.queues("meanwhile")) == 2, "both groups have the topic", PROMPTLY_S, despite=())
        assert bodies(groups.name_server, "before") == ["kept"]


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 0), (signal.SIGINT, 130), (signal.SIGKILL, -9)])
def test_all_brokers_stop_cleanly_however_the_command_ends(tmp_path: Path, number: int, code: int) -> None:
    marks = [tmp_path / "store" / "abort", tmp_path / "store" / "groups" / "2" / "abort"]
    with serving(tmp_path, 2, "--groups", 2) as groups:
        assert all(mark.exists() for mark in marks)
        assert groups.end(number) == code
    if number == signal.SIGKILL:
        wait_until(lambda: not any(mark.exists() for mark in marks), "the orphans have closed their stores")
    assert not any(mark.exists() for mark in marks)
    for port in groups.ports.values():
        with pytest.raises(ConnectionRefusedError):
            Peer(port)
    assert "WARNING" not in groups.errors()


def test_a_change_of_the_number_hides_no_message(tmp_path: Path) -> None:
    store = tmp_path / "store"
    with serving(tmp_path, 1) as plain:
        send(plain.ports["b"], "T", b"first")
    with serving(tmp_path, 3, "--groups", 3) as groups:
        send(groups.ports["b-g2"], "T", b"second")
    for fewer in ((), ("--groups", 1)):
        done = trmq("serve", "--store", store, *FREE, *fewer, env=SMALL_STORE_ENV)
        assert (done.code, "give --groups 2, or move" in done.sentence) == (2, True)
    with serving(tmp_path, 2, "--groups", 2) as groups:  # the third has no messages
        assert bodies(groups.name_server, "T") == ["first", "second"]


@pytest.mark.parametrize("mode", ["voters", "controller"])
def test_one_command_on_each_machine_gives_groups_that_elect_and_outlive_a_machine(tmp_path: Path, mode: str) -> None:
    ports, controller_port = [free_port(above=12) for _ in range(3 if mode == "voters" else 2)], free_port()
    voters = ";".join(f"n{at}-127.0.0.1:{port + 2}" for at, port in enumerate(ports))
    with ExitStack() as stack:
        names = stack.enter_context(serving(tmp_path / "names", 1, "--set", "brokerName=other"))
        if mode == "controller":
            words = "controller", "--peers", f"n0-127.0.0.1:{controller_port}", "--store", tmp_path / "controller" / "store"
            stack.enter_context(Command(tmp_path / "controller", *words).start())
        machines = []
        for at, port in enumerate(ports):  # each prints its boot lines before the next one starts
            role = ("--voters", voters, "--voter", f"n{at}") if mode == "voters" else ("--controller", f"127.0.0.1:{controller_port}")
            options = "--groups", 2, "-n", names.name_server, "--listen-port", port, *role
            machines.append(stack.enter_context(serving(tmp_path / f"n{at}", 2, *options)))
        wait_until(lambda: trmq("ha", "status", "--check", "-n", names.name_server).code == 0, "both groups are healthy")
        assert machines[0].end() == 0

        def both_take_a_topic() -> bool:
            return trmq("topic", "create", "T", "-n", names.name_server).code == 0 and {"b", "b-g2"} <= set(names.queues("T"))

        wait_until(both_take_a_topic, "both groups have a master")
        assert not any("--groups differs" in machine.errors() for machine in machines)


def test_a_new_topic_reaches_a_master_on_another_machine_although_that_has_a_group_too_many(tmp_path: Path) -> None:
    with serving(tmp_path / "one", 2, "--groups", 2, "--listen-port", ports_for_two()) as one:
        names = "-n", one.name_server
        options = "--groups", 3, "--role", "slave", "--broker-id", 1, "--listen-port", free_port(above=21), *names
        with serving(tmp_path / "two", 3, *options) as two:
            wait_until(lambda: "[b] --groups differs" in two.errors(), "the later machine logs the difference")
            status = trmq("ha", "status", "-b", "b", *names)
            assert "--groups differs" in status.out + status.err
            assert trmq("ha", "demote", f"127.0.0.1:{one.ports['b-g2']}", "--broker-id", 2, *names).code == 0
            send(one.ports["b"], "sent", d=3)  # while the second group has no master
            assert trmq("ha", "promote", f"127.0.0.1:{two.ports['b-g2']}", *names).code == 0
            wait_until(lambda: one.queues("sent") == {"b": 3, "b-g2": 3}, "both groups have the topic")


def test_auto_follows_the_cores_but_keeps_every_group_of_the_store(tmp_path: Path) -> None:
    config = BrokerConfig(store_path_root_dir=str(tmp_path))
    assert group_count("auto", config) == min(usable_cores(), 64)
    (tmp_path / "groups" / "64").mkdir(parents=True)
    assert group_count("auto", config) == 64


@pytest.mark.parametrize(
    ("files", "limit"),
    [
        ({}, None),
        ({"sys/fs/cgroup/cpu.max": "max 100000"}, None),
        ({"sys/fs/cgroup/cpu.max": "50000 100000"}, 1),
        ({"proc/self/cgroup": "0::/a/b\n", "sys/fs/cgroup/a/cpu.max": "100000 100000", "sys/fs/cgroup/a/b/cpu.max": "max 100000"}, 1),
        ({"sys/fs/cgroup/cpu/cpu.cfs_quota_us": "250000", "sys/fs/cgroup/cpu/cpu.cfs_period_us": "100000"}, 3),
        ({"sys/fs/cgroup/cpu/cpu.cfs_quota_us": "-1", "sys/fs/cgroup/cpu/cpu.cfs_period_us": "100000"}, None),
    ],
)
def test_a_quota_of_cpu_time_limits_the_cores(tmp_path: Path, monkeypatch, files: dict[str, str], limit: int | None) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)), raising=False)
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert usable_cores(tmp_path) == (limit or 8)


def test_a_broker_that_cannot_start_ends_the_command_with_its_sentence(tmp_path: Path) -> None:
    port = ports_for_two()
    with socket.create_server(("127.0.0.1", port + 10)):
        options = ("--groups", 2, "--broker-name", "b", "--listen-port", port, "--namesrv-port", 0, "--log-level", "warning")
        done = trmq("serve", "--store", tmp_path, *options, env=SMALL_STORE_ENV)
    assert (done.code, "The broker[" in done.out, (tmp_path / "abort").exists()) == (2, False, False)
    assert done.sentence.startswith("trmq: group b-g2 cannot start: ")
    assert str(port + 10) in done.sentence


def test_a_restart_that_fails_leaves_the_other_groups_running(tmp_path: Path) -> None:
    (config := tmp_path / "broker.conf").write_text("")
    with serving(tmp_path, 2, "--groups", 2, "-c", config) as groups:
        config.write_text("noSuchKey=1")
        os.kill(groups.pid_of("b-g2"), signal.SIGKILL)
        wait_until(lambda: "noSuchKey" in groups.errors(), "the restart has failed", 60)
        send(groups.ports["b"], "T")
        config.write_text("")
        groups.pid_of("b-g2", 2)
    assert f"trmq store check {tmp_path / 'store/groups/2'}" in trmq("store", "check", tmp_path / "store").err


def test_new_groups_do_not_ignore_that_the_log_is_on_another_disk(tmp_path: Path) -> None:
    (tmp_path / "commitlog").symlink_to(tmp_path)
    done = trmq("serve", "--store", tmp_path, "--groups", 2, *FREE)
    assert (done.code, "is a link" in done.sentence) == (2, True)


def test_a_second_command_on_a_store_leaves_it_as_it_is(tmp_path: Path) -> None:
    with serving(tmp_path, 1):
        done = trmq("serve", "--store", tmp_path / "store", "--groups", 2, *FREE, "--log-level", "warning", env=SMALL_STORE_ENV)
    assert (done.code, "cannot start" in done.sentence, (tmp_path / "store" / "groups").exists()) == (1, True, False)


def test_groups_register_at_a_named_name_server_and_share_one_log_file(tmp_path: Path) -> None:
    log = tmp_path / "log"
    with serving(tmp_path / "other", 1, "--set", "brokerName=other") as other:
        with serving(tmp_path, 2, "--groups", 2, "-n", other.name_server, "--log-file", log, "--log-format", "json") as groups:
            assert (groups.ns_port, set(other.queues("TBW102"))) == (0, {"other", "b", "b-g2"})
        assert set(other.queues("TBW102")) == {"other"}
    records = [json.loads(line) for line in log.read_text().splitlines()]
    assert {each["group"] for each in records if each["logger"] == "trmq.broker"} == {"b", "b-g2"}
    assert groups.errors() == ""


def test_the_groups_reach_their_name_server_with_a_certificate_that_does_not_name_its_address(tmp_path: Path) -> None:
    keys = [f"tls.config.file={Authority(tmp_path / 'ca').properties('127.0.0.2')}", "tls.server.mode=enforcing", "tls.enable=true"]
    keys += ["brokerIP1=127.0.0.2", "bindAddress=127.0.0.1"]
    with serving(tmp_path, 2, "--groups", 2, *(f"--set={key}" for key in keys)) as groups:
        wait_until(lambda: "[b-g2] registered at name server" in groups.errors(), "the second group is registered", PROMPTLY_S, despite=())


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("--groups 0", "give a number from 1 to 64, or auto"),
        ("--groups -1", "give a number"),
        ("--groups many", "give a number"),
        ("--groups 65", "give a number"),
        ("--groups 2 --controller 127.0.0.1:1", "give --namesrv"),
        ("--groups 2 --namesrv-port 10921", "both --namesrv-port and listenPort of group 2"),
        ("--groups 3 --listen-port 65520", "listenPort=65540"),
        ("--groups 2 -c /dev/stdin", "must be a regular file"),
        ("--groups 2 -n 127.0.0.1:1 --namesrv-port 0", "remove one of the two"),
    ],
)
def test_a_mistake_gets_one_sentence_and_starts_nothing(tmp_path: Path, line: str, words: str) -> None:
    done = trmq("serve", "--store", tmp_path / "store", *line.split())
    assert (done.code, words in done.sentence, (tmp_path / "store").exists()) == (2, True, False), done.err


@pytest.mark.parametrize(("module", "spared"), [("serve", "trmq.cluster_ops.processes.supervisor"), ("serve_groups", "trmq.broker")])
def test_a_process_imports_only_its_own_part_and_no_extra(module: str, spared: str) -> None:
    program = f"import sys, trmq.cli.servers.{module}; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], env=CLEAN_ENV, capture_output=True, text=True, check=True)
    assert not {spared, "cyclopts", "rich"} & set(done.stdout.split())


def test_a_group_is_up_only_after_the_boot_line_of_its_grpc_endpoint(tmp_path: Path) -> None:
    """The two lines may arrive in two reads. After the first alone, the command would print its boot lines without the endpoint."""
    options = parse_options("serve", ["--groups", "2", "--grpc-port", "0", "--store", str(tmp_path)])
    nodes = plan_groups(load_broker(flags=options.flags).config, options, 2, None)
    supervisor = Supervisor(nodes, tmp_path, False, lambda _: None)
    first, last = supervisor.members.values()
    for member in (first, last):
        supervisor._heard(member, "The broker[b, 127.0.0.1:10911] boot success.")
    assert (first.came_up, last.came_up) == (True, False)
    supervisor._heard(last, grpc_line(("127.0.0.1", 8081)))
    assert last.came_up
