"""`LiteRequests`: the requests of a `LiteConsumer`, and its subscriptions.

A *lite topic* is a named stream of messages within a parent topic. In an exclusive group it has one subscriber: a later subscription
*takes it over*, and the broker sends the earlier subscriber a notice.

A broker keeps subscriptions only in memory, and only for some minutes. So a *complete list* of them is sent before a pop on a new
connection, and every `SYNC_S`. Each broker gets all of them: a lite topic moves to another broker when the number of queues changes.

Source: ref:features#lite; `MQClientAPIImpl#processPopLiteResponse`.
"""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from contextlib import suppress
from typing import Any

import attrs
import trio
from msgspec.structs import replace

from trmq.client.core.calls import API_TIMEOUT
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import ask_each
from trmq.client.values.delivery import OPEN, Delivery
from trmq.client.values.messages import decode_intact, set_namespace
from trmq.client.values.retry import shard
from trmq.common.record import decode_record
from trmq.errors import CorruptRecord, RemoteProtocolError, TrmqError
from trmq.message import LITE_OFFSET, LITE_TOPIC, java_hash
from trmq.remoting import Connection
from trmq.wire.bodies import encode_body
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.pop import AckMessage, ChangeInvisibleTime, PopMessage, PopMessageResponse
from trmq.wire.lite import LiteSubscription, LiteSubscriptions, NotifyUnsubscribeLite, OffsetOption, PopLiteMessage
from trmq.wire.pop import ORDERLY, PLAIN, Handle

from .pop_requests import PopRequests

logger = logging.getLogger("trmq.client")

SYNC_S = 30.0
LISTS_MAX = 3
"""The most complete lists that are sent before one pop, if the subscriptions keep changing meanwhile."""


@attrs.define(eq=False)
class Wanted:
    """The subscriptions of one consumer."""

    topic: str
    names: dict[str, int] = attrs.Factory(dict)
    """Lite topic -> the time of its subscription in ms. A broker that has missed a takeover learns from it who subscribed last."""
    untold: int = 0
    """Counts the changes of `names` of which no request tells the brokers: takeovers, refusals and cancelled changes."""
    listing: defaultdict[str, trio.Lock] = attrs.Factory(lambda: defaultdict(trio.Lock))
    """For each broker group, held while a complete list is under way."""
    sent: dict[str, tuple[Connection | None, float]] = attrs.Factory(dict)
    """For each broker group, the connection and the time of the last complete list."""
    subscribing: Counter[str] = attrs.Factory(Counter)
    """The names whose subscription is under way."""
    ended: bool = False
    """The consumer is closing, so no more complete lists are sent."""


def referee(instance: Instance, topic: str, name: str) -> str | None:
    """The broker group that decides who has the lite topic `name`. None if it is down: then any broker's notice of a takeover counts.

    If two consumers subscribe at the same moment, two brokers may prefer different ones, and both consumers get a notice. The other
    brokers follow the referee with the next complete lists. All consumers must name the same referee, so only the present route decides.
    While no group is away, the referee is the group that gets the lite topic's messages."""
    route = instance.known_route(topic)
    if route is None or not route.publish:
        return None
    broker = shard(route.publish, java_hash(name), lite=True).broker_name
    address = route.address(broker)
    return None if address is None or instance.health.is_lost(address) else broker


class Takeovers:
    """Ends a subscription when a broker says that another client has taken it over. One per client."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self.by_group: dict[str, Wanted] = {}
        """Consumer group -> the subscriptions of this client's lite consumer in that group."""
        instance.handle(RequestCode.NOTIFY_UNSUBSCRIBE_LITE, self._on_notice)

    def _on_notice(self, connection: Connection, command: Command) -> None:
        """Handle NOTIFY_UNSUBSCRIBE_LITE: drop the subscription, unless the referee is connected and another broker has sent the notice."""
        header = command.header(NotifyUnsubscribeLite)
        if (wanted := self.by_group.get(header.consumer_group)) is not None:
            # The notice answers a complete list. A new subscription to this name follows that list, and takes the lite topic back.
            if header.trmq_listed and header.lite_topic in wanted.subscribing:
                return
            broker = referee(self._instance, wanted.topic, header.lite_topic)
            address = None if broker is None else self._instance.master(wanted.topic, broker)
            if address is None or self._instance.remoting.connected(address) in (connection, None):
                wanted.names.pop(header.lite_topic, None)
                wanted.untold += 1


