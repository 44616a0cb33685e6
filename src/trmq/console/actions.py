"""The console's requests that change offsets, topics, consumer groups and masters.

Each runs with a client of the visitor (the person at the browser), so the brokers check that person's rights.

Without `confirm`, a request changes nothing and answers with what it would do.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from trmq.client import Client
from trmq.client.admin.limits import RATE_MAX, pause_end_ms
from trmq.client.internals import Internals
from trmq.cluster_ops.survey import changes
from trmq.cluster_ops.survey.reports import moves_single_queues
from trmq.errors import ConfigError
from trmq.message import MessageQueue

from .browse import offset_since
from .fields import Moment, Offset, QueueId, Text
from .picture import Picture

QUEUES_MAX = 1024
UNTIL_RESUMED = -1
View = dict[str, Any]
Rate = Annotated[int, Meta(ge=0, le=RATE_MAX)]
"""Messages a second. 0 removes the limit."""


class Action(Struct, kw_only=True, forbid_unknown_fields=True):
    """The body of a request that changes something. Without `confirm`, it asks only for a preview."""

    confirm: bool = False


class Move(Struct):
    """A row of a reset's preview: the group's offset in one queue is to move from `current` to `target`."""

    broker: Text
    queue: QueueId
    current: Offset
    target: Offset


class Reset(Action):
    """Moves a consumer group's offsets in one topic.

    A preview needs `to`. The confirmation sends the preview's rows back as `moves`, so it skips no message that arrived in between.
    """

    group: Text
    topic: Text
    to: Literal["earliest", "latest", "time", "offset"] | None = None
    time_ms: Moment | None = None
    place: tuple[Text, QueueId, Offset] | None = None
    """For "offset": broker group, queue id and offset."""
    moves: list[Move] = []


class SetTopic(Action):
    """Creates or changes a topic.

    A setting that is None keeps its value.
    """

    topic: Text
    queues: Annotated[int, Meta(ge=1, le=QUEUES_MAX)] | None = None
    perm: Literal[2, 4, 6] | None = None
    type: Literal["NORMAL", "FIFO", "DELAY", "TRANSACTION", "LITE", "PRIORITY", "MIXED"] | None = None
    send_rate: Rate | None = None


class SetGroup(Action):
    """Creates or changes a consumer group.

    A setting that is None keeps its value.
    """

    group: Text
    retries: Annotated[int, Meta(ge=0, lt=1 << 31)] | None = None
    retry_delays: Annotated[list[Annotated[float, Meta(ge=0, le=365 * 86_400)]], Meta(max_length=64)] | None = None
    enabled: bool | None = None
    orderly: bool | None = None
    broadcast: bool | None = None
    rate: Rate | None = None
    pause_s: Annotated[int, Meta(ge=UNTIL_RESUMED, le=365 * 86_400)] | None = None
    """Pause the group for this many seconds. 0 resumes the group, and `UNTIL_RESUMED` pauses it without a limit."""


class Transfer(Action):
    """Asks a master to hand over to its slave at `address`."""

    address: Text


async def reset(picture: Picture, mq: Client, asked: Reset) -> View:
    """Preview or carry out a reset. Returns a row for each queue, and the sums of those rows."""
    if await mq.admin.group(asked.group) is None:
        raise ConfigError(f"group {asked.group} does not exist")
    await _check_brokers(picture, mq, asked.topic)
    if not asked.confirm:
        return _totals(await changes.preview_moves(mq, asked.group, asked.topic, await _targets(mq, asked)))
    if not asked.moves:
        raise ConfigError("the request confirms an offset reset, but has no `moves`: request a preview first, and send its rows as `moves`")
    planned = {MessageQueue(asked.topic, move.broker, move.queue): (move.current, move.target) for move in asked.moves}
    return _totals(await changes.move_offsets(mq, asked.group, asked.topic, planned))


async def _check_brokers(picture: Picture, mq: Client, topic: str) -> None:
    """Raise `ConfigError` if a master of the topic cannot reset the offset of a single queue.

    The picture may know nothing of a broker that is new, or that refuses the console's own user. The visitor's client then asks that
    broker.
    """
    for name, address in (await changes.masters_of(mq, topic)).items():
        is_known = address in picture.moving_single_queues
        if not is_known and not moves_single_queues(await mq.admin.broker_runtime(address), await mq.admin.broker_config(address)):
            raise ConfigError(
                f"broker {name} cannot reset the offset of a single queue, which the console needs: "
                "set useServerSideResetOffset=true on that broker, or use `trmq group reset`"
            )


def _totals(moves: list[View]) -> View:
    return {"moves": moves} | {key: sum(move[key] for move in moves) for key in ("skipped", "repeated", "fetched")}


async def _targets(mq: Client, asked: Reset) -> dict[MessageQueue, int]:
    """Return the offset that `asked.to` means, for each queue that is to move."""
    if asked.to == "offset" and asked.place is not None:
        broker, queue_id, offset = asked.place
        return {MessageQueue(asked.topic, broker, queue_id): offset}
    stats = await changes.readable_queues(mq, asked.topic)
    if asked.to in ("earliest", "latest"):
        return {one.queue: one.min_offset if asked.to == "earliest" else one.max_offset for one in stats}
    if asked.to == "time" and asked.time_ms is not None:
        async with mq.reader(asked.topic) as reader:
            return {one.queue: await offset_since(reader, one, asked.time_ms) for one in stats}
    raise ConfigError("a reset needs `to`: earliest, latest, time with `time_ms`, or offset with `place`")


async def set_topic(mq: Client, asked: SetTopic) -> View:
    """Preview the topic's new settings, and apply them if confirmed. Returns the preview in both cases.

    An existing topic stays on its broker groups. Queues that are taken away stay readable while they hold messages.
    """
    wanted = {"queues": asked.queues, "perm": asked.perm, "type": asked.type, "send_rate": asked.send_rate}
    preview = await changes.preview_topic(mq, asked.topic, wanted)
    if asked.confirm:
        attributes = {changes.MESSAGE_TYPE: asked.type} if asked.type else None
        create = partial(mq.admin.create_topic, asked.topic, queues=asked.queues, perm=asked.perm, attributes=attributes)
        if preview["before"] is None:
            await create()
        else:
            for address in (await changes.masters_of(mq, asked.topic)).values():
                await create(broker=address)
        if asked.send_rate is not None:
            await mq.admin.limit_topic(asked.topic, asked.send_rate or None)
    return preview


async def set_group(mq: Client, asked: SetGroup) -> View:
    """Preview the consumer group's new settings, and apply them if confirmed. Returns the preview in both cases."""
    given = {name: value for name in changes.GROUP_SETTINGS if (value := getattr(asked, name)) is not None}
    seconds = None if asked.pause_s == UNTIL_RESUMED else asked.pause_s
    until_ms = asked.pause_s and pause_end_ms(Internals(mq.admin).wall_ms(), seconds)
    wanted = given | {"retry_delays": asked.retry_delays, "rate": asked.rate, "paused_until_ms": until_ms}
    preview = await changes.preview_group(mq, asked.group, wanted)
    if asked.confirm:
        settings = {changes.GROUP_SETTINGS[name]: value for name, value in given.items()}
        await mq.admin.create_group(asked.group, retry_delays=asked.retry_delays, **settings)
        if asked.rate is not None:
            await mq.admin.limit_group(asked.group, asked.rate or None)
        if asked.pause_s is not None:
            await (mq.admin.pause_group(asked.group, seconds=seconds) if asked.pause_s else mq.admin.resume_group(asked.group))
    return preview


async def transfer(mq: Client, asked: Transfer) -> View:
    """Check that the slave can be asked to take over, and have its master hand over if confirmed.

    The address comes from the browser. So the console uses it only if the name servers list it.
    """
    brokers = await mq.admin.cluster(with_standbys=True)
    slave = next((info for info in brokers if info.address == asked.address), None)
    if slave is None:
        raise ConfigError(f"no broker is registered at {asked.address}: choose a slave on the overview")
    if slave.standby:
        raise ConfigError(f"the broker at {slave.address} is a standby: choose a voter, or change the site with `trmq ha switch`")
    master = {info.broker_name: info.address for info in brokers if info.broker_id == 0 and not info.standby}.get(slave.broker_name)
    if master is None:
        raise ConfigError(f"no master of {slave.broker_name} is registered, so leadership cannot be transferred: the overview says why")
    if master == slave.address:
        raise ConfigError(f"the broker at {master} is the master of {slave.broker_name} already")
    if asked.confirm:
        await mq.admin.elections.transfer(master, slave.address)
    return {"broker": slave.broker_name, "master": master, "slave": slave.address}
