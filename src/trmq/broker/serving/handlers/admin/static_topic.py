"""Creates and remaps a static topic, and forgets its expired parts.

A static topic has logical queues that can move between broker groups. Such a queue is a sequence of *parts*, and each part is a physical
queue of one group. The group with the last part is the queue's *leader*.

`mqadmin` computes the mappings. It gives a queue to its new leader, then tells the former leader, reads that one's end, and at last gives
the new part its logical offsets. So the former leader must not answer before its change is durable.

Source: `AdminBrokerProcessor#updateAndCreateStaticTopic`, `MQAdminUtils#remappingStaticTopic`, `TopicQueueMappingCleanService`.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec
from msgspec.structs import replace

from trmq.broker.serving.static_topics.parts import forward
from trmq.broker.serving.static_topics.remapping import mapping_confirmed, watch_remapping
from trmq.broker.state.round import Round
from trmq.broker.tables.mappings import BYTES_MAX, TOPICS_MAX, merged, refused
from trmq.broker.tables.topics import TopicTable
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError, TrmqError
from trmq.log import Store
from trmq.remoting import Connection, HandlerSteps, Job
from trmq.wire.bodies import decode_in_steps
from trmq.wire.bodies.mapping import Part, QueueMapping
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.admin import CreateTopic
from trmq.wire.headers.pull import OffsetResponse

from .topic import answer_when_published, check_config


def update_static_topic(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Create a static topic, or merge a new mapping into the known one. The answer waits until the mapping is durable."""
    broker = round_.broker
    header = command.header(CreateTopic)
    if len(command.body) > 2 * BYTES_MAX:
        raise RemoteProtocolError(f"a mapping may have at most {BYTES_MAX} bytes: use fewer queues", ResponseCode.INVALID_PARAMETER)
    asked = yield from decode_in_steps(command.body, QueueMapping)
    config = TopicConfig(
        header.topic, header.read_queue_nums, header.write_queue_nums, header.perm, header.topic_filter_type, header.topic_sys_flag or 0
    )
    if (known := broker.topics.get(header.topic)) is not None:
        config.attributes = known.attributes
    check_config(broker.config, broker.topics, config)
    old = broker.topics.mappings.get(header.topic)
    mapping = merged(old, asked, force=bool(header.force))
    if (why := _problem(broker.config, round_.opened.store, broker.topics, config, mapping, new=old is None)) is not None:
        raise refused(mapping, why)
    broker.topics.update(config, mapping)
    watch_remapping(round_, header.topic)
    for _, part in mapping.own():
        broker.holds.arrived(header.topic, part.queue_id, 0)  # held pulls learn that their queue has moved
    published = answer_when_published(round_.changes, broker.registration, command)

    async def answer() -> bytes | None:
        frame = await published.run()
        await mapping_confirmed(round_)
        return frame

    return Job(answer)


def _problem(
    settings: BrokerConfig, store: Store, topics: TopicTable, config: TopicConfig, mapping: QueueMapping, *, new: bool
) -> str | None:
    """The reason why this broker must refuse the mapping, or None. `new` says that the topic has no mapping here yet."""
    topic = config.topic_name
    name = settings.broker_name
    size_max = min(BYTES_MAX, store.log.segment_size // 2, settings.max_message_size // 2)  # it may become a record
    if (mapping.topic, mapping.bname) != (topic, name):
        return f"it must name the topic {topic} and the broker {name}"
    if new and (topic in topics or topic.startswith("%")):
        return f"that name belongs to an ordinary topic at {name}; delete it first, or choose another name"
    if new and len(topics.mappings) >= TOPICS_MAX:
        return f"a broker may have at most {TOPICS_MAX} static topics; delete one"
    if len(msgspec.json.encode(mapping)) > size_max:
        return f"it may have at most {size_max} bytes; use fewer queues, or remove expired parts with cleanExpiredCQ"
    if any(part.queue_id >= config.read_queue_nums for _, part in mapping.own()):
        return f"each physical queue that it assigns to {name} needs a queueId below readQueueNums"
    return None


async def drop_expired_parts(round_: Round) -> None:
    """Forget the oldest parts of each queue that have no messages any more. Then the queue no longer needs their brokers."""
    topics = round_.broker.topics
    for topic in list(topics.mappings):
        if (mapping := topics.mappings.get(topic)) is None:
            continue
        hosted = dict(mapping.hosted_queues)
        for number in mapping.led():
            while len(parts := hosted[number]) > 1 and parts[1].logic_offset >= 0 and await _is_empty(round_, topic, parts[0]):
                hosted[number] = parts[1:]
        if hosted != mapping.hosted_queues and topics.mappings.get(topic) is mapping:
            topics.update(topics.table[topic], replace(mapping, hosted_queues=hosted))


async def _is_empty(round_: Round, topic: str, part: Part) -> bool:
    """Ask the part's broker group whether the part has no messages. False if that cannot be learned."""
    with suppress(TrmqError):  # a refusal has no offset
        low, high = [await forward(round_, topic, part, code, {}) for code in (RequestCode.GET_MIN_OFFSET, RequestCode.GET_MAX_OFFSET)]
        return low.header(OffsetResponse).offset >= high.header(OffsetResponse).offset
    return False
