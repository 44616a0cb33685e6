"""Limits for all peers together: memory, connection slots, and turns of the event loop."""

from __future__ import annotations

import itertools
import random
import struct
import sys
from collections.abc import Iterator

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from trio.testing import MockClock, wait_all_tasks_blocked

from simulated.remoting.helpers import Echo, request, serving
from trmq.remoting import Budget, Connection
from trmq.remoting.delay_histogram import LoopDelay
from trmq.remoting.hub import CHECK_EVERY, ENDS_AT_ONCE, close_by_turns
from trmq.wire.command import encode_response

MIB = 1 << 20


def test_whoever_has_held_memory_for_longest_gives_it_back() -> None:
    budget: Budget[str] = Budget(bytes_max=100)
    assert budget.hold("hoarder", 60) == []
    assert budget.hold("client", 30) == []
    budget.release("client")
    assert budget.hold("client", 40) == []
    assert budget.hold("another", 10) == ["hoarder"]
    assert budget.bytes_held == 50
    assert budget.hold("giant", 101) == ["client", "another", "giant"], "one that exceeds it alone goes too"
    assert budget.bytes_held == 0


def test_a_new_connection_gets_the_place_of_a_silent_one_or_none() -> None:
    budget: Budget[str] = Budget(connections_max=2)
    assert budget.enter("client") == []
    budget.spoke("client")
    assert budget.enter("silent") == []
    assert not budget.full
    assert budget.enter("late") == ["silent"]
    budget.spoke("late")
    assert budget.full
    budget.leave("silent")  # its end comes later, and frees no second slot
    assert budget.full
    budget.leave("client")
    assert not budget.full


@given(st.lists(st.tuples(st.sampled_from("abcdef"), st.integers(0, 120)), max_size=40))
def test_the_sum_is_that_of_the_parts_and_within_the_limit(steps: list[tuple[str, int]]) -> None:
    budget: Budget[str] = Budget(bytes_max=100)
    held: dict[str, int] = {}
    for who, size in steps:
        if size:
            held[who] = size
            for closed in budget.hold(who, size):
                del held[closed]
        else:
            held.pop(who, None)
            budget.release(who)
        assert budget.bytes_held == sum(held.values()) <= 100


