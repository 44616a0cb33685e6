"""`trmq serve` and `trmq namesrv` as a launcher sees them: Apache's files, readiness lines, signals, exit codes."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from process.cli.apache_files import APACHE_BROKER
from process.rig.ports import free_port
from process.rig.probes import call
from process.server import CLEAN_ENV, Command, Server, trmq
from support.waiting import COMMAND_PAUSE_S, wait_until
from trmq.wire.codes import RequestCode

pytestmark = pytest.mark.slow


def test_apaches_own_files_start_a_name_server_and_a_broker(run: Callable[..., Command], tmp_path: Path) -> None:
    ns_port = free_port()
    port = free_port()
    (tmp_path / "namesrv.conf").write_text(f"listenPort={ns_port}\nserverWorkerThreads = 8\n")
    (tmp_path / "broker.conf").write_text(
        APACHE_BROKER
        + f"""\
namesrvAddr=127.0.0.1:{ns_port}
listenPort={port}
haListenPort={port + 1}
brokerIP1=127.0.0.1
storePathRootDir={tmp_path}/store
storePathCommitLog={tmp_path}/store/commitlog
mapedFileSizeCommitLog=1048576
mapedFileSizeConsumeQueue=300000
autoCreateTopicEnable=true
sendMessageThreadPoolNums=16
transientStorePoolEnable=false
enableControllerMode=false
"""
    )
    ns = run("namesrv", "-c", tmp_path / "namesrv.conf", "--store", tmp_path / "ns")
    assert ns.line() == f"The Name Server boot success. serializeType=JSON, address 127.0.0.1:{ns_port}"
    broker = run("serve", "-c", tmp_path / "broker.conf", env=CLEAN_ENV)  # the environment must not override the file
    assert broker.line().startswith(
        f"The broker[broker-a, 127.0.0.1:{port}] boot success. serializeType=JSON and name server is 127.0.0.1:{ns_port}"
    )
    assert wait_until(lambda: b"broker-a" in call(ns_port, 106)[2], "the broker is registered")
    assert call(port, 28)[0] == 0
    assert (tmp_path / "store" / "abort").exists()
    for process in (broker, ns):
        assert process.end() == 0
        assert list(process.new_lines()) == []
        err = process.errors()
        assert "Traceback" not in err
        if process is broker:
            assert "trmq knows these settings but does not need them, so they have no effect" in err
            assert "sendMessageThreadPoolNums" in err
    assert not (tmp_path / "store" / "abort").exists(), "stopped cleanly"


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 0)])
def test_a_signal_ends_serve_cleanly(tmp_path: Path, number: int, code: int) -> None:
    server = Server(tmp_path).start()
    assert server.put(b"kept").code == 0
    assert server.end(number) == code
    assert server.errors() == ""
    assert not (server.store / "abort").exists()
    done = trmq("store", "check", server.store, "-o", "json")
    assert done.code == 0
    assert '"clean": true' in done.out


def test_a_signal_while_starting_is_no_traceback(tmp_path: Path, run: Callable[..., Command]) -> None:
    process = run("serve", "--store", tmp_path / "s", "--listen-port", 0, "--namesrv-port", 0, "--log-level", "warning")
    process.line()  # the name server is up, the broker may not be
    assert process.end(signal.SIGINT) == 130
    assert process.errors() == ""


def test_an_address_of_ipv6_is_written_with_brackets(tmp_path: Path, run: Callable[..., Command]) -> None:
    """The broker reaches the built-in name server at that address."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6 loopback")
    process = run("serve", "--store", tmp_path / "s", "--listen-port", 0, "--namesrv-port", 0, "--set", "brokerIP1=::1")
    assert "[::1]:" in process.line()
    assert "boot success" in (said := process.line()), process.errors()
    assert "name server is [::1]:" in said
    assert trmq("topic", "create", "T", "-n", said.partition("name server is ")[2].partition(",")[0]).code == 0
    assert process.end() == 0


def test_it_ends_with_the_program_that_started_it(tmp_path: Path, run: Callable[..., Command]) -> None:
    """However that program ends, the kernel closes its end of the pipe."""
    places = "--store", tmp_path / "s", "--listen-port", 0, "--namesrv-port", 0
    server = run("serve", *places, "--end-with", "stdin", "--log-level", "warning", stdin=subprocess.PIPE)
    server.line()
    assert ", role ASYNC_MASTER, id 0, " in server.line()
    server.process.stdin.write(b"ignored\n")
    server.process.stdin.flush()
    assert server.running
    assert server.end_input() == 0
    assert list(server.new_lines()) == []
    assert server.errors() == ""
    assert not (tmp_path / "s" / "abort").exists(), "stopped cleanly"


