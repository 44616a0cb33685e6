"""A consumer of one queue that behaves as Java's push consumer does (ref:client#4). It shares no code with trmq's consumers.

It sends no trail, fetches far ahead of its handler, and learns of a new master only when it polls its route. While that route has no
master, it pulls from any broker, without the commit flag. When it is told to move, it drops what it has fetched, and commits that offset.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from trmq.common.record import decode_records
from trmq.errors import TrmqError
from trmq.remoting import RemotingClient
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.client import ConsumerData, HeartbeatData, SubscriptionData
from trmq.wire.bodies.route import TopicRouteData
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers import Header
from trmq.wire.headers.pull import PULL_COMMIT_OFFSET, PULL_SUSPEND, PullMessage, QueryConsumerOffset, UpdateConsumerOffset
from trmq.wire.headers.route import GetRouteInfo
from trmq_lab.clients import TOPIC
from trmq_lab.elections.clients import id_of
from trmq_lab.testbed.nodes import until
from trmq_lab.testbed.servers import GROUP, Servers
from trmq_specs.healing import ConsumerMoved
from trmq_specs.history import MessageHandled, QueueListed, TopicDrained

HEARTBEAT_S, COMMIT_S, ERROR_S, SUSPEND_S, PULL_S = 30.0, 5.0, 1.0, 15, 30.0
GOES_ON = (ResponseCode.SUCCESS, ResponseCode.PULL_NOT_FOUND, ResponseCode.PULL_RETRY_IMMEDIATELY)


class PushConsumer:
    """The only member of its group. `name` names the group and the host. The handler takes `handle_s` for a message."""

    def __init__(self, servers: Servers, name: str, *, poll_s: float, handle_s: float) -> None:
        self.name, self._servers, self._poll_s, self.handle_s = name, servers, poll_s, handle_s
        host = servers.world.host(name, f"10.0.8.{len(servers.world.hosts)}")
        self._remoting = RemotingClient(host, servers.nursery, on_request=lambda conn, command: None)
        self._rng = servers.world.rng(name)
        self._version = host.wall_ms()
        self._route: dict[int, str] = {}
        self._between_polls = trio.CancelScope()
        self._suggested = 0
        self._next: int | None = None
        """The offset of the next pull. None while the consumer does not hold the queue."""
        self._cache: dict[int, str] = {}
        self._fetched = trio.Event()
        self._handled: set[str] = set()

    def start(self) -> None:
        for task in (self._poll_route, self._beat, self._keep_pulling, self._handle, self._keep_committing):
            self._servers.nursery.start_soon(task)

    async def drained(self, within: float) -> None:
        """Call this after the queues were listed."""
        wanted = {id for event in self._servers.events if isinstance(event, QueueListed) for id, _ in event.records}
        await until(lambda: wanted <= self._handled, within)
        self._servers.events.append(TopicDrained(self.name, TOPIC, trio.current_time()))

    @property
    def _finished(self) -> int:
        return min(self._cache, default=self._next or 0)

    # --- brokers

    async def _poll_route(self) -> None:
        while True:
            with suppress(TrmqError):
                answer = await self._remoting.request(self._servers.entrance, RequestCode.GET_ROUTEINFO_BY_TOPIC, GetRouteInfo(TOPIC))
                if answer.code == ResponseCode.SUCCESS:
                    self._route = decode_body(answer.body, TopicRouteData).broker_datas[0].broker_addrs or self._route
            with trio.move_on_after(self._poll_s if self._route else 0.1) as self._between_polls:
                await trio.sleep_forever()

    def _choose(self, wanted: int) -> int:
        return wanted if wanted in self._route else 0 if 0 in self._route else self._rng.choice(sorted(self._route))

    async def _beat(self) -> None:
        while True:
            await trio.sleep(HEARTBEAT_S)
            for address in self._route.values():
                await self._heartbeat(address)

    async def _heartbeat(self, address: str) -> None:
        topics = [SubscriptionData(topic=TOPIC, sub_string="*", sub_version=self._version)]
        group = ConsumerData(self.name, "CONSUME_PASSIVELY", consume_from_where="CONSUME_FROM_FIRST_OFFSET", subscription_data_set=topics)
        body = encode_body(HeartbeatData(client_id=self.name, consumer_data_set=[group]))
        with suppress(TrmqError):
            await self._remoting.request(address, RequestCode.HEART_BEAT, None, body)

    def _address(self, broker_id: int) -> str:
        """A new connection gets a heartbeat, which races with the request that opened it."""
        if self._remoting.connected(address := self._route[broker_id]) is None:
            self._servers.nursery.start_soon(self._heartbeat, address)
        return address

    async def _ask(self, broker_id: int, code: int, fields: Header, within: float) -> Command:
        return await self._remoting.request(self._address(broker_id), code, fields, timeout=within)

    # --- pulls

    async def _keep_pulling(self) -> None:
        while True:
            with suppress(TrmqError):
                if self._route and await (self._take_queue() if self._next is None else self._pull(self._next)):
                    continue
            # A poll may come at any time. One during a failover matters most, but behind the proxy it would hide a stale port.
            if 0 in self._route and not self._servers.plan.proxy and self._rng.random() < 0.7:
                self._between_polls.cancel()
            await trio.sleep(ERROR_S if self._route else 0.1)

    async def _take_queue(self) -> bool:
        answer = await self._ask(self._choose(0), RequestCode.QUERY_CONSUMER_OFFSET, QueryConsumerOffset(self.name, TOPIC, 0), COMMIT_S)
        if answer.code in (ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND):
            self._next = int(answer.ext.get("offset", 0))
        return self._next is not None

    async def _pull(self, offset: int) -> bool:
        """Returns whether the next pull follows at once."""
        broker_id = self._choose(self._suggested)
        fields = PullMessage(
            consumer_group=self.name,
            topic=TOPIC,
            queue_id=0,
            queue_offset=offset,
            max_msg_nums=32,
            sys_flag=PULL_SUSPEND | (PULL_COMMIT_OFFSET if self._finished and not broker_id else 0),
            commit_offset=self._finished,
            suspend_timeout_millis=SUSPEND_S * 1000,
            sub_version=self._version,
            expression_type="TAG",
        )
        self._servers.sometimes["a push consumer's route had no master"] += bool(broker_id)
        answer = await self._ask(broker_id, RequestCode.PULL_MESSAGE, fields, PULL_S)
        if answer.code == ResponseCode.PULL_OFFSET_MOVED:
            await self._move(offset, int(answer.ext["nextBeginOffset"]), int(answer.ext["minOffset"]))
        elif answer.code in GOES_ON:
            self._next, self._suggested = int(answer.ext["nextBeginOffset"]), int(answer.ext["suggestWhichBrokerId"])
            self._cache |= {one.queue_offset: id_of(one.body) for one in decode_records(answer.body)}
            self._fetched.set()
        return answer.code in GOES_ON

    async def _move(self, asked: int, to: int, first: int) -> None:
        self._servers.events.append(ConsumerMoved(trio.current_time(), asked, to, self._finished, first))
        self._cache, self._next = {}, None
        await self._commit(to)

    # --- progress

    async def _handle(self) -> None:
        while True:
            while not (cache := self._cache):
                self._fetched = trio.Event()
                await self._fetched.wait()
            await trio.sleep(self.handle_s)
            self._handled.add(id := cache.pop(offset := min(cache)))
            self._servers.events.append(MessageHandled(self.name, self.name, id, (TOPIC, 0), GROUP, offset, True, trio.current_time()))

    async def _keep_committing(self) -> None:
        while True:
            await trio.sleep(COMMIT_S)
            if self._next is not None:
                await self._commit(self._finished)

    async def _commit(self, offset: int) -> None:
        with suppress(TrmqError):
            fields = UpdateConsumerOffset(self.name, TOPIC, 0, offset)
            await self._remoting.oneway(self._address(self._choose(0)), RequestCode.UPDATE_CONSUMER_OFFSET, fields)
