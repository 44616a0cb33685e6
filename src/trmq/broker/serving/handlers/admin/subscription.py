"""Lists the subscribers for another broker group, and removes a consumer group from one topic (TRMQ_END_SUBSCRIPTION)."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from trmq.broker.features.pop.progress import Place
from trmq.broker.serving.handlers.consume.offset import keep_offsets
from trmq.broker.state.round import Round
from trmq.broker.tables.groups import PATH as GROUPS_PATH
from trmq.errors import RemoteProtocolError
from trmq.remoting import Answer, Connection, Job
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.lite import BIND_TOPIC
from trmq.wire.retention import UNTIL_READ, EndSubscription, EndSubscriptionResponse, GetSubscribersResponse, RetentionRule


async def list_subscribers(round_: Round, command: Command, known_digest: str, page: int) -> bytes:
    """Answer `GetSubscribers`. Only a request for the first page makes a new list."""
    broker = round_.broker
    subscribers = round_.opened.owed.debts.subscribers
    listing = subscribers.last_listing if page else await subscribers.listing()
    is_wanted = 0 <= page < len(listing.pages) and (page > 0 or listing.digest != known_digest)
    header = GetSubscribersResponse(listing.digest, len(listing.pages), "" if broker.is_slave else broker.config.broker_name)
    return encode_response(command, ResponseCode.SUCCESS, header, body=listing.pages[page] if is_wanted else b"")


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
    has_subscribed = offsets.since_ms(group, topic) is not None or offsets.elsewhere.take(f"{topic}@{group}") is not None
    if has_subscribed:
        for queue_id in offsets.queues_of(group, topic):
            round_.opened.pops.table.drop(Place(group, topic, queue_id))
        offsets.forget(f"{topic}@{group}", as_new=True)
        await keep_offsets(round_.changes)
    was_bound = await _unbind(round_, group, topic)
    round_.opened.store_service.cleaner.wake()
    return encode_response(command, ResponseCode.SUCCESS, EndSubscriptionResponse(has_subscribed or was_bound))


async def _unbind(round_: Round, group: str, topic: str) -> bool:
    """Remove the attribute by which a group reads the lite topics of this topic. Returns whether it had that."""
    groups = round_.broker.groups
    config = groups.get(group)
    if config is None or config.attributes.get(BIND_TOPIC) != topic:
        return False
    attributes = {name: value for name, value in config.attributes.items() if name != BIND_TOPIC}
    groups.update(replace(config, attributes=attributes))
    await round_.changes.confirmed(GROUPS_PATH)
    return True
