"""The clients of a simulated cluster. They record the outcome of each send and each delivery."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import trio

import trmq
from trmq.errors import SendFailed
from trmq.sim.world import World
from trmq_lab.taps.choices import Choices
from trmq_specs.ack import RECOVERS_S
from trmq_specs.history import Event, MessageDelivered, MessageHandled, ProducerStays, SendFinished

TOPIC = "T"


class Clients:
    """Starts each client on a host of its own, at its first use."""

    def __init__(self, world: World, nursery: trio.Nursery, names_address: str, note: Callable[[Event], None]) -> None:
        self.world = world
        self.nursery = nursery
        self.names_address = names_address
        self.note = note
        self.choices: dict[str, Choices] = {}  # by producer
        self.named: set[str] = set()  # ids of messages whose sender chose the queue
        self.consuming: list[str] = []  # consumer groups
        self.sending = 0  # sends without an outcome
        self.outcomes: dict[str, SendFinished] = {}  # by message id
        self._clients: dict[str, trmq.Client] = {}
        self._producers: dict[str, trmq.Producer] = {}

    async def client(self, name: str) -> trmq.Client:
        """The client of this name. It stays connected until the cluster ends."""
        if name not in self._clients:
            self._clients[name] = await self.nursery.start(self._keep_client, name)
        return self._clients[name]

    async def _keep_client(self, name: str, *, task_status: trio.TaskStatus[trmq.Client]) -> None:
        host = self.world.host(name, f"10.0.9.{len(self.world.hosts)}") if name not in self.world.hosts else self.world.host(name)
        async with trmq.connect(self.names_address, host=host) as client:
            task_status.started(client)
            await trio.sleep_forever()

    async def producer(self, name: str = "producer", *, repeats: bool = True, **options: Any) -> trmq.Producer:
        """Without `repeats`, it only retries, as Apache's clients do. A broker then needs a window to store a message once."""
        if name not in self._producers:
            self._producers[name] = await self.nursery.start(self._keep_producer, name, options)
            if not repeats:
                vars(self._producers[name]._sender)["_repeats_at"] = lambda broker_name: False
            self.choices.setdefault(name, Choices()).watch(self._producers[name]._sender)
            if options.get("retry_in_group"):
                self.note(ProducerStays(name, options["retry_in_group"], trio.current_time()))
        return self._producers[name]

    async def _keep_producer(self, name: str, options: Mapping[str, Any], *, task_status: trio.TaskStatus[trmq.Producer]) -> None:
        async with (await self.client(name)).producer(group="p", **options) as producer:
            task_status.started(producer)
            await trio.sleep_forever()

    async def send(self, body: str = "x", *, producer: str = "producer", queue: Any = None, timeout: float = 10.0, **options: Any) -> str:
        """Send one message, record its outcome, and return its id."""
        sender = await self.producer(producer)
        message = sender.prepare(TOPIC, body, **options)
        id = message.unique_key
        if queue is not None:
            self.named.add(id)
        began = trio.current_time()
        place: tuple[Any, ...] = ()
        self.sending += 1
        try:
            result = await sender.send(message, queue=queue, timeout=timeout)
            status = str(result.status.name).removeprefix("SEND_")
            place = (result.queue.broker_name, (result.queue.topic, result.queue.queue_id), result.offset)
        except SendFailed as error:
            status = "UNKNOWN" if error.unknown else "FAILED"
        except trmq.RouteNotFound:
            status = "FAILED"  # every broker that had the topic is gone
        finally:
            self.sending -= 1
        self.outcomes[id] = SendFinished(id, status, began, queue is not None, trio.current_time(), *place)
        self.note(self.outcomes[id])
        return id

    async def send_until_ok(self) -> None:
        """Send new messages until one gets SEND_OK, or until a send that began too late for P-ACK-12 has failed."""
        deadline = trio.current_time() + RECOVERS_S
        while (sent := self.outcomes[await self.send()]).status != "OK" and sent.began <= deadline:  # noqa: ASYNC110 (simulated time)
            await trio.sleep(5)

    async def send_many(self, count: int, **options: Any) -> list[str]:
        """Send messages one after the other and return their ids."""
        return [await self.send(str(number), **options) for number in range(count)]

    async def consume(self, name: str, group: str = "g", *, task_status: trio.TaskStatus[trmq.Consumer] = trio.TASK_STATUS_IGNORED) -> None:
        """Run a consumer that records and acknowledges each message, until cancelled."""
        client = await self.client(name)
        async with client.consumer(TOPIC, group=group, from_where=trmq.FromWhere.FIRST) as consumer:
            task_status.started(consumer)
            self.consuming.append(group)
            async for message in consumer:
                async with message:
                    queue = (message.queue.topic, message.queue.queue_id)
                    self.note(
                        MessageDelivered(
                            name, message.message_id, queue, message.queue.broker_name, message.offset, trio.current_time(), group
                        )
                    )
                    self.note(
                        MessageHandled(
                            name, group, message.message_id, queue, message.queue.broker_name, message.offset, True, trio.current_time()
                        )
                    )
