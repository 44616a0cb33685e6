"""Two applications that use the run's one queue with the habits of Java 5, and record what they see."""

from __future__ import annotations

import attrs
import trio

from trmq.message import UNIQ_KEY, MessageQueue, StoredMessage
from trmq_lab.clients import TOPIC
from trmq_lab.group_clients.clients import Clients, id_of
from trmq_lab.official.consumer import PushConsumer
from trmq_lab.official.habits import JAVA_5
from trmq_lab.official.link import Link
from trmq_lab.official.producer import Producer
from trmq_lab.official.queue_reader import Observer, Settings
from trmq_lab.testbed.nodes import until
from trmq_lab.testbed.servers import Servers
from trmq_specs.healing import ConsumerMoved
from trmq_specs.history import MessageHandled, QueueListed, TopicDrained
from trmq_specs.proxy import SendEnded

POLL_S = JAVA_5.route_s


async def keep_sending(servers: Servers, clients: Clients, pause_s: float, poll_s: float, language: str) -> None:
    """A short `poll_s` lets a poll of the route meet each moment of a failover."""
    link = Link(servers.world.host("client"), servers.nursery, attrs.evolve(JAVA_5, route_s=poll_s, language=language), servers.entrance)
    # The clause about the window needs only the group, so any broker stands for the one that gets the try.
    producer = Producer(link, on_try=lambda body: clients.note_try(id_of(body), servers.brokers[0]))
    while clients.sending:
        body = clients.new_body()
        sent = await producer.send(TOPIC, body, {UNIQ_KEY: id_of(body)})
        if sent.answer is not None:
            servers.sometimes["a retry through the proxy succeeded"] += bool(sent.errors)
            clients.note_success(id_of(body), "", int(sent.answer.ext["queueOffset"]), sent.answer.ext["msgId"], sent.began)
        error = "; ".join(sent.errors) if sent.answer is None else ""
        servers.events.append(SendEnded(id_of(body), sent.began, trio.current_time(), error))
        await trio.sleep(pause_s)


class LoneConsumer:
    """The only member of its group. `name` names the group and the host. The handler takes `handle_s` for a message."""

    def __init__(self, servers: Servers, name: str, *, poll_s: float, handle_s: float) -> None:
        self.name = name
        self.handle_s = handle_s
        self._servers = servers
        host = servers.world.host(name, f"10.0.8.{len(servers.world.hosts)}")
        self._link = Link(host, servers.nursery, attrs.evolve(JAVA_5, route_s=poll_s), servers.entrance)
        self._rng = servers.world.rng(name)
        self._handled: set[str] = set()
        queue = MessageQueue(TOPIC, servers.name, 0)
        settings = Settings(
            client_id=name, group=name, topic=TOPIC, handle=self._handle, one_thread=True, from_first=True, error_s=1.0, only_queue=queue
        )
        observer = Observer(saw=lambda what: servers.sometimes.update([what]), moved=self._moved, pull_failed=self._pull_failed)
        self._consumer = PushConsumer(self._link, settings, observer, self._rng)

    def start(self) -> None:
        self._servers.nursery.start_soon(self._servers.world.hosts[self.name].run, lambda host: self._run())

    async def _run(self) -> None:
        """All its tasks end with its host."""
        async with trio.open_nursery() as self._link.nursery:
            await self._consumer.run()

    async def drained(self, within: float) -> None:
        """Call this after the queues were listed."""
        wanted = {id for event in self._servers.events if isinstance(event, QueueListed) for id, _ in event.records}
        await until(lambda: wanted <= self._handled, within)
        self._servers.events.append(TopicDrained(self.name, TOPIC, trio.current_time()))

    async def _handle(self, queue: MessageQueue, message: StoredMessage) -> bool:
        await trio.sleep(self.handle_s)
        self._handled.add(id := id_of(message.body))
        handled = MessageHandled(self.name, self.name, id, (TOPIC, 0), queue.broker_name, message.queue_offset, True, trio.current_time())
        self._servers.events.append(handled)
        return True

    def _moved(self, asked: int, to: int, finished: int, first: int) -> None:
        self._servers.events.append(ConsumerMoved(trio.current_time(), asked, to, finished, first))

    def _pull_failed(self) -> None:
        """A poll may come at any time. One during a failover matters most, but behind the proxy it would hide a stale port."""
        if self._link.master(self._servers.name) and not self._servers.plan.proxy and self._rng.random() < 0.7:
            self._consumer.poll_now()
