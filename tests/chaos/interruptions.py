"""Client operations are cancelled at every step, also while a broker is silent.

Two masters hold four queues each. A new client runs an operation and is cancelled at its n-th step. Other tasks of that client must
continue, and the next consumer must soon get all unfinished messages. A silent broker (it neither reads nor answers, and its connections
stay open) may block only its own queues.
"""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing, suppress

import trio

import trmq
from trmq.message import MessageQueue
from trmq.sim.determinism import run_seeded
from trmq.sim.interrupt import cut_off
from trmq_lab.clients import TOPIC
from trmq_lab.cluster import Cluster, running
from trmq_lab.testbed.settings import NAMES

QUEUES, EACH = 4, 8
"""Queues and messages of each broker."""
SOON_S = 25.0
"""The time until the next rebalance, plus the time that a broker needs to notice that a member left."""
ENDS_S = 12.0
ONCE_S = 4.5
"""A client waits 3 s for a silent broker once, not once per queue."""
OVER_S = 400.0
MASTERS = ("a0", "b0")


class Harmed(AssertionError):
    """The interruption harmed another task or client."""


class FilledCluster:
    """The cluster and its messages. `silent`: the broker that does not answer, if there is one; `ids`: the others' messages."""

    def __init__(self, lab: Cluster, silent: str | None) -> None:
        self.lab, self.silent = lab, silent
        self.count = 0
        self.ids: set[str] = set()

    def fall_silent(self) -> None:
        if self.silent is not None:
            self.lab.world.net.clog(self.silent)

    @property
    def answers(self) -> str:
        """The name of a broker group that answers."""
        return "b" if self.silent == "a0" else "a"

    async def prepare(self) -> None:
        await self.lab.create_topic(QUEUES)
        for group in ("a", "b"):
            for number in range(EACH):
                id = await self.lab.send(queue=MessageQueue(TOPIC, group, number % QUEUES))
                if self.silent != f"{group}0":
                    self.ids.add(id)

    def client(self) -> AbstractAsyncContextManager[trmq.Client]:
        """A new client on its own host."""
        self.count += 1
        return trmq.connect(f"{NAMES}:9876", host=self.lab.world.host(f"user{self.count}", f"10.1.0.{self.count}"))

    def consumer(self, client: trmq.Client, group: str, orderly: bool) -> AbstractAsyncContextManager[trmq.Consumer]:
        return client.consumer(TOPIC, group=group, from_where=trmq.FromWhere.FIRST, orderly=orderly)


async def ends(what: str, operation: Callable[[], Awaitable[bool]], within_s: float) -> bool:
    """Raises `Harmed` if the block takes too long."""
    began = trio.current_time()
    over = await operation()
    if trio.current_time() - began > within_s:
        raise Harmed(f"{what} took {trio.current_time() - began:.1f} s")
    return over


async def sending(place: FilledCluster, at: int) -> bool:
    """A client's first send is cancelled. A second send that waits for the same route must succeed."""
    place.fall_silent()
    async with place.client() as client, client.producer() as producer, trio.open_nursery() as nursery:

        async def neighbour() -> None:
            try:
                await producer.send(TOPIC, "n", queue=MessageQueue(TOPIC, place.answers, 0) if place.silent else None)
            except trmq.TrmqError as error:
                raise Harmed(f"a neighbour's send failed: {error}") from error

        async def send() -> None:
            with suppress(trmq.SendFailed):
                await producer.send(TOPIC, "x", timeout=5)

        nursery.start_soon(neighbour)
        return await cut_off(send, at)


async def reading(place: FilledCluster, at: int) -> bool:
    """The first call is cancelled. The later calls must return every message exactly once."""
    found: list[str] = []
    async with place.client() as client, client.reader(TOPIC) as reader:
        place.fall_silent()

        async def read() -> None:
            with suppress(trmq.TrmqError):
                found.extend(message.message_id for message in await reader.getmany(timeout=1))

        over = await ends("a call that may wait for 1 s", lambda: cut_off(read, at), 3.5)
        for _ in range(8):
            await read()
        missing = place.ids - set(found)
        if missing or len(found) != len(set(found)):
            raise Harmed(f"the reader skipped {len(missing)} messages, and returned {len(found) - len(set(found))} again")
    return over


