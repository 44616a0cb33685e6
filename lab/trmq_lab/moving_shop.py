"""The applications and the operator of a cluster whose broker groups are added and drained. They note the events of P-MOV-1 to P-MOV-4.

The producer is as slow as Java's: it keeps its queues for 30 s, and tries each send once. The consumers are trmq's client.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from itertools import count
from random import Random

import trio

import trmq
from trmq import message as names
from trmq.client.admin.tables import BrokerTables
from trmq.client.send.sender import Sender
from trmq.client.values.messages import Message
from trmq.errors import RemoteRefused, TrmqError
from trmq.message import MessageQueue, encode_properties
from trmq.moving import Session
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq_specs.features import moving
from trmq_specs.history import Event

PLAIN, KEYED = "Orders", "Steps"
PULLS, POPS, LATE, ORDERLY = "billing", "shipping", "audit", "ledger"
QUEUES, KEYS = 2, 3
ROUTE_KEPT_S = 30.0
DELAYS_S = (2.0, 20.0, 240.0)
"""The last is so far that a drain moves it."""
OPEN_S = (0.1, 1.0, 230.0)
"""How long a transaction stays open."""


class Lines:
    """What a command has told."""

    def __init__(self) -> None:
        self.said: list[str] = []
        self.last_status = ""

    def say(self, text: str) -> None:
        self.said.append(text)

    def status(self, text: str, done: float | None = None) -> None:
        self.last_status = text


class Shop:
    """`homes` names the broker groups that have the topics now. The producer takes no route without one of them: a restarted name server
    would move its keys, whatever the commands do."""

    def __init__(
        self, mq: trmq.Client, nursery: trio.Nursery, rng: Random, note: Callable[[Event], None], homes: Callable[[], Collection[str]]
    ) -> None:
        self.mq, self._nursery, self._rng, self._note, self._homes = mq, nursery, rng, note, homes
        self.lines = Lines()
        self.sends, self.late_group_runs = True, False
        self.keyed_handling_s = 0.0
        self._instance, self._ids = mq.admin._instance, count()
        self._queues: dict[str, tuple[float, list[MessageQueue]]] = {}

    async def open(self, address: str) -> None:
        """Create the topics at the master with this address, and start the applications. The group LATE has offsets, but does not run."""
        for topic in PLAIN, KEYED:
            await self.mq.admin.create_topic(topic, queues=QUEUES, order=topic == KEYED, broker=address)
        await self.mq.admin.create_group(LATE)
        await self.mq.admin.reset_offset(LATE, PLAIN, to_ms=0)
        for task in self._pull, self._pop, self._consume_in_order, self._produce, self._produce_in_order:
            self._nursery.start_soon(task)
        await trio.sleep(10)

    def start_late_group(self) -> None:
        if not self.late_group_runs:
            self.late_group_runs = True
            self._nursery.start_soon(self._pull, LATE)

    # --- the operator

    async def repeat(self, command: Callable[[Session], Awaitable[None]], interrupt: Callable[[], float]) -> None:
        """Run a command until it has ended once. `interrupt` gives the seconds that the next run may take."""
        while True:
            with trio.move_on_after(interrupt()), suppress(TrmqError):
                return await command(Session(self.mq, self.lines))
            await trio.sleep(1)

    async def note_added(self, address: str) -> None:
        table = await BrokerTables(self._instance, address).offsets()
        places = [(group, queue_id) for group in (PULLS, LATE) for queue_id in range(QUEUES)]
        offsets = tuple((group, queue_id, table.get((PLAIN, group), {}).get(queue_id)) for group, queue_id in places)
        self._note(moving.GroupAdded(offsets, () if self.late_group_runs else (LATE,)))

    async def settle(self) -> None:
        self.sends = False
        self.start_late_group()
        await trio.sleep(max(DELAYS_S) + 60)
        letters = frozenset([(PULLS, letter.message_id) async for letter in self.mq.admin.dead_letters_of(PULLS)])
        self._note(moving.MoveSettled((PULLS, POPS, LATE), letters))

    # --- the producer

    async def _route(self, topic: str) -> list[MessageQueue]:
        """The queues for sends, also those of a group without a master. Nothing if the last good route is too old."""
        fetched_at, queues = self._queues.get(topic, (-ROUTE_KEPT_S, []))
        if trio.current_time() - fetched_at < ROUTE_KEPT_S:
            return queues
        began_at = trio.current_time()
        with suppress(TrmqError):
            shares = (await self._instance.name_servers.route_data(topic)).queue_datas
            if {share.broker_name for share in shares} >= set(self._homes()):
                writable = [share for share in shares if share.perm & names.WRITE]
                queues = sorted(MessageQueue(topic, one.broker_name, at) for one in writable for at in range(one.write_queue_nums))
                self._queues[topic] = began_at, queues
                return queues
        return []

    async def _ask(self, broker: str, code: int, fields: Mapping[str, str], body: bytes = b"") -> Command:
        if (address := (await self.mq.admin.route(PLAIN)).address(broker)) is None:
            raise trmq.ConnectionLost(f"{broker} has no master")
        return await self._instance.ask(address, code, fields, body)

    async def _send(self, queue: MessageQueue, id: str, properties: Mapping[str, str]) -> Command:
        message = Message(queue.topic, id.encode(), id, encode_properties({names.UNIQ_KEY: id, **properties}).decode())
        fields = Sender(self._instance, "shop").fields(message, queue, 0)
        with trio.move_on_after(3):
            return await self._ask(queue.broker_name, RequestCode.SEND_MESSAGE_V2, fields, message.body)
        raise trmq.RequestTimeout(id)

    async def _produce(self) -> None:
        while self.sends:
            if queues := await self._route(PLAIN):
                self._nursery.start_soon(self._send_one, self._rng.choice(queues), self._rng.choice("pppttdxf"))
            await trio.sleep(self._rng.expovariate(0.7))

    async def _send_one(self, queue: MessageQueue, kind: str) -> None:
        """Kinds: plain, timer, delay level, transaction (x), and fatal for the group PULLS."""
        id, delay_s = f"{kind}{next(self._ids)}", self._rng.choice(DELAYS_S) if kind == "t" else 0.0
        properties = {
            "t": {names.TIMER_DELAY_MS: str(int(delay_s * 1000))},
            "d": {names.DELAY: "4"},
            "x": {names.TRAN_MSG: "true", names.PRODUCER_GROUP: "shop"},
        }
        due = trio.current_time() + delay_s
        try:
            answer = await self._send(queue, id, properties.get(kind, {}))
        except TrmqError as error:
            if isinstance(error, RemoteRefused):
                self._note(moving.MoveAnswered(id, error.code, due))
            return
        self._note(moving.MoveAnswered(id, 0, due))
        if kind == "x":
            await self._commit(queue.broker_name, id, answer)

    async def _commit(self, broker: str, id: str, half: Command) -> None:
        await trio.sleep(self._rng.choice(OPEN_S))
        place = {"tranStateTableOffset": half.ext["queueOffset"], "commitLogOffset": str(int(half.ext["msgId"][-16:], 16))}
        fields = place | {"producerGroup": "shop", "msgId": id, "commitOrRollback": str(names.TRANSACTION_COMMIT)}
        while True:
            with suppress(TrmqError):
                await self._ask(broker, RequestCode.END_TRANSACTION, fields)
                return
            await trio.sleep(3)

    async def _produce_in_order(self) -> None:
        while self.sends:
            if queues := await self._route(KEYED):
                id, key = f"k{next(self._ids)}", self._rng.randrange(KEYS)
                queue = queues[(key + 1) % len(queues)]
                with suppress(TrmqError):
                    await self._send(queue, id, {})
                    self._note(moving.KeyedAccepted(id, key, (queue.broker_name, queue.queue_id)))
            await trio.sleep(self._rng.expovariate(0.5))

    # --- the consumers

    async def _pull(self, group: str = PULLS) -> None:
        async with self.mq.consumer(PLAIN, group=group, from_where="first") as consumer:
            async for message in consumer:
                if group == PULLS and message.message_id.startswith("f"):
                    await message.nack(delay_level=-1)
                elif not message.reconsume_times and self._rng.random() < 0.1:
                    await message.nack()
                else:
                    async with message:
                        self._note(moving.MoveHandled(message.message_id, group, trio.current_time()))

    async def _pop(self) -> None:
        """Some messages get no ack, and come again after their invisible time."""
        async with self.mq.simple_consumer(PLAIN, group=POPS, from_where="first", invisible=45) as consumer:
            while True:
                with suppress(TrmqError):
                    for message in await consumer.receive(8):
                        if message.reconsume_times or self._rng.random() > 0.1:
                            self._note(moving.MoveHandled(message.message_id, POPS, trio.current_time()))
                            await message.ack()
                await trio.sleep(1)

    async def _consume_in_order(self) -> None:
        async def handle(message: trmq.Delivery) -> None:
            async with message:
                await trio.sleep(self._rng.random() * self.keyed_handling_s)
                self._note(moving.KeyedHandled(message.message_id))

        async with self.mq.consumer(KEYED, group=ORDERLY, from_where="first", orderly=True) as consumer, trio.open_nursery() as handlers:
            async for message in consumer:
                handlers.start_soon(handle, message)