@pytest.mark.parametrize(
    ("words", "named"),
    [
        ([], "has to find its master: give --namesrv"),
        (["--namesrv-port", 0], "a slave runs no name server"),
        (["-n", "127.0.0.1:1", "--namesrv-port", 0], "remove one of the two"),
        (["--broker-id", 0], "brokerId above 0"),
    ],
)
def test_a_slave_that_cannot_find_a_master(tmp_path: Path, words: list[object], named: str) -> None:
    done = trmq("serve", "--role", "slave", "--store", tmp_path / "s", *(() if "--broker-id" in words else ("--broker-id", 1)), *words)
    assert done.code == 2
    assert named in done.sentence
    assert not (tmp_path / "s").exists()


def test_a_slave_and_its_master_by_flags(tmp_path: Path, run: Callable[..., Command]) -> None:
    """The master starts a name server of its own, the slave does not."""
    master = run(
        "serve",
        "--role",
        "sync_master",
        "--broker-name",
        "a",
        "--store",
        tmp_path / "m",
        "--listen-port",
        0,
        "--namesrv-port",
        0,
        "--set",
        "haListenPort=0",
    )
    name_server = master.line().rpartition(" ")[2]
    assert f"store {tmp_path}/m, role SYNC_MASTER, id 0, " in master.line()
    slave = run(
        "serve", "--role", "slave", "--broker-name", "a", "--broker-id", 1, "-n", name_server, "--store", tmp_path / "s", "--listen-port", 0
    )
    assert f"store {tmp_path}/s, role SLAVE, id 1, " in slave.line()
    assert wait_until(lambda: trmq("ha", "status", "--check", "-n", name_server).code == 0, "the slave follows", pause=COMMAND_PAUSE_S)
    double = trmq(
        "serve", "--role", "slave", "--broker-name", "a", "--broker-id", 1, "-n", name_server, "--store", tmp_path / "d", "--listen-port", 0
    )
    assert double.code == 2
    assert "already has a slave with brokerId=1 at 127.0.0.1:" in double.sentence
    for process in (slave, master):
        assert process.end() == 0
        assert "Traceback" not in process.errors()


def test_standard_input_that_cannot_end(tmp_path: Path, run: Callable[..., Command]) -> None:
    process = run("namesrv", "-p", 0, "--store", tmp_path, "--end-with", "stdin")
    assert process.exit_code() == 2
    assert process.errors().startswith("trmq: --end-with stdin: standard input is not a pipe")


def test_a_send_without_an_answer_is_exit_code_5(tmp_path: Path, run: Callable[..., Command]) -> None:
    """The broker accepts the connection and never answers. The exit code says that the outcome is unknown."""
    ns = run("namesrv", "-p", 0, "--store", tmp_path / "ns")
    name_server = ns.line().rpartition(" ")[2]
    broker = run("serve", "-n", name_server, "--listen-port", 0, "--store", tmp_path / "b")
    assert "boot success" in broker.line()
    assert trmq("topic", "create", "T", "-n", name_server).code == 0
    assert trmq("produce", "T", "-n", name_server, stdin=b"heard").code == 0
    broker.pause()
    try:
        done = trmq("produce", "T", "-n", name_server, stdin=b"unheard")
        assert done.code == 5
        assert "send to topic 'T' failed" in done.sentence
        asked = trmq("topic", "show", "T", "-n", name_server)
        assert asked.code == 5
        assert "no answer from 127.0.0.1:" in asked.sentence
    finally:
        broker.resume()


def test_without_arguments_it_is_loopback_and_the_usual_ports() -> None:
    from trmq.config import load_broker, load_namesrv

    assert load_broker().config.resolved("host", "192.0.2.7").bind_address == "127.0.0.1"
    assert load_broker().config.listen_port == 10911
    assert (load_namesrv().config.bind_address, load_namesrv().config.listen_port) == ("127.0.0.1", 9876)


@pytest.mark.skipif(not hasattr(os, "SCHED_BATCH"), reason="only Linux has this policy")
def test_a_broker_uses_batch_scheduling_only_while_it_is_busy(tmp_path):
    if os.sched_getscheduler(0) != os.SCHED_OTHER:
        pytest.skip("a broker keeps the policy that these tests were started with")
    server = Server(tmp_path).start()
    policy = partial(os.sched_getscheduler, server.process.pid)
    assert policy() == os.SCHED_OTHER
    with server.peer() as peer:
        wait_until(lambda: peer.ask(RequestCode.GET_BROKER_RUNTIME_INFO) and policy() == os.SCHED_BATCH, "the busy policy", pause=0)
    wait_until(lambda: policy() == os.SCHED_OTHER, "the ordinary policy")
    assert server.end() == 0
