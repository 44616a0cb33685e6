"""A new feature on a system queue is one class and one registration. docs/internals/adding-a-feature.md shows this one."""

from __future__ import annotations

from functools import partial

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import bodies, running
from trmq.broker.base.master_work import write_all
from trmq.broker.base.reading_rule import must_read
from trmq.broker.features.feature import BrokerServices, Feature, Features
from trmq.broker.services.write.put_hooks import PutRequest, RealTopics
from trmq.broker.state.open_store import OpenStore
from trmq.common.record import decode_records
from trmq.runtime.signals import Signal
from trmq.sim.world import World
from trmq.wire.codes import ResponseCode


class Slow(Feature):
    """Messages with the property SLOW reach their topics one a second. Queue 0 has them, and queue 1 a record for each that is done."""

    topic, properties = "rmq_sys_slow", frozenset({"SLOW"})

    def __init__(self, broker: BrokerServices) -> None:
        super().__init__(broker)
        self._real_topics, self._arrival = RealTopics(broker.topics, broker.deleted, broker.put), Signal()

    def put_hook(self, request: PutRequest) -> PutRequest | None:
        return request.via(self.topic, 0, request.properties) if "SLOW" in request.properties and not request.again else None

    def arrived(self, queue_id: int, max_offset: int) -> None:
        self._arrival.set()

    async def run(self) -> None:
        broker, store = self.broker, self.broker.store
        while True:
            await trio.sleep(1)
            done = await must_read(store.disk, partial(store.find_queue, self.topic, 1))
            found = await must_read(store.disk, partial(store.pull, self.topic, 0, 0 if done is None else done.next_offset, 1, 1 << 20))
            if not found.count:
                await self._arrival.wait()
                continue
            (message,) = decode_records(b"".join(found.slices))
            deliver = partial(self._real_topics.deliver, message, message.properties)
            await write_all([deliver, partial(broker.put, PutRequest(self.topic, 1, b"done", {}, again=True))], broker.commit)


@pytest.fixture(autouse=True)
def registered(monkeypatch: pytest.MonkeyPatch) -> None:
    add_features = OpenStore._add_features

    def with_slow(self: OpenStore, features: Features) -> None:
        add_features(self, features)
        features.add(Slow)

    monkeypatch.setattr(OpenStore, "_add_features", with_slow)


async def test_it_goes_on_after_a_restart(autojump_clock: MockClock) -> None:
    sent = [b"%d" % number for number in range(20)]
    async with running(world := World(7)) as lab:
        client = await lab.client()
        for body in sent:
            assert (await client.send("T", body, {"SLOW": "true"})).code == 0
        await client.send("T", b"plain")
        assert (await client.send(Slow.topic)).code == ResponseCode.NO_PERMISSION
        await trio.sleep(2.5)
        assert bodies(await client.pull()) == [b"plain", *sent[:2]]
    async with running(world) as lab:
        await trio.sleep(30)
        assert bodies(await (await lab.client("later")).pull()) == [b"plain", *sent]


async def test_it_waits_for_room_and_works_only_on_a_master(autojump_clock: MockClock) -> None:
    async with running() as lab:
        await (await lab.client()).send("T", b"x", {"SLOW": "true"})
        await lab.broker.change_role("SLAVE", 1)
        await trio.sleep(5)
        assert not lab.broker.store.pull("T", 0, 0, 1, 1).count
        await lab.broker.change_role("ASYNC_MASTER")
        for _ in range(50):
            lab.disk.capacity = lab.disk.used
            await trio.sleep(0.1)
        assert not lab.broker.store.pull("T", 0, 0, 1, 1).count
        lab.disk.capacity = None
        await trio.sleep(5)
        assert bodies(await (await lab.client("later")).pull()) == [b"x"]
