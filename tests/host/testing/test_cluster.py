"""`trmq.testing.cluster`, on loopback and in simulated time."""

from __future__ import annotations

import asyncio
import socket

import pytest
import trio
from trio.testing import MockClock

import trmq
from host.testing.users import held, listens, round_trip
from process.server import BROKER_RUNTIME, Peer
from trmq.route.broker_requests import BrokerRequests
from trmq.testing import Cluster, cluster

MODES = ("manual", "controller", "raft")


async def fail_over_twice(running: Cluster) -> list[str]:
    """Kill the master twice, with a restart in between. Returns the masters; every message must be there at the end."""
    masters = [await running.master()]
    async with trmq.connect(running.namesrv) as mq:
        for body in (b"0", b"1"):
            async with trmq.connect(running.namesrv) as sender, sender.producer() as producer:
                assert (await producer.send("orders", body)).status.name == "SEND_OK"
            await running.kill(masters[-1])
            if len(running.brokers) == 2:
                await running.promote(next(name for name in running.brokers if name != masters[-1]))
            masters.append(await running.master())
            await running.restart(masters[-2])
            await running.in_sync()
        async with mq.consumer("orders", group="g", from_where=trmq.FromWhere.FIRST) as consumer:
            assert [(await anext(consumer)).body for _ in range(2)] == [b"0", b"1"]
    assert masters[0] != masters[1] != masters[2]
    return masters


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_each_mode_fails_over_on_real_ports(mode) -> None:
    with trio.fail_after(60):
        async with cluster(mode=mode, topics={"orders": 1}) as running:
            assert listens(running.namesrv)
            await fail_over_twice(running)


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_a_seed_repeats_a_simulated_failover(mode, seed: int) -> None:
    async def main(seed: int) -> object:
        async with cluster(mode=mode, topics={"orders": 1}, seed=seed) as running:
            assert not listens(running.namesrv)
            return await fail_over_twice(running), running.world.fingerprint, trio.current_time()

    first, second = (trio.run(main, seed, clock=MockClock(autojump_threshold=0)) for _ in range(2))
    assert first == second


async def test_after_a_simulation_the_client_uses_real_sockets_again(autojump_clock) -> None:
    async with cluster(seed=1):
        assert trmq.entry.DEFAULT_HOST.get() is not None
    assert trmq.entry.DEFAULT_HOST.get() is None


def test_a_kill_is_no_orderly_stop(monkeypatch) -> None:
    """An orderly stop would unregister the master. The system closes the sockets at once, and the port stays reserved."""
    heard = []
    monkeypatch.setattr(BrokerRequests, "unregister", lambda *request: heard.append(request) or b"")
    before = held()
    with cluster(groups=2, role="async_master") as running:
        assert running.brokers == ["a-0", "a-1", "b-0", "b-1"]
        ip, _, port = running.address("a-0").rpartition(":")
        with Peer(int(port)) as client:
            assert client.ask(BROKER_RUNTIME).code == 0, "the broker has accepted the connection"
            client.socket.setblocking(False)
            running.kill("a-0")
            assert client.socket.recv(1) == b""
        assert not listens(running.address("a-0"))
        with socket.socket() as thief, pytest.raises(OSError, match="in use"):
            thief.bind((ip, int(port)))
        with pytest.raises(TimeoutError, match="promote a slave"):
            running.master(timeout=0.05)
        assert running.master("b") == "b-0"
    assert not heard
    assert not held() - before


@pytest.mark.slow
@pytest.mark.parametrize("node", ["a-0", "namesrv"])
def test_a_node_keeps_its_store_and_address_over_a_kill(node: str) -> None:
    with cluster(slaves=0, role="async_master", topics={"orders": 1}) as running:
        trio.run(round_trip, running.namesrv, b"old")
        running.kill(node)
        with pytest.raises(trmq.ConfigError, match="down already"):
            running.kill(node)
        running.restart(node)
        assert running.master() == "a-0"
        assert trio.run(first_body, running.namesrv) == b"old"


async def first_body(namesrv: str) -> bytes:
    async with trmq.connect(namesrv) as mq, mq.consumer("orders", group="new", from_where=trmq.FromWhere.FIRST) as consumer:
        return (await anext(consumer)).body


async def test_each_mistake_names_its_remedy() -> None:
    with pytest.raises(trmq.ConfigError, match=r"^mode=raft: leave out role, and give slaves=2 or more$"):
        cluster(mode="raft", slaves=1)
    with pytest.raises(trmq.ConfigError, match="use `async with`"), cluster(seed=1):
        pass
    with pytest.raises(trmq.ConfigError, match="autojump_clock"):
        await cluster(seed=1).__aenter__()
    with cluster() as running:  # its calls work in a thread that runs Trio
        with pytest.raises(trmq.ConfigError, match="one of namesrv, a-0, a-1"):
            running.kill("a-2")
        with pytest.raises(trmq.ConfigError, match="kill it before"):
            running.restart("a-0")


def test_asyncio_is_told_to_use_the_blocking_form() -> None:
    with pytest.raises(trmq.ConfigError, match="plain `with`"):
        asyncio.run(cluster().__aenter__())


async def test_an_error_of_the_block_is_not_wrapped_in_a_group(autojump_clock) -> None:
    with pytest.raises(pytest.fail.Exception):
        async with cluster(seed=1):
            pytest.fail("as a test would")
