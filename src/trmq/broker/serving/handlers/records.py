"""Access to a message that a request names by its log offset. The message may be of any topic, whatever the request says.

A sender can also put the head of a record into a body, with its own topic and a length that covers the messages of others. So the queue of
that topic must point at the offset.
"""

from __future__ import annotations

from trmq.broker.services.access.policy import is_internal
from trmq.broker.state.open_store import OpenStore
from trmq.common.record import decode_record
from trmq.message import CHECK_MAX_TOPIC, HALF_TOPIC, REAL_TOPIC
from trmq.remoting import Connection
from trmq.wire.command import Command
from trmq.wire.pop import asked_topic

UNCOMMITTED = HALF_TOPIC, CHECK_MAX_TOPIC
"""Their messages may never reach their real topic, so a right on that topic does not open them."""


def permitted_record(
    opened: OpenStore, conn: Connection, command: Command, offset: int, *actions: str, group: str = "", also_hidden: bool = False
) -> memoryview | None:
    """`store.record(offset)`. Raises `RemoteProtocolError` unless the request's user has one of `actions` on the message's topic.

    If `group` pops the message from Apache's `%RETRY%GROUP_TOPIC`, it counts as one of TOPIC. A group gives back what it has received, so
    it also gets a message that was purged or has expired since."""
    broker = opened.broker
    view = opened.store.record(offset)
    guard = broker.guard
    may_be_hidden = bool(broker.deleted.table) and not (group or also_hidden)
    if view is None or not (may_be_hidden or guard.limits(command)):
        return view
    message = decode_record(view, check_crc=False)
    if may_be_hidden and offset < broker.deleted.hidden_below(message.topic):
        return None
    if not guard.limits(command):
        return view
    queue = opened.store.queue(message.topic, message.queue_id)
    if queue is None or not queue.kept_from <= message.queue_offset < queue.max_offset:
        return None
    if (unit := queue.unit(message.queue_offset)) is None or unit[0] != offset:
        return None
    topic = message.topic
    if is_internal(topic) and topic not in UNCOMMITTED:
        topic = message.properties.get(REAL_TOPIC, topic)
    elif group and broker.offsets.queues_of(group, topic):  # else it may be the retry topic of another group
        topic = asked_topic(topic, group)
    guard.check_topic(conn, command, topic, *actions)
    return view
