"""`producer.request()` sends a message and waits for the reply that a consumer sends with `producer.reply()`.

A request is an ordinary message with three more properties. The reply is not pulled: a broker pushes it (326) on the connection that
carried this client's heartbeat. So the brokers get a heartbeat before the first request.

The reply goes to the topic `<cluster>_REPLY_TOPIC` with request code 325. Only a broker that is connected to the requester can deliver it.
So it goes to the broker that stored the request, while that broker is up. (Java's client tries any broker of the cluster.)

Source: `DefaultMQProducerImpl#request`, `ClientRemotingProcessor#receiveReplyMessage`, `MessageUtil#createReplyMessage`,
`MQClientAPIImpl#sendMessage`; ref:client#10.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from math import ceil, inf
from weakref import WeakKeyDictionary

import attrs
import trio

from trmq.client.core.heartbeats import HEARTBEAT_WAIT
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import ask_each
from trmq.client.core.routes import TopicRoute
from trmq.client.core.unsupported import OnlyApacheProxy
from trmq.client.send.sender import Selector, Sender
from trmq.client.values.messages import Body, Message, MessageOptions, Received, make_message
from trmq.errors import ConfigError, MessageIllegal, RemoteRefused, RequestTimeout, SendFailed
from trmq.message import CLUSTER, REPLY_TOPIC_SUFFIX, MessageQueue, decode_properties, encode_host, encode_properties
from trmq.remoting import Connection
from trmq.remoting.pending import catch_up
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.send import PushReplyMessage
from trmq.wire.reply import ARRIVE_TIME, CORRELATION_ID, MSG_TYPE, REPLY_TO_CLIENT, TTL, requester_not_found

logger = logging.getLogger("trmq.client")

# How far a request has come. Each text ends the message of its `RequestTimeout`.
NOT_SENT = "the cluster did not answer in time, so the request was not sent"
MAYBE_SENT = "no broker has confirmed the request, but it may be stored"
STORED = "the request is stored; check that a consumer reads the topic and replies"


async def send_request(
    sender: Sender, topic: str, body: Body, timeout: float, queue: MessageQueue | None, selector: Selector | None, options: MessageOptions
) -> Received:
    """Send a request, and return its reply. Raises `RequestTimeout`, which is definite only if the request was not sent."""
    message = _make_request(sender.instance, topic, body, timeout, options)
    with sender.in_use(message.unique_key), sender.instance.feature(Requests).expect(message.unique_key) as pending:
        with trio.move_on_after(timeout) as limit:
            await _send(sender, message, queue, selector, pending)
            await pending.replied.wait()
        if pending.reply is None:
            await catch_up(pending.replied, limit.deadline)
    if pending.reply is None:
        if pending.progress == MAYBE_SENT:
            _check_masters(sender.instance, topic)
        text = f"no reply to request {message.unique_key} on topic {topic!r} within {timeout:g} s: {pending.progress}"
        raise RequestTimeout(text, definite=pending.progress == NOT_SENT)
    return pending.reply


def _make_request(instance: Instance, topic: str, body: Body, timeout: float, options: MessageOptions) -> Message:
    """Build the message, with the three properties of a request. The message's unique key is also its correlation id."""
    if not 0 < timeout < inf:
        raise ConfigError(f"timeout={timeout}: a request needs a finite time limit above 0 seconds, because its reply can be lost")
    key = instance.new_key()
    added = {CORRELATION_ID: key, REPLY_TO_CLIENT: instance.client_id, TTL: str(ceil(timeout * 1000))}
    options["properties"] = {**(options.get("properties") or {}), **added}
    return make_message(topic, body, key, instance.body_bytes_max, **options)


async def _send(sender: Sender, message: Message, queue: MessageQueue | None, selector: Selector | None, pending: PendingRequest) -> None:
    """Make this client known to the masters, send the request, and note its progress in `pending`.

    Raises only if the request is certainly not stored. Otherwise a reply may still come.
    """
    route = sender.instance.known_route(message.topic)
    if route is None or not route.publish:
        route = await sender.routes.search(message.topic, sender.timeout)
    if sender.instance.name_servers.behind_apache_proxy:  # it would store the request, and pass on no reply
        raise OnlyApacheProxy(sender.instance.name_servers.text("; "))
    fixed_queue = queue is not None or selector is not None or message.sharding_key is not None
    await sender.instance.feature(Requests).announce(sender, route, fixed_queue=fixed_queue)
    pending.progress = MAYBE_SENT
    try:
        await sender.send(message, queue=queue, selector=selector)
        pending.progress = STORED
    except SendFailed as error:
        if not error.unknown:
            raise
        pending.progress = f"{MAYBE_SENT} ({error})"


def _check_masters(instance: Instance, topic: str) -> None:
    """Probe the topic's masters.

    The request timed out before its send could, so the sender has not noticed a silent master. Later requests would go there too.
    """
    if (route := instance.known_route(topic)) is not None:
        for address in route.masters().values():
            instance.health.suspect(address)


@attrs.define
class PendingRequest:
    progress: str = NOT_SENT
    reply: Received | None = None
    replied: trio.Event = attrs.Factory(trio.Event)


