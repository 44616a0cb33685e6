"""TRMQ_END_SUBSCRIPTION: removes a consumer group from one topic, so that the topic's messages are no longer kept for it."""

from __future__ import annotations

from functools import partial

from trmq.broker.features.pop.progress import Place
from trmq.broker.serving.handlers.consume.offset import keep_offsets
from trmq.broker.state.round import Round
from trmq.errors import RemoteProtocolError
from trmq.remoting import Answer, Connection, Job
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.retention import UNTIL_READ, EndSubscription, EndSubscriptionResponse, RetentionRule


def end_subscription(round_: Round, conn: Connection, command: Command) -> Answer:
    """Remove a group's offsets and leases in one topic. If it subscribes again, it starts like a new group."""
    broker = round_.broker
    header = command.header(EndSubscription)
    group = header.consumer_group
    topic = header.topic
    config = broker.topics.get(topic)
    if config is not None and group in RetentionRule.of(config.attributes).groups:
        remark = f"the attribute {UNTIL_READ} of topic {topic} names group {group}: first change it with `trmq topic create --until-read`"
        raise RemoteProtocolError(remark, ResponseCode.INVALID_PARAMETER)
    running = broker.clients.consumers.get(group)
    if running is not None and topic in running.subscriptions:
        remark = f"consumers of group {group} are reading topic {topic}: stop them, or skip their backlog with `trmq group reset`"
        raise RemoteProtocolError(remark, ResponseCode.INVALID_PARAMETER)
    return Job(partial(_end, round_, command, group, topic))


async def _end(round_: Round, command: Command, group: str, topic: str) -> bytes:
    offsets = round_.broker.offsets
    await round_.changes.check()
    round_.opened.pops.check_offsets()
    has_subscribed = offsets.since_ms(group, topic) is not None
    if has_subscribed:
        for queue_id in offsets.queues_of(group, topic):
            round_.opened.pops.table.drop(Place(group, topic, queue_id))
        offsets.forget(f"{topic}@{group}", as_new=True)
        await keep_offsets(round_.changes)
        round_.opened.store_service.cleaner.wake()
    return encode_response(command, ResponseCode.SUCCESS, EndSubscriptionResponse(has_subscribed))
