"""The applications and the operator of a cluster whose broker groups are added and drained. They note the events of P-MOV-1 to P-MOV-4.

The producer is as slow as Java's: it keeps its queues for nearly as long as the commands allow, and tries each send once.
The consumers are trmq's client.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from itertools import count
from math import inf

import trio

import trmq
from trmq import message as names
from trmq.client.send.sender import Sender
from trmq.client.values.messages import Message
from trmq.cluster_ops.moving import MoveContext
from trmq.errors import RemoteRefused, TrmqError
from trmq.message import MessageQueue, encode_properties
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.retention import UNTIL_READ
from trmq_lab.features.play import Run
from trmq_lab.reporter import Lines
from trmq_specs.features import moving

PLAIN = "Parcels"
KEYED = "Steps"

# LATE has offsets, but is stopped. AWAITED does not exist yet, but the topic is kept until it has read.
PULLS = "invoices"
POPS = "shipping"
LATE = "audit"
AWAITED = "archive"
ORDERLY = "ledger"

QUEUES = 2
KEYS = 3
SEND_S = 5.0
"""The commands wait this much longer than the producer keeps a route."""
FAR = 10
"""A timer of this many times `routes_s` is so far that a drain moves it."""
TRANSACTIONS = "open transactions"
HOLDOUTS = (AWAITED, LATE, TRANSACTIONS)
"""A drain must wait for each of these."""
STALLED_S = 8


class Shop:
    """`routes_s` is the commands' --route-seconds. The times of the applications are multiples of it."""

    def __init__(self, run: Run, mq: trmq.Client, operator: trmq.Client, routes_s: float) -> None:
        self._run = run
        self._nursery = run.nursery
        self._rng = run.rng
        self._note = run.note
        self.mq = mq
        self._operator = operator
        self.routes_s = routes_s
        self._lines = Lines()
        self._released = {holdout: trio.Event() for holdout in HOLDOUTS}
        self._keyed_handling_s = self._rng.choice((0, 1, 1)) * routes_s / 3
        """A slow orderly consumer still has a lag when the producers have their new routes."""
        self._instance = mq.admin._instance
        self._ids = count()
        self._queues: dict[str, tuple[float, list[MessageQueue]]] = {}
        self._homes = set(run.bed.groups)
        self._failed_sends: set[str] = set()

    async def open(self) -> None:
        admin = self._operator.admin
        await admin.create_topic(PLAIN, queues=QUEUES, attributes={UNTIL_READ: AWAITED})
        await admin.create_topic(KEYED, queues=QUEUES, order=True)
        await admin.create_group(LATE)
        await admin.reset_offset(LATE, PLAIN, to_ms=0)
        for group in PULLS, LATE, AWAITED:
            self._nursery.start_soon(self._pull, group)
        for task in self._pop, self._consume_in_order, self._produce, self._produce_in_order, self._answer_checks:
            self._nursery.start_soon(task)
        await trio.sleep(6)

    async def hold_up(self, holdout: str) -> None:
        """Release the other holdouts now, and this one when the drain waits for nothing else. Its status then stays the same."""
        for other in HOLDOUTS:
            if other != holdout:
                self._released[other].set()
        stalled_s = 0
        while stalled_s < STALLED_S:
            status = self._lines.last_status
            await trio.sleep(1)
            # Each check writes a half message again, so the drain may never stop waiting for late sends.
            has_only_transactions = status.startswith("transactions")
            is_stalled = status == self._lines.last_status or (holdout == TRANSACTIONS and has_only_transactions)
            stalled_s = stalled_s + 1 if is_stalled and self._lines.shows_progress else 0
        self._released[holdout].set()

    # --- the operator

    async def repeat(self, command: Callable[[MoveContext], Awaitable[None]], interrupt: Callable[[], float]) -> None:
        """Run a command until it has ended once. `interrupt` gives the seconds that the next run may take."""
        while True:
            try:
                with trio.move_on_after(interrupt()):
                    return await command(MoveContext(self._operator, self._lines, self.routes_s))
            except TrmqError as error:
                self._lines.say(str(error))
            await trio.sleep(1)

    async def note_added(self, name: str, session: MoveContext) -> None:
        table = await (await session.groups([name]))[name].tables.offsets()
        places = [(group, queue_id) for group in (PULLS, LATE) for queue_id in range(QUEUES)]
        offsets = tuple((group, queue_id, table.get((PLAIN, group), {}).get(queue_id)) for group, queue_id in places)
        self._note(moving.GroupAdded(offsets, (LATE,)))

    async def retire(self, name: str, session: MoveContext) -> None:
        """The step of `trmq ha retire`, once the name server has noticed that the group is down."""
        while name in (roster := await session.admin.name_servers.roster()).groups:
            if name in roster.down():
                await session.admin.name_servers.forget(roster.groups[name])
            await trio.sleep(1)

    async def settle(self) -> None:
        async def end() -> moving.MoveSettled:
            letters = [(PULLS, letter.message_id) async for letter in self._operator.admin.dead_letters_of(PULLS)]
            return moving.MoveSettled((PULLS, POPS, LATE, AWAITED), frozenset(letters))

        self._keyed_handling_s = 0.0
        for released in self._released.values():
            released.set()
        await trio.sleep(SEND_S)
        await self._run.until_kept("P-MOV-2", [await self._run.insist(end)], FAR * self.routes_s + 60)
        self._note(await self._run.insist(end))

    # --- the producer

    async def _route(self, topic: str) -> list[MessageQueue]:
        """The queues for sends, also those of a group without a master. Nothing if the last good route is too old.

        A route that lacks a broker group is not good: it would move the keys, whatever the commands do. Nor is one in which the proxy
        has closed a group because a slave stands in for its master."""
        fetched_at, queues = self._queues.get(topic, (-self.routes_s, []))
        if trio.current_time() - fetched_at < self.routes_s - SEND_S:
            return queues
        groups = self._run.bed.groups
        self._homes |= {name for name in groups if any(PLAIN in broker.topics for broker in groups[name].serving.values())}
        began_at = trio.current_time()
        with suppress(TrmqError):
            shares = (await self._instance.name_servers.route_data(topic)).queue_datas
            writable = [share for share in shares if share.perm & names.WRITE]
            closed = {share.broker_name for share in shares if not share.perm & names.WRITE}
            if {share.broker_name for share in shares} >= self._homes & groups.keys() and not await self._is_open(topic, closed):
                queues = sorted(MessageQueue(topic, one.broker_name, at) for one in writable for at in range(one.write_queue_nums))
                self._queues[topic] = began_at, queues
                return queues
        return []

    async def _is_open(self, topic: str, groups: set[str]) -> bool:
        """Whether the name server itself offers the topic for sends in one of these broker groups."""
        shares = (await self._operator.admin.name_servers.route_data(topic)).queue_datas if groups else []
        return any(share.broker_name in groups and share.perm & names.WRITE for share in shares)

    async def _ask(self, broker: str, code: int, fields: Mapping[str, str], body: bytes = b"") -> Command:
        if (address := (await self.mq.admin.route(PLAIN)).address(broker)) is None:
            raise trmq.ConnectionLost(f"{broker} has no master")
        return await self._instance.ask(address, code, fields, body)

    async def _send(self, queue: MessageQueue, id: str, properties: Mapping[str, str]) -> Command:
        message = Message(queue.topic, id.encode(), id, encode_properties({names.UNIQ_KEY: id, **properties}).decode())
        fields = Sender(self._instance, "parcels").fields(message, queue, 0)
        with trio.move_on_after(3):
            return await self._ask(queue.broker_name, RequestCode.SEND_MESSAGE_V2, fields, message.body)
        raise trmq.RequestTimeout(id)

    async def _produce(self) -> None:
        while self._run.striking:
            if queues := await self._route(PLAIN):
                self._nursery.start_soon(self._send_one, self._rng.choice(queues), self._rng.choice("pppttdxf"))
            await trio.sleep(self._rng.expovariate(15 / self.routes_s))

    async def _send_one(self, queue: MessageQueue, kind: str) -> None:
        """Kinds: plain, timer, delay level, transaction (x), and fatal for the group PULLS."""
        is_draining = any(released.is_set() for released in self._released.values())
        delays = (0.05, 0.5) if is_draining else (0.05, 0.5, FAR)  # a later far one would only lengthen the run
        id = f"{kind}{next(self._ids)}"
        delay_s = self._rng.choice(delays) * self.routes_s if kind == "t" else 0.0
        properties = {
            "t": {names.TIMER_DELAY_MS: str(int(delay_s * 1000))},
            "d": {names.DELAY: "3"},
            "x": {names.TRAN_MSG: "true", names.PRODUCER_GROUP: "parcels"},
        }
        sent_at = trio.current_time()
        due = sent_at + delay_s
        try:
            answer = await self._send(queue, id, properties.get(kind, {}))
        except TrmqError as error:
            self._failed_sends.add(id)
            if isinstance(error, RemoteRefused):
                self._note(moving.MoveAnswered(id, error.code, due, sent_at))
            return
        self._note(moving.MoveAnswered(id, 0, due, sent_at))
        if kind == "x":
            await self._commit(queue.broker_name, id, answer)

    async def _answer_checks(self) -> None:
        """Roll back a half message that was stored although its send failed. A confirmed commit must need no check."""

        async def outcome(half: trmq.Received) -> bool | None:
            return False if half.body.decode() in self._failed_sends else None

        async with self.mq.producer(group="parcels", checker=outcome, check_topics=[PLAIN]):
            await trio.sleep_forever()

    async def _commit(self, broker: str, id: str, half: Command) -> None:
        with trio.move_on_after(self._rng.choice((0.1, 1.0, inf))):
            await self._released[TRANSACTIONS].wait()
        place = {"tranStateTableOffset": half.ext["queueOffset"], "commitLogOffset": str(int(half.ext["msgId"][-16:], 16))}
        fields = place | {"producerGroup": "parcels", "msgId": id, "commitOrRollback": str(names.TRANSACTION_COMMIT)}
        while True:
            with suppress(TrmqError):
                await self._ask(broker, RequestCode.END_TRANSACTION, fields)
                return
            await trio.sleep(3)

    async def _produce_in_order(self) -> None:
        while self._run.striking:
            if queues := await self._route(KEYED):
                id = f"k{next(self._ids)}"
                key = self._rng.randrange(KEYS)
                queue = queues[(key + 1) % len(queues)]
                with suppress(TrmqError):
                    await self._send(queue, id, {})
                    self._note(moving.KeyedAccepted(id, key, (queue.broker_name, queue.queue_id)))
            await trio.sleep(self._rng.expovariate(18 / self.routes_s))

    # --- the consumers

    async def _pull(self, group: str) -> None:
        if group in self._released:
            await self._released[group].wait()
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
        async with self.mq.simple_consumer(PLAIN, group=POPS, from_where="first", invisible=1.3 * self.routes_s) as consumer:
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
                await trio.sleep(self._rng.random() * self._keyed_handling_s)
                self._note(moving.KeyedHandled(message.message_id))

        async with self.mq.consumer(KEYED, group=ORDERLY, from_where="first", orderly=True) as consumer, trio.open_nursery() as handlers:
            async for message in consumer:
                self._note(moving.KeyedReceived(message.message_id))
                handlers.start_soon(handle, message)
