"""Connections take turns. Their memory counts against the budget, and none can block the others for long."""

from __future__ import annotations

from collections import Counter

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from simulated.remoting.helpers import Echo, hub_of, request, serving
from support.defects import known_defect
from support.patching import costly_items
from trmq.host import WouldBlock
from trmq.remoting import Answer, Budget, Connection, HandlerSteps, Job, Limits
from trmq.remoting.delay_histogram import LoopDelay
from trmq.sim.sockets import SimStream
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_request, encode_response

MIB = 1 << 20


class Rounds(trio.abc.Instrument):
    number = 0

    def before_io_wait(self, timeout: float) -> None:
        self.number += 1


@pytest.mark.slow
@pytest.mark.parametrize(("count", "first", "drip"), [(100, 8, b""), (100, 8, b"x"), (4, 3 * MIB + MIB // 4, b"x")])
async def test_frames_that_hardly_move_keep_no_large_one_waiting(autojump_clock: MockClock, count: int, first: int, drip: bytes) -> None:
    budget: Budget[Connection] = Budget(bytes_max=16 * MIB)
    beginning = request(1, bytes(8 * MIB))[:first]
    async with serving(Echo(), budget=budget) as bench:
        strangers = [await bench.dial("stranger") for _ in range(count)]
        for stranger in strangers:
            await stranger.send(beginning)
            await wait_all_tasks_blocked()

        async def go_on() -> None:
            while True:
                await trio.sleep(0.7)
                for stranger in strangers:
                    await stranger.send(drip)

        bench.nursery.start_soon(go_on)
        client = await bench.dial()
        with trio.fail_after(15):
            await client.send(request(1, bytes(MIB)))
            await client.answers(1)


@pytest.mark.slow
@known_defect("a slow upload keeps its turn")
async def test_slow_uploads_keep_no_fast_one_waiting(autojump_clock: MockClock) -> None:
    frame, piece = request(1, bytes(2 * MIB), code=11), MIB // 16
    async with serving(Echo(code11=lambda conn, command: encode_response(command, 0)), budget=Budget(bytes_max=16 * MIB)) as bench:

        async def upload() -> None:
            slow = await bench.dial("slow")
            for at in range(0, len(frame), piece):
                await slow.send(frame[at : at + piece])
                await trio.sleep(0.5)

        for _ in range(12):
            bench.nursery.start_soon(upload)
        await trio.sleep(8)
        client = await bench.dial()
        with trio.move_on_after(3) as send_timeout:
            await client.send(frame)
            await client.answers(1)
    assert not send_timeout.cancelled_caught


async def test_a_large_request_does_not_protect_a_deaf_peer(autojump_clock: MockClock) -> None:
    async with serving(Echo(code11=lambda conn, command: encode_response(command, 0)), budget=Budget(bytes_max=8 * MIB)) as bench:
        deaf, client = await bench.dial("deaf"), await bench.dial()
        await deaf.send(request(1, bytes(3 * MIB)))
        await wait_all_tasks_blocked()
        await client.send(request(1, bytes(4 * MIB), code=11))
        await client.answers(1)
        assert [conn.closed for conn in bench.service.conns] == [True, False]


@pytest.mark.parametrize("how", ["steps", "held", "job"])
async def test_a_request_counts_while_it_waits(autojump_clock: MockClock, how: str) -> None:
    budget: Budget[Connection] = Budget()
    over = trio.Event()

    def steps() -> HandlerSteps:
        yield over.wait
        return None

    def handle(conn: Connection, command: Command) -> Answer:
        if how == "held" and not over.is_set():
            raise WouldBlock(over.wait)
        return steps() if how == "steps" else Job(over.wait)

    async with serving(Echo(code10=handle), budget=budget) as bench:
        await (await bench.dial()).send(encode_request(10, 1, {"x": "x" * 20_000}, bytes(20_000)))
        await trio.sleep(1)
        assert budget.bytes_held > 30_000
        over.set()
        await trio.sleep(1)
        assert budget.bytes_held == 0


async def test_first_steps_of_many_connections_do_not_add_up_in_one_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """Here each takes 4 ms."""
    taken: Counter[int] = Counter()

    def one_step(conn: Connection, command: Command) -> HandlerSteps:
        yield from ()
        taken[rounds.number] += 1
        return encode_response(command, 0)

    trio.lowlevel.add_instrument(rounds := Rounds())
    monkeypatch.setattr(LoopDelay, "so_far", lambda self: taken[rounds.number] * 0.004)
    async with serving(Echo(code10=one_step)) as bench:
        clients = [await bench.dial() for _ in range(100)]
        for client in clients:
            bench.nursery.start_soon(client.send, *map(request, range(5)))
        for client in clients:
            assert [answer.opaque for answer in await client.answers(5)] == list(range(5))
    assert max(taken.values()) <= 10


@pytest.mark.parametrize(
    ("kind", "is_alone", "most"), [("large answer", False, 3), ("job", False, 2), ("small answer", False, 20), ("large answer", True, 20)]
)
async def test_the_pulls_of_a_backlog_give_way_sooner_than_other_requests(monkeypatch, kind, is_alone, most):
    taken = Counter()

    def pull(conn, command):
        taken[rounds.number] += 1
        answer = encode_response(command, 0, body=bytes(30_000 if kind == "large answer" else 10))

        async def load():
            return answer

        return Job(load) if kind == "job" else answer

    trio.lowlevel.add_instrument(rounds := Rounds())
    costly_items(monkeypatch, per_step=2)
    async with serving(Echo(code10=pull)) as bench:
        client = await bench.dial()
        earlier = client if is_alone else await bench.dial()
        await earlier.send(request(0, code=11))
        await earlier.answers(1)
        await client.send(*map(request, range(20)))
        assert sorted(answer.opaque for answer in await client.answers(20)) == list(range(20))
    assert max(taken.values()) == most


@pytest.mark.parametrize("size", [10, 30_000])
async def test_whom_the_server_keeps_waiting_is_not_closed_for_those_who_pile_up_jobs(autojump_clock: MockClock, size: int) -> None:
    def steps(conn: Connection, command: Command) -> HandlerSteps:
        yield trio.sleep_forever
        return None

    async with serving(Echo(code11=steps, code12=lambda conn, command: Job(trio.sleep_forever)), budget=Budget(bytes_max=MIB)) as bench:
        for frame in (request(1, bytes(size), code=11), request(1, bytes(800_000), code=12), request(1, bytes(800_000), oneway=True)):
            await (await bench.dial()).send(frame)
            await trio.sleep(2)
        assert [conn.closed for conn in bench.service.conns] == [False, True, False]


async def test_senders_wait_when_a_disk_that_stalls_has_filled_the_memory(autojump_clock: MockClock) -> None:
    over = trio.Event()

    def handle(conn: Connection, command: Command) -> bytes:
        if not over.is_set():
            raise WouldBlock(over.wait)
        return encode_response(command, 0)

    async with serving(Echo(code10=handle), budget=Budget(bytes_max=16 * MIB)) as bench:
        clients = [await bench.dial() for _ in range(32)]
        for client in clients:
            bench.nursery.start_soon(client.send, request(1, bytes(MIB)))
        await trio.sleep(10)
        over.set()
        for client in clients:
            await client.answers(1)


async def test_the_last_read_of_a_large_frame_counts_while_it_waits_for_its_turn(autojump_clock: MockClock) -> None:
    budget: Budget[Connection] = Budget()
    frame = request(1, bytes(100_000))
    async with serving(Echo(), budget=budget) as bench:
        client = await bench.dial()
        await client.send(frame[:-20_000])
        await trio.sleep(1)
        async with hub_of(bench.service.conns[0])._large:
            await client.send(frame[-20_000:])
            await trio.sleep(1)
            assert budget.bytes_held == len(frame)
        await client.answers(1)
        await trio.sleep(1)
        assert budget.bytes_held == 0


@pytest.mark.parametrize("size", [100, MIB])
async def test_a_frame_that_came_slowly_has_no_deadline_once_it_is_complete(autojump_clock: MockClock, size: int) -> None:
    def steps(conn: Connection, command: Command) -> HandlerSteps:
        yield lambda: trio.sleep(20)
        return encode_response(command, 0)

    frame = request(1, bytes(size))
    async with serving(Echo(code10=steps)) as bench:
        client = await bench.dial()
        await trio.sleep(1)
        await client.send(frame[:-10])
        await trio.sleep(55)
        await client.send(frame[-10:])
        await client.answers(1)


async def test_the_first_reads_of_many_senders_do_not_fill_the_memory(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each read returns as many bytes as requested, as on a fast network."""
    frame, receive_some = request(1, bytes(400_000), oneway=True), SimStream.receive_some
    got: Counter[SimStream] = Counter()

    async def receive_much(self: SimStream, size: int) -> bytes:
        data = b""
        while not data or (len(data) < size and got[self] + len(data) < len(frame)):
            data += await receive_some(self, size - len(data))
        got[self] += len(data)
        await trio.sleep(0.01)
        return data

    monkeypatch.setattr(SimStream, "receive_some", receive_much)
    async with serving(Echo(), budget=Budget(bytes_max=8 * MIB)) as bench:
        for client in [await bench.dial() for _ in range(40)]:
            bench.nursery.start_soon(client.send, frame)
        await trio.sleep(10)
        assert (len(bench.service.seen), bench.service.ended) == (40, [])


async def test_a_sender_that_waits_is_not_closed_for_having_read_a_large_answer(autojump_clock: MockClock) -> None:
    """A program's producers and consumers share one connection."""
    over = trio.Event()

    def handle(conn: Connection, command: Command) -> bytes:
        if not over.is_set():
            raise WouldBlock(over.wait)
        return encode_response(command, 0)

    budget: Budget[Connection] = Budget(bytes_max=16 * MIB)
    async with serving(Echo(code10=handle), budget=budget) as bench:
        clients = [await bench.dial() for _ in range(6)]
        await clients[0].send(request(1, bytes(4 * MIB)))
        await trio.sleep(1)
        bench.service.conns[0].post(request(1, bytes(2 * MIB)))
        await clients[0].answers(1)
        for client in clients[1:]:
            bench.nursery.start_soon(client.send, request(1, bytes(4 * MIB)))
        await trio.sleep(10)
        assert bench.service.ended == []
        over.set()
        for client in clients:
            await client.answers(1)
        await trio.sleep(1)
        assert budget.bytes_held == 0


async def test_who_sends_one_large_frame_after_the_other_does_not_keep_the_turn(autojump_clock: MockClock) -> None:
    budget: Budget[Connection] = Budget(bytes_max=2 * MIB)
    frame = request(1, bytes(400_000), oneway=True)
    async with serving(Echo(), budget=budget) as bench:
        hoarder, eager, client = [await bench.dial() for _ in range(3)]
        await hoarder.send(request(1, bytes(MIB))[:-1])
        await trio.sleep(2)
        await eager.send(frame[:1000])
        await trio.sleep(0.1)
        bench.nursery.start_soon(client.send, request(1, b"x" * 400_000, oneway=True))
        for _ in range(10):
            await eager.send(frame[1000:-1])
            await trio.sleep(0.1)
            await eager.send(frame[-1:], frame[:1000])
        await trio.sleep(5)
        assert [body[:1] for body in bench.service.seen].index(b"x") == 1
        assert bench.service.ended == []


@pytest.mark.parametrize("posted", [False, True])
async def test_an_answer_counts_whole_until_its_end_is_taken(autojump_clock: MockClock, posted: bool) -> None:
    """Its last bytes keep all of it in memory."""

    def handle(conn: Connection, command: Command) -> Answer:
        answer = encode_response(command, 0, body=bytes(4 * MIB))
        if not posted:
            return answer
        conn.post(answer)
        return None

    budget: Budget[Connection] = Budget()
    async with serving(Echo(code10=handle), budget=budget) as bench:
        client = await bench.dial()
        await client.send(request(1))
        while client.decoder.pending < 4 * MIB - 200_000:
            client.decoder.feed(await client.stream.receive_some())
        await wait_all_tasks_blocked()
        assert budget.bytes_held >= 4 * MIB
        await client.answers(1)
        await wait_all_tasks_blocked()
        assert budget.bytes_held == 0


async def test_an_interruption_reaches_steps_that_wait_behind_unread_answers(autojump_clock: MockClock) -> None:
    done = []

    def steps(conn: Connection, command: Command) -> HandlerSteps:
        done.append(command.opaque)
        yield
        return encode_response(command, 0)

    echo = Echo(code11=lambda conn, command: encode_response(command, 0, body=bytes(8 * MIB)), code12=steps)
    async with serving(echo, Limits(batch_bytes_max=16 * MIB)) as bench:
        client = await bench.dial()
        await client.send(request(1, code=11), request(2, code=12), request(3, code=12))
        await trio.sleep(1)
        await echo.conns[0].interrupt()
        answers = await client.answers(3)
    assert [(answer.opaque, answer.code) for answer in answers] == [(1, 0), (2, ResponseCode.SYSTEM_ERROR), (3, 0)]
    assert done == [3]