async def _take(place: FilledCluster, client: trmq.Client, group: str, orderly: bool, done: set[str], enough: int) -> None:
    async with place.consumer(client, group, orderly) as consumer:
        async for message in consumer:
            async with message:
                await trio.sleep(0.01)
            done.add(message.message_id)
            if len(done) >= enough:
                place.fall_silent()
                return


async def _rest_comes(place: FilledCluster, group: str, orderly: bool, done: set[str]) -> None:
    began = trio.current_time()
    with trio.move_on_after(SOON_S):
        async with place.client() as client, place.consumer(client, group, orderly) as consumer:
            while not place.ids <= done:
                async with await anext(aiter(consumer)) as message:
                    done.add(message.message_id)
            return
    raise Harmed(f"{len(place.ids - done)} messages did not come to the next member within {trio.current_time() - began:.0f} s")


async def consuming(place: FilledCluster, at: int, *, orderly: bool = False) -> bool:
    """A member is cancelled while it joins, works or leaves. The next member gets the remaining messages."""
    group, done = f"g{place.count}", set[str]()

    async def live() -> None:
        async with place.client() as client:
            await _take(place, client, group, orderly, done, 4)

    place.fall_silent()
    began = trio.current_time()
    over = await ends("joining, four messages and leaving", lambda: cut_off(live, at), ENDS_S)
    if over and trio.current_time() - began > ONCE_S:
        raise Harmed(f"with nobody to cut it off it took {trio.current_time() - began:.1f} s")
    await _rest_comes(place, group, orderly, done)
    return over


async def consuming_in_order(place: FilledCluster, at: int) -> bool:
    return await consuming(place, at, orderly=True)


async def leaving(place: FilledCluster, at: int) -> bool:
    """A program leaves an orderly group and keeps its connections open. The broker goes silent at that moment."""
    group, done = f"g{place.count}", set[str]()
    async with place.client() as client:
        over = await ends("leaving", lambda: cut_off(lambda: _take(place, client, group, True, done, EACH), at), ENDS_S)
        place.fall_silent()
        await _rest_comes(place, group, True, done)
    return over


async def generating(place: FilledCluster, at: int) -> bool:
    """A generator that yields inside `async with message` is closed there: the message comes again."""
    group = f"g{place.count}"
    place.fall_silent()
    async with place.client() as client, place.consumer(client, group, False) as consumer:

        async def ids() -> AsyncGenerator[str, None]:
            async for message in consumer:
                async with message:
                    yield message.message_id

        async def first() -> None:
            async with aclosing(ids()) as some:
                await anext(some)

        over = await cut_off(first, at)
        done = set[str]()
        with trio.move_on_after(SOON_S):
            while not place.ids <= done:
                async with await anext(aiter(consumer)) as message:
                    done.add(message.message_id)
            return over
    raise Harmed(f"{len(place.ids - done)} messages whose generator was closed did not come again")


ACTIONS = {action.__name__: action for action in (sending, reading, consuming, consuming_in_order, leaving, generating)}


def interrupt(action: str, seed: object, silent: bool, at: int) -> bool:
    """Run the operation in a new world, where one of the two brokers is `silent`. Returns whether it finished before the cancellation.
    Raises `Harmed`."""
    found: list[bool] = []

    async def main() -> None:
        async with running(seed, {"a": 0, "b": 0}) as lab:
            place = FilledCluster(lab, random.Random(f"which/{seed}").choice(MASTERS) if silent else None)
            await place.prepare()
            found.append(await ACTIONS[action](place, at))

    run_seeded(main, seed, OVER_S)
    return found[0]
