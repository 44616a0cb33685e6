"""The workload of `trmq verify`: producers that send in several lanes, and a consumer group with changing members.

A *lane* is a task that sends one message after the other.

Each message carries its id in its body and as its key. Half of the lanes use one fixed queue, so that order can be checked. The others use
all queues in turn. The workload retries failed sends itself, so that it knows every request: a fixed lane uses its queue again, and the
others prefer another broker.
"""

from __future__ import annotations

import zlib
from contextlib import suppress

import trio

from trmq.client import Client, FromWhere, Producer, Received, connect
from trmq.errors import MessageIllegal, SendFailed, TrmqError
from trmq.host import Host
from trmq.message import MessageQueue

from .members import BrokerWatcher
from .observer import Observer
from .plan import Plan

PRODUCERS = 3
MEMBERS = 2
"""The consumers that stay for the whole run."""
TRIES = 3
"""The most attempts to send one message."""
AGAIN_S = 0.25
"""The pause between two attempts."""
SEND_TIMEOUT = 6.0
FILLER = b" the quick brown fox jumps over the lazy dog" * 4


def body_of(id: str) -> bytes:
    """The body of the message with this id: the id, a filler and a checksum."""
    text = id.encode() + FILLER
    return text + b" %08x" % zlib.crc32(text)


def identify(message: Received) -> str:
    """The id of a received message. If its body differs from the sent one, the result is an id that was never sent."""
    try:
        body = message.body
    except MessageIllegal:
        return f"unreadable body at {message.queue.broker_name}/{message.queue.queue_id} offset {message.offset}"
    id = body.partition(b" ")[0].decode("utf-8", "replace")
    return id if body == body_of(id) else f"{id} with another body"


class Workload:
    """The producers and consumers. `stop` ends the sending; the consumers run until they are cancelled."""

    def __init__(self, plan: Plan, observer: Observer, members: BrokerWatcher, client: Client, host: Host) -> None:
        self.plan = plan
        self.observer = observer
        self.members = members
        self.client = client
        self.host = host
        self.stop = trio.Event()
        self.lanes = max(6, min(48, int(plan.rate // 10)))

    # --- sending

    async def produce(self) -> None:
        """Returns when every lane has ended its last send."""
        async with trio.open_nursery() as nursery:
            for number in range(PRODUCERS):
                await nursery.start(self._producer, f"p{number + 1}", range(number, self.lanes, PRODUCERS))

    async def _producer(self, name: str, lanes: range, *, task_status: trio.TaskStatus[None]) -> None:
        """Run one producer, with a task for each of its `lanes`."""
        group = f"{self.observer.consumer_group}-{name}"
        async with self.client.producer(group=group, retries=0) as producer, trio.open_nursery() as inner:
            for lane in lanes:
                inner.start_soon(self._lane, producer, f"{name}.{lane}", lane)
            task_status.started()

    async def _lane(self, producer: Producer, name: str, lane: int) -> None:
        """Send one message after the other until `stop`, at this lane's share of the plan's rate."""
        due = trio.current_time() + lane / self.plan.rate
        pause = self.lanes / self.plan.rate
        number = 0
        while not self.stop.is_set():
            with trio.move_on_at(due):
                await self.stop.wait()
            if self.stop.is_set():
                return
            await self._send(producer, f"{name}.{number}", lane, number)
            number += 1
            # After a slow send the lane catches up, but by at most one second.
            due = max(due + pause, trio.current_time() - 1.0)

    def _queue(self, queues: tuple[MessageQueue, ...], lane: int, number: int, avoid: set[str]) -> MessageQueue:
        """The queue for message `number` of a lane.

        A lane with an odd number has a fixed queue. The others take the queues in turn, if possible not in the broker groups of `avoid`.
        """
        if lane % 2:
            return queues[lane // 2 % len(queues)]
        others = [queue for queue in queues if queue.broker_name not in avoid] or list(queues)
        return others[(lane + number) % len(others)]

    async def _send(self, producer: Producer, id: str, lane: int, number: int) -> None:
        """Send one message in up to `TRIES` attempts, and tell the observer each attempt and the outcome."""
        message = producer.prepare(self.plan.topic, body_of(id), keys=[id])
        trace = self.observer.send_began(id, message.unique_key)
        unknown = False
        avoid = set[str]()
        for turn in range(TRIES):
            if turn:
                await trio.sleep(AGAIN_S)
            queue = self._queue(self.queues, lane, number, avoid)
            master = self.members.master(queue.broker_name)
            attempt = self.observer.attempt_began(trace, producer.group, queue, master.address if master else queue.broker_name)
            try:
                result = await producer.send(message, queue=queue, timeout=SEND_TIMEOUT)
            except SendFailed as error:
                unknown = unknown or error.unknown
                self.observer.attempt_failed(attempt, str(error), unknown=error.unknown)
                avoid.add(queue.broker_name)
                continue
            except TrmqError as error:
                self.observer.attempt_failed(attempt, str(error), unknown=False)
                continue
            self.observer.attempt_stored(trace, attempt, result)
            return
        self.observer.send_failed(trace, unknown=unknown)

    queues: tuple[MessageQueue, ...] = ()
    """The topic's queues on all brokers. They are set before the first send."""

    # --- consuming

    async def consume(self) -> None:
        """Runs two permanent members, and one that repeatedly joins and leaves."""
        async with trio.open_nursery() as nursery:
            for number in range(MEMBERS):
                nursery.start_soon(self._member, f"c{number + 1}", None)
            nursery.start_soon(self._visitor)

    async def _visitor(self) -> None:
        """Let one new member after the other join the group and leave it again, which causes rebalances."""
        number = 0
        while not self.stop.is_set():
            await trio.sleep(max(1.0, self.plan.period / 4))
            number += 1
            await self._member(f"v{number}", max(1.0, self.plan.period / 3))

    async def _member(self, name: str, seconds: float | None) -> None:
        """Runs a consumer and restarts it after errors. With `seconds`, runs it once for that long."""
        while True:
            with suppress(TrmqError), trio.move_on_after(float("inf") if seconds is None else seconds):
                await self._live(name)
            self.observer.group_rebalanced()
            if seconds is not None:
                return
            await trio.sleep(0.5)

    async def _live(self, name: str) -> None:
        """Connect a consumer with a client of its own, and record and ack each message that it gets."""
        group = self.observer.consumer_group
        async with (
            connect(self.plan.namesrv, host=self.host, credentials=self.plan.credentials) as mq,
            mq.consumer(self.plan.topic, group=group, from_where=FromWhere.FIRST) as consumer,
        ):
            self.observer.group_rebalanced()
            async for message in consumer:
                self.observer.given(name, identify(message), message.queue, message.offset)
                await message.ack()
