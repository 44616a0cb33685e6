"""TRMQ_PURGE_TOPIC: hides all messages that a topic has now. Its queues keep their numbering, and its groups their offsets."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from trmq.broker.base.turns import finished
from trmq.broker.state.round import Round
from trmq.broker.tables import deletion
from trmq.broker.tables.attributes import takes_retention
from trmq.broker.tables.topics import width
from trmq.errors import RemoteProtocolError
from trmq.log import Store
from trmq.log.base.cold_reads import loaded
from trmq.log.base.index_files import UNUSABLE
from trmq.remoting import Answer, Connection, Job
from trmq.runtime.signals import paced
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.retention import PurgeTopic, PurgeTopicResponse

from .topic import reserved

COPIED_S = 3.0
"""How long a purge waits for the slaves of a manual group. It needs as many copies as a send does."""
TOO_FEW_COPIES = (
    "the purge is in effect, but a slave has not confirmed it, so a failover may undo it: repeat the purge when the slaves are connected "
    "again (only trmq slaves can confirm it)"
)


def purge_topic(round_: Round, conn: Connection, command: Command) -> Answer:
    """Hide all messages that a topic has now. A system, compaction, lite or static topic is refused."""
    broker = round_.broker
    topic = command.header(PurgeTopic).topic
    if (config := broker.topics.get(topic)) is None:
        raise RemoteProtocolError(f"topic[{topic}] not exist", ResponseCode.TOPIC_NOT_EXIST)
    if reserved(broker.topics, topic):
        raise RemoteProtocolError(f"topic {topic} is a system topic, and cannot be purged", ResponseCode.INVALID_PARAMETER)
    if not takes_retention(config) or topic in broker.topics.mappings:
        remark = f"{topic} is a compaction, lite or static topic, which cannot be purged: delete it and create it again"
        raise RemoteProtocolError(remark, ResponseCode.INVALID_PARAMETER)
    return Job(partial(_purge, round_, command, config))


async def _purge(round_: Round, command: Command, config: TopicConfig) -> bytes:
    """Hide the messages of the topic and of its pop retry topics. The answer says how many of the topic's own were hidden."""
    opened = round_.opened
    await round_.changes.check()
    before = await _first_offsets(opened.store, config)
    retry_topics = await finished(opened.pops.retries.of_topics({config.topic_name}))
    for name in (*retry_topics, config.topic_name):
        round_.changes.hide(deletion.PURGED + name, opened.store.max_phy)
    if (problem := await round_.changes.commit()) is not None:
        remark = f"{config.topic_name} may or may not be purged, because {problem}; repeat the request"
        raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)
    await opened.retention.hide()
    messages = max(0, await _first_offsets(opened.store, config) - before)
    if (await round_.changes.confirmed(deletion.PATH, COPIED_S)).lacks_quorum:
        raise RemoteProtocolError(TOO_FEW_COPIES, ResponseCode.SYSTEM_ERROR)
    return encode_response(command, ResponseCode.SUCCESS, PurgeTopicResponse(messages))


async def _first_offsets(store: Store, config: TopicConfig) -> int:
    """The sum of the first offsets of the topic's queues. Queues that cannot be read are left out."""
    total = 0
    async for queue_id in paced(range(width(config))):
        with suppress(*UNUSABLE):
            index = await loaded(store.disk, partial(store.queue, config.topic_name, queue_id))
            total += 0 if index is None else index.min_offset
    return total
