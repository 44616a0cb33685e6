"""An official push consumer as a member of its group: routes, heartbeats, rebalances and commits (ref:client#4)."""

from __future__ import annotations

import random

import trio

from trmq.message import MessageQueue
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.client import ConsumerData, ConsumerList, HeartbeatData, SubscriptionData
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.pull import GetConsumerListByGroup, UnregisterClient
from trmq_lab.official.link import Link
from trmq_lab.official.producer import Producer
from trmq_lab.official.queue_reader import Member, Observer, QueueReader, Settings

COMMIT_S = 5.0
REBALANCE_S = 20.0
NO_ROUTE_S = 0.1
"""The first pause while the topic has no route. It doubles up to the pause after an error."""


def share(queues: list[MessageQueue], members: list[str], me: str) -> list[MessageQueue]:
    """The default strategy: each member gets a run of queues, and the first members get one more."""
    if me not in members:
        return []
    place = sorted(members).index(me)
    each, rest = divmod(len(queues), len(members))
    first = place * each + min(place, rest)
    return queues[first : first + each + (place < rest)]


class PushConsumer:
    """It needs a link of its own."""

    def __init__(self, link: Link, settings: Settings, observer: Observer, rng: random.Random) -> None:
        self._link = link
        self._settings = settings
        self._member = Member(link, settings, observer, rng, Producer(link), link.host.wall_ms())
        self._broadcasts = settings.file is not None
        self._topics = (settings.topic,) if settings.only_queue or self._broadcasts else (settings.topic, settings.retry_topic)
        self._readers: dict[MessageQueue, QueueReader] = {}
        self._running = trio.CancelScope()
        self._between_polls = trio.CancelScope()
        self._rebalance_wanted = trio.Event()
        link.on_connect = self._connected
        link.on_request = self._requested

    async def run(self) -> None:
        """Returns after `stop`, when the consumer has left its group."""
        link = self._link
        settings = self._settings
        with self._running:
            await link.poll(settings.topic)
            pause_s = NO_ROUTE_S
            while not self._has_route():
                await trio.sleep(pause_s)
                pause_s = min(2 * pause_s, settings.error_s)
                await link.poll(settings.topic)
            async with trio.open_nursery() as nursery:
                for task in (self._keep_polling, self._keep_beating, self._keep_committing):
                    nursery.start_soon(task)
                if settings.only_queue:
                    self._take(settings.only_queue)
                else:
                    await self._beat()
                    await self._keep_rebalancing()
        for reader in self._readers.values():
            reader.dropped.set()
        for reader in self._readers.values():
            await reader.ended.wait()
        for address in self._addresses():
            await link.ask(address, RequestCode.UNREGISTER_CLIENT, UnregisterClient(settings.client_id, consumer_group=settings.group))

    def stop(self) -> None:
        self._running.cancel()

    def poll_now(self) -> None:
        """Let the next poll of the routes fall on this moment."""
        self._between_polls.cancel()

    def _has_route(self) -> bool:
        queue = self._settings.only_queue
        return queue.broker_name in self._link.brokers if queue else bool(self._link.brokers)

    async def _keep_polling(self) -> None:
        while True:
            with trio.move_on_after(self._link.habits.route_s) as self._between_polls:
                await trio.sleep_forever()
            for topic in self._topics:
                await self._link.poll(topic)

    async def _keep_committing(self) -> None:
        while True:
            await trio.sleep(COMMIT_S)
            for reader in list(self._readers.values()):
                if not reader.ended.is_set():
                    await reader.commit()

    # --- heartbeats

    def _addresses(self) -> list[str]:
        return [address for group in self._link.brokers.values() for address in group.values()]

    async def _keep_beating(self) -> None:
        while True:
            await trio.sleep(self._link.habits.heartbeat_s)
            await self._beat()

    async def _beat(self) -> None:
        for address in self._addresses():
            await self._heartbeat(address)

    async def _heartbeat(self, address: str) -> None:
        settings = self._settings
        topics = [SubscriptionData(topic=topic, sub_string="*", sub_version=self._member.sub_version) for topic in self._topics]
        start = "CONSUME_FROM_FIRST_OFFSET" if settings.from_first else "CONSUME_FROM_LAST_OFFSET"
        model = "BROADCASTING" if self._broadcasts else "CLUSTERING"
        group = ConsumerData(settings.group, message_model=model, consume_from_where=start, subscription_data_set=topics)
        body = encode_body(HeartbeatData(client_id=settings.client_id, consumer_data_set=[group]))
        await self._link.ask(address, RequestCode.HEART_BEAT, None, body)

    def _connected(self, address: str) -> None:
        """The heartbeat races with the request that opened the connection."""
        if self._link.habits.beats_on_connect and address in self._addresses():
            self._link.nursery.start_soon(self._heartbeat, address)

    # --- rebalances

    def _requested(self, command: Command) -> None:
        if command.code == RequestCode.NOTIFY_CONSUMER_IDS_CHANGED:
            self._rebalance_wanted.set()

    async def _keep_rebalancing(self) -> None:
        while True:
            self._rebalance_wanted = trio.Event()
            for topic in self._topics:
                await self._rebalance(topic)
            with trio.move_on_after(REBALANCE_S):
                await self._rebalance_wanted.wait()

    async def _rebalance(self, topic: str) -> None:
        """Without a list of the members, the consumer keeps its queues."""
        link = self._link
        if not link.readable(topic):
            await link.poll(topic)
        if not (queues := link.readable(topic)):
            return
        if (mine := queues if self._broadcasts else await self._share_of(queues)) is None:
            return
        for queue, reader in self._readers.items():
            if queue.topic == topic and queue not in mine:
                reader.dropped.set()
        for queue in mine:
            if queue not in self._readers or self._readers[queue].ended.is_set():
                self._take(queue)

    async def _share_of(self, queues: list[MessageQueue]) -> list[MessageQueue] | None:
        _, address = self._member.choose(self._member.rng.choice(queues).broker_name)
        answer = await self._link.ask(address, RequestCode.GET_CONSUMER_LIST_BY_GROUP, GetConsumerListByGroup(self._settings.group))
        if answer is None or answer.code != ResponseCode.SUCCESS:
            return None
        return share(queues, decode_body(answer.body, ConsumerList).consumer_id_list, self._settings.client_id)

    def _take(self, queue: MessageQueue) -> None:
        self._readers[queue] = QueueReader(self._member, queue)
        self._link.nursery.start_soon(self._readers[queue].run)
