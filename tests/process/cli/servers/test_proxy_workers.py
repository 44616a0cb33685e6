"""`trmq proxy --workers`, with real processes."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from process.metrics.scraping import Scrape, get
from process.rig.ports import free_port
from process.rig.processes import has_ended
from process.server import BROKER_RUNTIME, Command, Peer, Server, trmq
from support.waiting import wait_until
from trmq.cli.servers.worker_reports import MISSED_REPORTS_MAX, REPORT, REPORT_S, Watchdog, WorkersSource
from trmq.metrics.proxy import REQUESTS
from trmq.real_host import RealHost, shared_ports, worker_host
from trmq.real_host.worker_host import WorkerHost
from trmq.relay.ports import FIRST_MASTER
from trmq.wire.codes import RequestCode

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with Server(tmp_path_factory.mktemp("broker"), "--broker-name", "a").start() as server:
        yield server


def two_workers(broker: Server, port: int) -> tuple[object, ...]:
    return "proxy", "--workers", 2, "-n", broker.name_server, "--remoting-port", port


def pid_of(proxy: Command, worker: int, start: int = 1) -> int:
    pattern = rf"\[worker-{worker}\] the worker is up, process (\d+)"
    return int(proxy.wait_until(lambda: re.findall(pattern, proxy.errors())[start - 1 :], "the worker is up")[0])


def is_served(peer: Peer) -> bool:
    try:
        return peer.ask(int(RequestCode.GET_BROKER_CLUSTER_INFO)).code == 0
    except (AssertionError, ConnectionError):
        return False


def test_a_dead_worker_takes_only_its_share_of_the_connections_and_comes_back(broker: Server, tmp_path: Path) -> None:
    port = free_port(above=FIRST_MASTER)
    with Command(tmp_path, *two_workers(broker, port), "--metrics-port", 0).start() as proxy, ExitStack() as stack:
        metrics = int(re.findall(r":(\d+)/metrics", proxy.line("/metrics"))[0])
        peers = [stack.enter_context(Peer(port)) for _ in range(4)]
        assert all(map(is_served, peers))
        os.kill(pid_of(proxy, 2), signal.SIGKILL)
        wait_until(lambda: "[worker-2] the worker has exited (killed by SIGKILL)" in proxy.errors(), "the death is logged")
        assert sum(map(is_served, peers)) == 2
        for _ in range(2):
            with wait_until(lambda: Peer(port + FIRST_MASTER), "the master's port is open") as peer:
                assert peer.ask(BROKER_RUNTIME).code == 0
        pid_of(proxy, 2, start=2)
        wait_until(lambda: Scrape(get(metrics)[1])("trmq_proxy_workers_ready") == 2, "both workers are ready")
        assert get(metrics, "/readyz")[0] == 200
        assert proxy.end() == 0
    assert proxy.output().count("boot success") == 1
    assert "Traceback" not in proxy.errors()


@pytest.mark.long
def test_a_hung_worker_is_replaced_also_without_metrics(broker: Server, tmp_path: Path) -> None:
    port = free_port(above=FIRST_MASTER)
    with Command(tmp_path, *two_workers(broker, port)).start() as proxy:
        proxy.line("boot success")
        os.kill(pid_of(proxy, 2), signal.SIGSTOP)
        try:
            with Peer(port, timeout=60) as one, Peer(port, timeout=60) as other:
                assert is_served(one) != is_served(other)
            pid_of(proxy, 2, start=2)
        finally:
            proxy.end()  # a paused orphan would stay
    assert proxy.errors().count("the worker has not responded") == 1


async def test_only_a_silent_worker_is_killed_and_a_pause_of_the_machine_does_not_count(autojump_clock) -> None:
    watchdog, killed = Watchdog(), list[str]()
    for worker in ("sound", "hung", "starting again"):
        watchdog.heard(worker)
    watchdog.forget("starting again")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watchdog.run, killed.append)
        await trio.sleep(REPORT_S)
        autojump_clock.jump(3600)
        for _ in range(2 * MISSED_REPORTS_MAX):
            await trio.sleep(REPORT_S)
            watchdog.heard("sound")
        nursery.cancel_scope.cancel()
    assert killed == ["hung"]


async def test_a_supervisor_that_is_short_of_descriptors_keeps_one_worker_for_each_port(monkeypatch) -> None:
    monkeypatch.setattr(shared_ports, "open_files_max", lambda: 0)
    monkeypatch.setattr(shared_ports, "GATHER_S", 0)
    ports = shared_ports.SharedPorts(RealHost("."), 2)
    host = WorkerHost(os.dup(ports.descriptor))
    with host._requests, trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ports.run)
            (first,), (second,) = [await host.listen(("127.0.0.1", 0)) for _ in range(2)]
            async with first, second:
                assert await second.socket.recv(1) == b""
                for _ in range(2):
                    async with await trio.open_tcp_stream(*host.bound(second)):
                        await trio.aclose_forcefully(await first.accept())
            nursery.cancel_scope.cancel()


async def test_a_late_worker_gets_the_early_ports_although_descriptors_are_short_by_then(monkeypatch) -> None:
    ports = shared_ports.SharedPorts(RealHost("."), 2)
    host = WorkerHost(os.dup(ports.descriptor))
    with host._requests, trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ports.run)
            (first,) = await host.listen(("127.0.0.1", 0))
            monkeypatch.setattr(shared_ports, "open_files_max", lambda: 0)
            (late,) = await host.listen(("127.0.0.1", 0))
            await first.aclose()
            async with late, await trio.open_tcp_stream(*host.bound(late)):
                await trio.aclose_forcefully(await late.accept())
            nursery.cancel_scope.cancel()


async def test_the_connections_of_one_application_go_to_different_workers(monkeypatch) -> None:
    ports = shared_ports.SharedPorts(RealHost("."), 2)
    host, listeners = WorkerHost(os.dup(ports.descriptor)), {}
    with host._requests, trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ports.run)
            for group, worker in product("ab", (1, 2)):
                monkeypatch.setattr(worker_host, "os", SimpleNamespace(getpid=lambda worker=worker: worker))
                (listeners[group, worker],) = await host.listen(("127.0.0.1", 0), key=group)
            for group, worker in ("a", 1), ("b", 2), ("a", 2), ("b", 1):  # two applications
                async with await trio.open_tcp_stream(*host.bound(listeners[group, worker])):
                    await trio.aclose_forcefully(await listeners[group, worker].accept())
            for listener in listeners.values():
                await listener.aclose()
            nursery.cancel_scope.cancel()


def test_the_port_belongs_to_one_command_and_the_workers_end_with_it(broker: Server, tmp_path: Path) -> None:
    port = free_port(above=FIRST_MASTER)
    with Command(tmp_path, *two_workers(broker, port)).start() as proxy:
        workers = [pid_of(proxy, number) for number in (1, 2)]
        second = trmq(*two_workers(broker, port), "--log-level", "error")
        assert second.code == 2
        assert f"port {port} is in use" in second.sentence
        proxy.kill()
    with pytest.raises(ConnectionRefusedError):
        Peer(port)
    wait_until(lambda: all(map(has_ended, workers)), "the orphans have stopped")


def test_the_counts_and_the_readiness_outlast_a_worker() -> None:
    source = WorkersSource("cluster", "host", tuple)
    source.note("one", REPORT + '{"requests": {"Send": 1}}')
    source.note("one", REPORT + '{"requests": {"Send": 2}}')
    source.note("two", REPORT + '{"requests": {"Send": 30}}')
    source.note("two", REPORT + '{"requ')
    source.forget("two")
    source.note("two", REPORT + '{"requests": {"Send": 10}, "problem": "no name server"}')
    assert (REQUESTS, ("Send",), 42) in list(source.points())
    assert source.problem() == ""
    source.forget("one")
    assert source.problem() == "no name server"