@pytest.mark.slow
async def test_unfinished_frames_of_many_peers_are_bounded_together_and_a_client_is_not_touched(autojump_clock: MockClock) -> None:
    budget: Budget[Connection] = Budget(bytes_max=8 * MIB)
    async with serving(Echo(), budget=budget) as bench:
        client = await bench.dial("client")
        for number in range(30):
            hoarder = await bench.dial("hoarder")
            await hoarder.send(struct.pack(">II", 16 * MIB - 4, 100) + bytes(MIB))
            await wait_all_tasks_blocked()
            large = request(number, bytes(MIB))
            await client.send(large[: MIB // 2])
            await wait_all_tasks_blocked()
            assert budget.bytes_held <= 8 * MIB
            await client.send(large[MIB // 2 :])
            assert len((await client.answers(1))[0].body) == MIB
        assert sum(conn.decoder.pending for conn in bench.service.conns) <= 8 * MIB
        assert len(bench.service.ended) >= 22


async def test_clients_that_send_more_together_than_memory_holds_are_all_served(autojump_clock: MockClock) -> None:
    """The server reads from the connections in turn, and closes none."""
    budget: Budget[Connection] = Budget(bytes_max=16 * MIB)
    most = 0
    short = Echo(code10=lambda conn, command: encode_response(command, 0, body=b"%d" % len(command.body)))
    async with serving(short, budget=budget) as bench:
        clients = [await bench.dial("client") for _ in range(32)]
        for part in (slice(0, MIB // 3), slice(MIB // 3, None)):
            async with trio.open_nursery() as nursery:
                for number, client in enumerate(clients):
                    nursery.start_soon(client.send, request(number, bytes(MIB))[part])
            most = max(most, budget.bytes_held)
        for client in clients:
            assert (await client.answers(1))[0].body == b"%d" % MIB
        assert bench.service.ended == []
    assert 8 * MIB < most <= 16 * MIB


async def test_frames_that_are_never_complete_delay_a_large_one_by_a_moment(autojump_clock: MockClock) -> None:
    budget: Budget[Connection] = Budget(bytes_max=8 * MIB)
    async with serving(Echo(), budget=budget) as bench:
        for _ in range(30):
            hoarder = await bench.dial("hoarder")
            await hoarder.send(request(1, bytes(MIB))[: MIB - MIB // 4])
        await wait_all_tasks_blocked()
        client = await bench.dial("client")
        began = trio.current_time()
        for number in range(3):
            await client.send(request(number, bytes(MIB)))
            assert len((await client.answers(1))[0].body) == MIB
        assert trio.current_time() - began < 30


@pytest.mark.slow
@given(st.integers(1, 40), st.integers())
def test_all_large_frames_come_to_their_end_whatever_the_order(count: int, seed: int) -> None:
    """In each round, one connection that may read gets part of its frame. None is closed, and the total stays within the limit."""
    budget: Budget[int] = Budget(bytes_max=16 * MIB)
    rng, size, now = random.Random(seed), 2 * MIB, 0.0
    got = dict.fromkeys(range(count), 0)
    may = dict.fromkeys(got, True)
    while got:
        now += 0.01
        ready = [who for who in got if may[who]]
        assert ready, "somebody can always go on"
        who = rng.choice(ready)
        got[who] = min(size, got[who] + rng.randint(1, 256 * 1024))
        if got[who] == size:
            budget.release(who)
            del got[who], may[who]
        else:
            assert budget.hold(who, got[who]) == []
        for other in [other for other in got if other == who or not may[other]]:
            may[other] = budget.may_read(other, size - got[other], now)
    assert budget.bytes_held == 0


async def test_answers_that_nobody_reads_are_bounded_together(autojump_clock: MockClock) -> None:
    budget: Budget[Connection] = Budget(bytes_max=8 * MIB)
    big = Echo(code11=lambda conn, command: encode_response(command, 0, body=bytes(MIB)))
    async with serving(big, budget=budget) as bench:
        for _ in range(20):
            deaf = await bench.dial("deaf")
            await deaf.send(*(request(n, code=11) for n in range(2)))
            await wait_all_tasks_blocked()
        assert 0 < budget.bytes_held <= 8 * MIB
        client = await bench.dial("client")
        for n in range(3):
            await client.send(request(n, code=11))
            assert len((await client.answers(1))[0].body) == MIB
        assert "incomplete requests and unread answers" in bench.service.ended[0]


async def test_a_connection_keeps_nothing_of_its_last_request(autojump_clock: MockClock) -> None:
    """Otherwise thousands of connections could each keep up to 16 MiB outside the budget."""
    echo = Echo(code11=lambda conn, command: encode_response(command, 0))
    async with serving(echo) as bench:
        client = await bench.dial("client")
        await client.send(request(1, bytes(MIB), code=11), request(2, b"x" * 1000, code=11))
        await client.answers(2)
        await wait_all_tasks_blocked()
        assert [sys.getrefcount(echo.seen[n]) for n in (0, 1)] == [2, 2], "the list of the test, and the call"


async def test_a_request_counts_while_its_answer_waits_for_the_peer(autojump_clock: MockClock) -> None:
    budget: Budget[Connection] = Budget(bytes_max=64 * MIB)
    big = Echo(code11=lambda conn, command: encode_response(command, 0, body=bytes(2 * MIB)))
    async with serving(big, budget=budget) as bench:
        deaf = await bench.dial("deaf")
        await deaf.send(request(1, bytes(3 * MIB), code=11))
        await wait_all_tasks_blocked()
        assert budget.bytes_held > 3 * MIB
        await deaf.answers(1)
        await wait_all_tasks_blocked()
        assert budget.bytes_held == 0


async def test_a_connection_that_ends_when_a_large_answer_comes_gives_all_back(autojump_clock: MockClock) -> None:
    """The writer task for unsent bytes starts a moment later. Regression: each such close leaked a part of the memory budget."""
    budget: Budget[Connection] = Budget(bytes_max=1 << 30)
    service = Echo()
    async with serving(service, budget=budget) as bench:
        for number in range(20):
            raw = await bench.dial(f"c{number}")
            await raw.stream.send_all(request(1))
            await raw.answers(1)
            await raw.stream.send_eof()
            conn = service.conns[-1]
            while not conn.reason:
                await trio.lowlevel.checkpoint()
            for _ in range(number % 3):
                await trio.lowlevel.checkpoint()
            conn.post(bytes(8 << 20), soon=False)
            conn.flush_now()
            await raw.stream.aclose()
            await trio.sleep(1)
    assert budget.bytes_held == 0


async def test_the_steps_of_a_long_request_leave_room_for_others() -> None:
    done: list[str] = []

    def long(conn, command) -> Iterator[None]:
        for _ in range(50):
            done.append("step")
            yield
        return encode_response(command, 0, body=b"long")

    def short(conn, command) -> bytes:
        done.append("short")
        return encode_response(command, 0)

    async with serving(Echo(code11=long, code12=short)) as bench:
        strangers, client = [await bench.dial() for _ in range(20)], await bench.dial()
        for stranger in strangers:
            await stranger.send(request(1, code=11), request(2, b"behind"))
        while done.count("step") < len(strangers):  # the first step of each runs at once
            await trio.lowlevel.checkpoint()
        done.clear()
        for n in range(10):
            await client.send(request(n, code=12))
            await client.answers(1)
        longest = max(len(steps) for steps in " ".join(done).split("short"))
        assert longest <= 12 * len(" step"), "a few steps between two answers, whatever the number of long requests"
        for stranger in strangers:
            assert [answer.body for answer in await stranger.answers(2)] == [b"long", b"behind"]


@pytest.mark.parametrize("error", [ValueError("in a step"), AssertionError("in a step")])
async def test_an_error_in_a_step_is_one_in_a_handler(error: Exception) -> None:
    def long(conn, command) -> Iterator[None]:
        yield
        raise error

    async def ask() -> None:
        async with serving(Echo(code11=long)) as bench:
            raw = await bench.dial()
            await raw.send(request(1, code=11))
            assert (await raw.answers(1))[0].code == 1

    if isinstance(error, AssertionError):
        with pytest.RaisesGroup(AssertionError, flatten_subgroups=True):
            await ask()
    else:
        await ask()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["reset", "idle", "unfinished", "closed by the service"])
async def test_many_connections_that_end_at_once_end_a_few_at_a_time(autojump_clock: MockClock, how: str) -> None:
    ended_in_round: list[int] = []

    class Rounds(trio.abc.Instrument):
        def before_io_wait(self, timeout: float) -> None:
            ended_in_round.append(len(service.ended))

    service = Echo()
    async with serving(service) as bench:
        raws = [await bench.dial() for _ in range(400)]
        await wait_all_tasks_blocked()
        trio.lowlevel.add_instrument(rounds := Rounds())
        if how == "reset":
            bench.world.net.reset("client", "server")
        elif how == "unfinished":
            for raw in raws:
                await raw.send(b"\0")
        elif how != "idle":
            await close_by_turns(service.conns, "no heartbeat")
        await trio.sleep(200)
        trio.lowlevel.remove_instrument(rounds)
        assert len(service.ended) == len(raws)
        ended_in_round.insert(0, 0)
        assert max(b - a for a, b in itertools.pairwise(ended_in_round)) <= ENDS_AT_ONCE


async def test_one_large_request_is_handled_in_a_round_of_the_event_loop() -> None:
    handled_in_round: list[int] = [0]

    class Rounds(trio.abc.Instrument):
        def before_io_wait(self, timeout: float) -> None:
            handled_in_round.append(len(service.seen))

    service = Echo()
    async with serving(service) as bench:
        clients = [await bench.dial() for _ in range(20)]
        trio.lowlevel.add_instrument(rounds := Rounds())
        async with trio.open_nursery() as nursery:
            for client in clients:
                nursery.start_soon(client.send, request(1, bytes(MIB)))
        for client in clients:
            await client.answers(1)
        trio.lowlevel.remove_instrument(rounds)
    assert handled_in_round[-1] == 20
    assert max(b - a for a, b in itertools.pairwise(handled_in_round)) == 1


@pytest.mark.parametrize(("late", "unfinished"), [(False, 5), (True, 5), (True, 0)])
async def test_thousands_of_small_requests_are_handled_some_in_each_long_round(
    monkeypatch: pytest.MonkeyPatch, late: bool, unfinished: int
) -> None:
    """The exception is when too many connections already do so, because unfinished requests use memory."""
    monkeypatch.setattr(LoopDelay, "so_far", lambda self: 0.1 * late)
    monkeypatch.setattr("trmq.remoting.hub.UNFINISHED_MAX", unfinished)
    handled_in_round: list[int] = [0]

    class Rounds(trio.abc.Instrument):
        def before_io_wait(self, timeout: float) -> None:
            handled_in_round.append(len(service.seen))

    service = Echo()
    async with serving(service) as bench:
        client = await bench.dial()
        trio.lowlevel.add_instrument(rounds := Rounds())
        await client.send(b"".join(request(number) for number in range(500)))
        assert [answer.opaque for answer in await client.answers(500)] == list(range(500))
        trio.lowlevel.remove_instrument(rounds)
    assert (max(b - a for a, b in itertools.pairwise(handled_in_round)) <= CHECK_EVERY) == (late and unfinished > 0)
