"""One run of `trmq demo failover`: its traffic, its count of the messages, and the phases of the manual mode.

Two groups have a SYNC_MASTER and a slave each. One producer and one consumer use them. The master of group a is killed while some of its
messages are unread, so only its slave can deliver them. Then the master starts again.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import trio

from trmq.client import Client, Consumer, FromWhere, Producer, connect
from trmq.cluster_ops.processes.supervisor import Supervisor
from trmq.errors import SendFailed, TrmqError
from trmq.real_host import RealHost
from trmq.runtime.signals import Broadcast

from .delivery_account import OK, Account, summary

TOPIC = "demo"
GROUP = "demo"

# How long the phases last: normal traffic, the consumer's pause, the master's outage, and the traffic after the master's restart.
STEADY_S = 3.0
BREAK_S = 1.0
OUTAGE_S = 4.0
AFTER_S = 3.0

# The longest waits: for the cluster's start, for a client to switch to another broker, and for the last messages.
START_MAX_S = 30.0
SWITCH_MAX_S = 40.0
DRAIN_MAX_S = 20.0

AGAIN_S = 0.01
PREFETCH = 16
"""Messages per queue that the consumer fetches ahead. It is small, so that most unread messages are on the brokers when the master dies."""
HELD_MAX = 2 * PREFETCH + 1
"""The most messages of one queue that the paused consumer holds: its cache, one more pull, and the message that it is handling."""
IN_FLIGHT_MAX = 256


class DemoFailed(TrmqError):
    """A step of the demonstration did not finish in time."""


@attrs.define
class FailoverDemo:
    """One run of the demonstration in the manual mode. All times are `seconds` since its start.

    `ElectionDemo` and `SitesDemo` inherit the traffic and the counting. They override `introduction`, `producer_options`, `first_message`
    and `act`.
    """

    folder: Path
    rate: float
    out: Any
    """The text stream for the progress and the summary."""
    supervisor: Supervisor = attrs.field(init=False)
    """The caller sets it before `run`."""
    account: Account = attrs.field(factory=Account)
    began: float = attrs.field(factory=trio.current_time)
    timings: dict[str, float] = attrs.field(factory=dict)
    consumer_paused: bool = False
    stop: trio.Event = attrs.field(factory=trio.Event)
    """Tells the producer to begin no further send."""
    produced: trio.Event = attrs.field(factory=trio.Event)
    """Set when all sends have ended after `stop`."""
    changes: Broadcast = attrs.field(factory=Broadcast)
    """Notified after each acknowledgement and each delivery, and when the consumer's pause ends."""

    @property
    def seconds(self) -> float:
        return trio.current_time() - self.began

    def say(self, text: str) -> None:
        print(f"{self.seconds:5.1f} s  {text}", file=self.out, flush=True)

    def note(self, name: str, seconds: float) -> str:
        """Record a timing and return it as text."""
        self.timings[name] = round(seconds, 3)
        return f"{seconds * 1000:.0f} ms" if seconds < 1 else f"{seconds:.2f} s"

    def address(self, name: str) -> str:
        return self.supervisor.members[name].node.address

    def introduction(self) -> str:
        return "two groups, a and b, of a SYNC_MASTER and a slave each, and a name server"

    def producer_options(self) -> dict[str, Any]:
        return {}

    async def run(self) -> dict[str, Any]:
        """Start the cluster, run all phases, and return the account."""
        self.say(f"{self.introduction()}; data in {self.folder}")
        async with self.supervisor.open():
            await self.start()
            async with (
                connect(self.supervisor.name_server, host=RealHost(self.folder / "client")) as mq,
                mq.producer(group=GROUP, **self.producer_options()) as producer,
            ):
                await self.first_message(mq, producer)
                options: dict[str, Any] = {"from_where": FromWhere.FIRST, "prefetch_messages": PREFETCH, "pull_batch": PREFETCH}
                async with mq.consumer(TOPIC, group=GROUP, **options) as consumer, trio.open_nursery() as nursery:
                    await self.act(producer, consumer, nursery)
                    nursery.cancel_scope.cancel()
            self.say("all processes are stopped in order")
        names = {member.node.address: member.node.name for member in self.supervisor.brokers}
        print("\n".join(["", *summary(self.account, names)]), file=self.out, flush=True)
        found = self.account.to_dict()
        found["received_from"] = {names.get(address, address): count for address, count in found["received_from"].items()}
        return found | {"rate": self.rate, "seconds": round(self.seconds, 1), "timings_s": self.timings}

    async def act(self, producer: Producer, consumer: Consumer, nursery: trio.Nursery) -> None:
        """The five phases: normal traffic, the kill, the outage, the restart, and draining."""
        self.begin_traffic(producer, consumer, nursery)
        await trio.sleep(STEADY_S)
        self.count("so far")
        death = await self.kill(producer)
        await self.outage(death)
        await self.restart_master()
        await trio.sleep(AFTER_S)
        await self.settle()

    # --- the phases

    async def start(self) -> None:
        """Start all processes. Raises `DemoFailed` if one is not up in time."""
        with trio.move_on_after(START_MAX_S):
            await self.supervisor.start()
        for member in self.supervisor.members.values():
            if member.state != "up":
                raise DemoFailed(f"{member.node.name} did not start: {member.ended or member.state}")
        self.say(f"all {len(self.supervisor.members)} processes are up after {self.note('processes_up', self.seconds)}")

    async def first_message(self, mq: Client, producer: Producer) -> None:
        """Create the topic, wait for the slaves, and send one replicated message to each group."""
        await mq.admin.create_topic(TOPIC, queues=2)
        for group in ("a", "b"):
            with trio.move_on_after(START_MAX_S) as limit:
                while True:
                    if (await mq.admin.ha_status(self.address(f"{group}-0"))).in_sync_slave_nums:
                        break
                    await trio.sleep(AGAIN_S)
            if limit.cancelled_caught:
                why = (await mq.admin.broker_runtime(self.address(f"{group}-1"))).get("haProblem", "")
                raise DemoFailed(f"the slave of group {group} was not in sync with its master within {START_MAX_S:g} s: {why}")
        for queue in {queue.broker_name: queue for queue in await producer.queues(TOPIC)}.values():
            if await self.send(producer, queue=queue) != OK:
                raise DemoFailed(f"the first message to group {queue.broker_name} is not on its slave; --keep keeps the logs")
        self.say(f"the first messages are on master and slave of both groups after {self.note('first_replicated', self.seconds)}")

    async def kill(self, producer: Producer) -> float:
        """Pause the consumer, then kill the master. Returns the time of the kill."""
        self.consumer_paused = True
        self.say(f"the consumer pauses for {BREAK_S:g} s, so unread messages collect on the brokers")
        await trio.sleep(BREAK_S)
        queue = next(queue for queue in await producer.queues(TOPIC) if queue.broker_name == "a")
        # At a low rate or on a busy machine, the pause alone leaves nothing for the slave to serve. So send more than the consumer holds.
        for _ in range(HELD_MAX + 1):
            await self.send(producer, queue=queue)
        pid = self.supervisor.members["a-0"].pid
        await self.supervisor.kill("a-0")
        death = self.seconds
        unread = len(self.account.lost)
        self.say(f"kill -9 {pid}: the master of group a is dead; {unread:,} acknowledged messages are unread")
        self.consumer_paused = False
        self.changes.notify_all()
        return death

    async def outage(self, death: float) -> None:
        """Wait until the producer and the consumer have switched, then let them run for a while."""
        slave = self.address("a-1")
        before = len(self.account.receipts)
        await self.until(lambda: any(self.account.acks_of("b", death)), "the producer did not go on with group b")
        first = min(ack.at for ack in self.account.acks_of("b", death))
        self.say(f"the producer goes on with group b: first acknowledgement {self.note('producer_went_on', first - death)} after the death")
        await self.until(lambda: self.first_from(slave, before) is not None, "the consumer did not go on from the slave")
        first = self.first_from(slave, before) or 0.0
        took = self.note("consumer_on_slave", first - death)
        self.say(f"the consumer reads group a from its slave: first message {took} after the death")
        await trio.sleep(OUTAGE_S)
        pause = self.note("longest_send_pause", self.account.longest_pause(death - 1, self.seconds))
        self.count(f"meanwhile (the longest pause between acknowledgements was {pause})")

    async def restart_master(self) -> None:
        """Restart the master, and wait until the producer and the consumer use it again."""
        master = self.address("a-0")
        before = len(self.account.receipts)
        again = self.seconds
        self.say("the master of group a is started again")
        await self.supervisor.restart("a-0")
        if (member := self.supervisor.members["a-0"]).state != "up":
            raise DemoFailed(f"the demo has restarted a-0, the master of broker group a, but it did not start again: {member.ended}")
        self.say(f"it is up after {self.note('master_restarted', self.seconds - again)}")
        wanted = partial(self.first_ok, "a", again)
        await self.until(lambda: wanted() is not None, "the producer did not return to group a")
        took = self.note("producer_returned", (wanted() or 0.0) - again)
        self.say(f"the producer sends to group a again: first message on master and slave {took} after the start")
        await self.until(lambda: self.first_from(master, before) is not None, "the consumer did not return to the master")
        took = self.note("consumer_returned", (self.first_from(master, before) or 0.0) - again)
        self.say(f"the consumer reads group a from its master again: first message {took} after the start")

    async def settle(self) -> None:
        """Stop sending, and wait for the messages in flight."""
        done = self.seconds
        self.stop.set()
        with trio.move_on_after(DRAIN_MAX_S):
            await self.produced.wait()
            while self.account.lost:
                await self.changes.wait()
        self.count("at the end")
        self.note("drained", self.seconds - done)

    # --- traffic

    def begin_traffic(self, producer: Producer, consumer: Consumer, nursery: trio.Nursery) -> None:
        nursery.start_soon(self.consume, consumer)
        nursery.start_soon(self.produce, producer)
        self.say(f"a producer sends {self.rate:g} messages/s, a consumer reads them")

    async def produce(self, producer: Producer) -> None:
        """Send at a fixed rate, without waiting for earlier sends."""
        room = trio.CapacityLimiter(IN_FLIGHT_MAX)
        start = trio.current_time()
        count = 0
        async with trio.open_nursery() as nursery:
            while not self.stop.is_set():
                token = object()
                await room.acquire_on_behalf_of(token)
                nursery.start_soon(self.send_one, producer, room, token)
                count += 1
                await trio.sleep_until(start + count / self.rate)
        self.produced.set()

    async def send_one(self, producer: Producer, room: trio.CapacityLimiter, token: object) -> None:
        """Send the next message, and then free its place among the sends in flight."""
        try:
            await self.send(producer)
        finally:
            room.release_on_behalf_of(token)

    async def send(self, producer: Producer, **where: Any) -> str | None:
        """Send the next message. Returns its status, or None if the send failed."""
        number = self.account.next()
        try:
            result = await producer.send(TOPIC, b"%d" % number, **where)
        except SendFailed as error:
            self.account.failed(number, unknown=error.unknown)
            return None
        self.account.acked(number, self.seconds, result.status.name, result.queue.broker_name)
        self.changes.notify_all()
        return result.status.name

    async def consume(self, consumer: Consumer) -> None:
        """Record each delivery in the account. While `consumer_paused` is set, wait with the present message unacknowledged."""
        async for message in consumer:
            while self.consumer_paused:
                await self.changes.wait()
            async with message:
                self.account.received(int(message.body), self.seconds, message.queue.broker_name, message.served_by)
            self.changes.notify_all()

    # --- queries

    def first_from(self, address: str, after: int) -> float | None:
        """The time of the first message that this broker served, from receipt number `after` on."""
        return next((receipt.at for receipt in self.account.receipts[after:] if receipt.served_by == address), None)

    def first_ok(self, group: str, since: float) -> float | None:
        """The time of this broker group's first SEND_OK from `since` on, or None."""
        return min((ack.at for ack in self.account.acks_of(group, since) if ack.status == OK), default=None)

    async def until(self, test: Callable[[], bool], otherwise: str) -> None:
        """Wait until `test` holds. It is checked again after each message that is acknowledged or received.

        Raises `DemoFailed` with the text `otherwise` after `SWITCH_MAX_S`.
        """
        with trio.move_on_after(SWITCH_MAX_S):
            while not test():
                await self.changes.wait()
        if not test():
            raise DemoFailed(f"{otherwise} within {SWITCH_MAX_S:g} s")

    def count(self, when: str) -> None:
        """Print how many messages are acknowledged and received. `when` begins the line."""
        account = self.account
        names = sorted({member.node.broker_name for member in self.supervisor.brokers})
        groups = ", ".join(f"{group} {sum(1 for _ in account.acks_of(group)):,}" for group in names)
        others = sum(ack.status != OK for ack in account.acks.values())
        odd = f" ({others:,} of them not on a slave)" if others else ""
        self.say(f"{when}: acknowledged {len(account.acks):,}{odd}, by group: {groups}; received {account.received_count:,}")