class Requests:
    """The requests of one client that wait for a reply."""

    def __init__(self, instance: Instance) -> None:
        self.pending: dict[str, PendingRequest] = {}
        self._instance = instance
        self._announced: WeakKeyDictionary[Sender, set[str]] = WeakKeyDictionary()
        """For each producer, the masters that got a heartbeat since it was opened. An earlier producer has unregistered its group."""
        self._announcing = trio.Lock()
        instance.handle(RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT, self._on_reply)

    @contextmanager
    def expect(self, correlation_id: str) -> Iterator[PendingRequest]:
        """Accept the reply with this correlation id inside the block."""
        self.pending[correlation_id] = PendingRequest()
        try:
            yield self.pending[correlation_id]
        finally:
            del self.pending[correlation_id]

    async def announce(self, sender: Sender, route: TopicRoute, *, fixed_queue: bool) -> None:
        """Send a heartbeat if a master of the route may not know this client. Requests that begin together share the first one."""
        health = self._instance.health
        announced = self._announced.setdefault(sender, set())
        masters = list(route.masters().values())
        if not announced.issuperset(masters):
            async with self._announcing:
                if not announced.issuperset(masters):
                    await self._instance.heartbeats.send()
                    announced.update(masters)
        lost = [address for address in masters if health.is_lost(address)]
        if lost and (fixed_queue or lost == masters):  # the send may reach a restarted master before `BrokerHealth` does
            await ask_each(lost if lost == masters else filter(health.may_be_back, lost), health.introduce, patience=HEARTBEAT_WAIT)

    def _on_reply(self, connection: Connection, command: Command) -> bytes:
        """Give a pushed reply to the request that waits for it. A late or repeated reply is confirmed and dropped, as in Java's client."""
        header = command.header(PushReplyMessage)
        properties = decode_properties(header.properties or "")
        pending = self.pending.get(properties.get(CORRELATION_ID, ""))
        if pending is None or pending.reply is not None:
            logger.info(
                "a reply to request %s is dropped: the request has ended, because it has a reply already or no longer waits for one",
                properties.get(CORRELATION_ID),
            )
        else:
            properties[ARRIVE_TIME] = str(self._instance.host.wall_ms())
            pending.reply = _received(header, bytes(command.body), encode_properties(properties))
            pending.replied.set()
        return encode_response(command, ResponseCode.SUCCESS)


def _received(header: PushReplyMessage, body: bytes, properties: bytes) -> Received:
    """Make a `Received` from a pushed reply. A pushed reply has no position in a log: its broker name is empty and its offsets are 0."""
    return Received(
        queue=MessageQueue(header.topic, "", header.queue_id),
        offset=0,
        phy_offset=0,
        body=body,
        properties=properties,
        flag=header.flag,
        sys_flag=header.sys_flag,
        born_ms=header.born_timestamp,
        born_host=_host(header.born_host),
        store_ms=header.store_timestamp,
        store_host=_host(header.store_host),
        reconsume_times=header.reconsume_times or 0,
        size=len(body),
    )


def _host(text: str) -> bytes:
    """Encode `ip:port`, or the `name/ip:port` of older Apache brokers. Anything else becomes 0.0.0.0:0."""
    ip, _, port = text.rpartition("/")[2].rpartition(":")
    try:
        return encode_host((ip.strip("[]"), int(port)))
    except (MessageIllegal, ValueError, OverflowError):
        return bytes(8)


async def send_reply(sender: Sender, request: Received, body: Body, properties: Mapping[str, str] | None, timeout: float | None) -> bool:
    """Send the reply to `request`. Returns False if the requester is gone: an error would nack the request again and again."""
    added = _reply_properties(request)
    topic = request.properties[CLUSTER] + REPLY_TOPIC_SUFFIX
    instance = sender.instance
    message = make_message(topic, body, instance.new_key(), instance.body_bytes_max, properties={**(properties or {}), **added})
    try:
        await sender.send(message, timeout=timeout, queue=await _queue(sender, request, topic), code=RequestCode.SEND_REPLY_MESSAGE_V2)
    except SendFailed as error:
        if isinstance(error.__cause__, RemoteRefused) and error.__cause__.remark == requester_not_found(added[REPLY_TO_CLIENT]):
            return False
        raise
    return True


def _reply_properties(request: Received) -> dict[str, str]:
    for name in CORRELATION_ID, REPLY_TO_CLIENT, CLUSTER:
        if name not in request.properties:
            raise MessageIllegal(f"{request!r} has no property {name}: only a message that was sent with request() can get a reply")
    return {name: request.properties[name] for name in (CORRELATION_ID, REPLY_TO_CLIENT, TTL) if name in request.properties} | {
        MSG_TYPE: "reply"
    }


async def _queue(sender: Sender, request: Received, topic: str) -> MessageQueue | None:
    """The reply queue at the request's broker, or None to let the sender try the other brokers."""
    route = sender.instance.known_route(topic) or await sender.routes.search(topic, sender.timeout)
    queue = MessageQueue(topic, sender.instance.home(request.queue), 0)
    if queue not in route.publish:  # the broker may be newer than the route
        sender.instance.refresh_soon(topic)
        return None
    return None if queue.broker_name in sender.routes.lost(route) else queue
