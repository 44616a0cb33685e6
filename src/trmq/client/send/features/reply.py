"""`producer.reply()`: answers a message that was sent with `request()`.

The reply goes to the topic `<cluster>_REPLY_TOPIC` with request code 325. Only a broker that is connected to the requester can deliver it.
So it goes to the broker that stored the request, while that broker is up. (Java's client tries any broker of the cluster.)

Source: `MessageUtil#createReplyMessage`, `MQClientAPIImpl#sendMessage`; ref:client#10.
"""

from __future__ import annotations

from collections.abc import Mapping

from trmq.client.send.sender import Sender
from trmq.client.values.messages import Body, Received, make_message
from trmq.errors import MessageIllegal, RemoteRefused, SendFailed
from trmq.message import CLUSTER, REPLY_TOPIC_SUFFIX, MessageQueue
from trmq.wire.codes import RequestCode
from trmq.wire.reply import CORRELATION_ID, MSG_TYPE, REPLY_TO_CLIENT, TTL, requester_not_found


async def reply(
    sender: Sender, request: Received, body: Body, *, properties: Mapping[str, str] | None = None, timeout: float | None = None
) -> bool:
    """Answer a message from `request`. Returns False if the requester is gone: an error would nack the request again and again."""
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
