"""Two threads on one kombu channel. The second acts after each step of the first in turn, so no test needs luck."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import count
from types import FrameType
from typing import Any

import pytest
from kombu import Connection, Consumer, Producer, Queue

import trmq.testing
from kombu_trmq import channel as channel_module

from .programs import PATIENCE

pytestmark = pytest.mark.slow


class WatchedLock:
    """Sets `waits` when a thread has to wait for it."""

    def __init__(self, waits: threading.Event) -> None:
        self._lock, self._waits = threading.RLock(), waits

    def __enter__(self) -> None:
        if not self._lock.acquire(blocking=False):
            self._waits.set()
            self._lock.acquire()

    def __exit__(self, *error: object) -> None:
        self._lock.release()


class Scene:
    """A new channel that consumes a new queue. It holds `held` messages, and its feed offers one more."""

    def __init__(self, connection: Connection, name: str, held: int) -> None:
        self.connection, self.name, self.got = connection, name, []
        self.channel, self.session = connection.channel(), connection.transport.session
        self._halted = threading.Event()
        self.session.lock, self.channel._lock = WatchedLock(self._halted), WatchedLock(self._halted)
        for body in range(held + 1):
            Producer(self.channel).publish(body, routing_key=name, declare=[Queue(name)])
        self.consumer = Consumer(self.channel, [Queue(name)], on_message=self.got.append)
        self.consumer.consume()
        self.feed = self.session.consumers[name]
        for _ in range(held):
            connection.drain_events(timeout=PATIENCE)
        with self.feed._changed:
            assert self.feed._changed.wait_for(lambda: self.feed._next is not None, PATIENCE)

    @property
    def in_group(self) -> bool:
        return self.session.consumers.get(self.name) is self.feed

    def deliver(self) -> None:
        self.connection.transport._deliver_one()

    def race(self, step: int, first: Callable[[], object], second: Callable[[], object]) -> bool:
        """Halt `first` after that many calls of the channel's code, until `second` ends or waits for a lock. False if it has fewer."""
        steps, started = count(), list[Future[object]]()

        def watch(frame: FrameType, event: str, arg: Any) -> None:
            caller = frame.f_back if event == "return" else frame if event == "c_return" else None
            if caller is not None and caller.f_code.co_filename == channel_module.__file__ and next(steps) == step:
                started.append(pool.submit(second))
                started[0].add_done_callback(lambda _: self._halted.set())
                assert self._halted.wait(PATIENCE)

        with ThreadPoolExecutor(1) as pool:
            before = sys.getprofile()
            sys.setprofile(watch)
            try:
                first()
            finally:
                sys.setprofile(before)
        for future in started:
            future.result()
        return bool(started)


def scenes(server: trmq.testing.RunningBroker, held: int) -> Iterator[tuple[int, Scene]]:
    for step in range(200):
        with Connection(f"trmq://{server.namesrv}", transport_options={"queues": 1}) as connection:
            yield step, Scene(connection, f"q{step}", held)
    pytest.fail("the steps do not end")


def test_an_ack_during_a_delivery_leaves_the_feed_open(trmq_broker: trmq.testing.RunningBroker) -> None:
    for step, scene in scenes(trmq_broker, held=1):
        if not scene.race(step, scene.deliver, scene.got[0].ack):
            break
        assert scene.in_group, step
        assert [message.payload for message in scene.got] == [0, 1], step
    assert step > 3


def test_a_message_that_is_delivered_during_a_cancel_keeps_its_consumer_in_the_group(trmq_broker: trmq.testing.RunningBroker) -> None:
    for step, scene in scenes(trmq_broker, held=0):
        if not scene.race(step, scene.deliver, scene.consumer.cancel):
            break
        assert scene.in_group == bool(scene.got), step
    assert step > 3


def test_a_delivery_during_a_close_leaves_no_member_behind(trmq_broker: trmq.testing.RunningBroker) -> None:
    for step, scene in scenes(trmq_broker, held=0):
        if not scene.race(step, scene.channel.close, scene.deliver):
            break
        assert not scene.in_group, step
    assert step > 3


def test_an_ack_during_a_close_raises_nothing(trmq_broker: trmq.testing.RunningBroker) -> None:
    for step, scene in scenes(trmq_broker, held=1):
        if not scene.race(step, scene.got[0].ack, scene.channel.close):
            break
        assert not scene.in_group, step
    assert step > 3