@attrs.frozen
class LiteRequests(PopRequests):
    """The pops, acks and subscription requests of one `LiteConsumer`."""

    wanted: Wanted

    @property
    def _client_id(self) -> str:
        """A client id of its own for this group, because Apache's broker allows only one group for each id."""
        return f"{self.instance.client_id}@{self.group}"

    async def control(self, broker: str, action: Any, names: list[str], option: OffsetOption | None = None) -> None:
        """Send a change of the subscriptions to one broker group.

        It first waits for a complete list that is under way. If the change overtook that older list, the list would undo it.
        """
        async with self.wanted.listing[broker]:
            pass
        await self._send(broker, action, names, option)

    async def _send(self, broker: str, action: Any, names: list[str], option: OffsetOption | None = None) -> None:
        entry = LiteSubscription(action, self._client_id, self.group, self.wanted.topic, names, option)
        if action.endswith("ADD"):
            entry.trmq_since_ms = [self.wanted.names.get(name, 0) for name in names]
        await self._ask(
            self.wanted.topic,
            broker,
            code=RequestCode.LITE_SUBSCRIPTION_CTL,
            fields=None,
            body=encode_body(LiteSubscriptions([entry])),
            timeout=API_TIMEOUT,
        )

    async def synchronize(self, broker: str) -> None:
        """Send the complete list to this broker group, unless the present connection has carried one within `SYNC_S`."""
        wanted = self.wanted
        address = self.instance.master(self.wanted.topic, broker)
        try:
            connection = None if address is None else await self.instance.remoting.connection(address)
        except TrmqError:
            connection = None  # the request below fails too, and makes the client look for a new master
        known, at = wanted.sent.get(broker, (None, 0.0))
        if connection is not None and known is connection and trio.current_time() <= at + SYNC_S:
            return
        wanted.sent.pop(broker, None)
        for _ in range(LISTS_MAX):
            async with wanted.listing[broker]:
                if wanted.ended:
                    return
                untold = wanted.untold
                at = trio.current_time()
                await self._send(broker, "COMPLETE_ADD", list(wanted.names))
            # If `untold` has grown during the request, the broker has got an outdated list, and needs another.
            if untold == wanted.untold:
                wanted.sent[broker] = connection, at
                return

    async def pop(self, broker: str, asked: PopMessage) -> tuple[list[Delivery], bool]:
        await self.synchronize(broker)
        fields = PopLiteMessage(
            self._client_id,
            consumer_group=self.group,
            topic=asked.topic,
            max_msg_num=asked.max_msg_nums,
            invisible_time=asked.invisible_time,
            poll_time=asked.poll_time,
            born_time=self.instance.host.wall_ms(),
        )
        answer = await self._ask(
            asked.topic, broker, code=RequestCode.POP_LITE_MESSAGE, fields=fields, body=b"", timeout=API_TIMEOUT + asked.poll_time / 1000
        )
        return self.read(broker, asked, answer) if answer.code == ResponseCode.SUCCESS else ([], False)

    def read(self, broker: str, asked: PopMessage, answer: Command) -> tuple[list[Delivery], bool]:
        """Decode a pop's answer, and give each message its offset within its lite topic, its retry count and its handle.

        Returns the messages, and whether the broker may have more.
        """
        head = answer.header(PopMessageResponse)
        found = self._sound(bytes(answer.body), broker)
        messages = list(found.values())
        set_namespace(messages, self.instance.namespace)
        counts = (head.order_count_info or "").split(";")
        starts = dict[str | None, int]()
        try:
            for number, message in found.items():
                count = counts[number] if len(counts) > max(found) else "0"
                message.offset = int(message.properties[LITE_OFFSET])
                message.reconsume_times = int(count.rpartition(" ")[2] or 0)
                start = starts.setdefault(message.lite_topic, message.offset)
                message.handle = Handle(
                    start_offset=start,
                    pop_ms=head.pop_time,
                    invisible_ms=head.invisible_time,
                    revive_qid=ORDERLY,
                    flag=PLAIN,
                    broker_name=broker,
                    queue_id=0,
                    offset=message.offset,
                )
                message.served_by = self.instance.master(asked.topic, broker) or ""
                message.state = OPEN
        except (KeyError, ValueError):
            raise RemoteProtocolError(f"broker {broker} has answered a pop without valid offsets or counts of its lite topics") from None
        return messages, len(messages) == asked.max_msg_nums

    def _sound(self, data: bytes, broker: str) -> dict[int, Delivery]:
        """The deliverable messages of an answer, by their index in it. Raises `CorruptRecord` if damage leaves none.

        A damaged body holds back only the later messages of its own lite topic. The other lite topics go on, because their messages would
        come together with the damaged one in each pop.
        """
        messages, problem = decode_intact(data, broker, self.kind)
        if problem is None:
            return dict(enumerate(messages))
        found = dict[int, Delivery]()
        stopped = set[str | None]()
        number = 0
        at = 0
        with suppress(CorruptRecord):
            while at < len(data):
                record = decode_record(data, at, check_crc=False)
                name = record.properties.get(LITE_TOPIC)
                one, _ = decode_intact(data[at : at + record.size], broker, self.kind)
                if one and name not in stopped:
                    found[number] = one[0]
                else:
                    stopped.add(name)
                number += 1
                at = at + record.size
        if not found:
            raise problem
        logger.warning(
            "group %s has popped a damaged record at broker %s, and the application does not get that record: %s",
            self.group,
            broker,
            problem,
        )
        return found

    async def ack(self, messages: list[Delivery], timeout: float) -> None:
        """Send one ack for each message, in parallel, because lite topics have no batch of acks. Raises the first failure."""

        async def ack_one(number: int) -> None:
            message = messages[number]
            fields = AckMessage(
                consumer_group=self.group,
                topic=self.wanted.topic,
                queue_id=0,
                extra_info=str(message.handle),
                offset=message.offset,
                lite_topic=message.lite_topic,
            )
            await self._insist(message, RequestCode.ACK_MESSAGE, fields, b"", timeout)

        _, failures = await ask_each(range(len(messages)), ack_one)
        for error in failures.values():
            raise error

    async def change(self, message: Delivery, invisible_ms: int, timeout: float, *, counts: bool = True) -> None:
        """Set the message's invisible time. Its handle stays the same.

        `counts=False` sets `suspend`, so that the next delivery is not counted as a retry. That applies to all popped messages of the lite
        topic, so only the first of them may ask for it.
        """
        fields = ChangeInvisibleTime(
            consumer_group=self.group,
            topic=self.wanted.topic,
            queue_id=0,
            extra_info=str(message.handle),
            offset=message.offset,
            invisible_time=invisible_ms,
        )
        fields = replace(fields, suspend=not counts and message.offset == message.handle.start_offset, lite_topic=message.lite_topic)
        await self._insist(message, RequestCode.CHANGE_MESSAGE_INVISIBLETIME, fields, b"", timeout)
