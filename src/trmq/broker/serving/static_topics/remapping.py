"""A master confirms a change of a static topic's mapping, and finishes a remapping that `mqadmin` has left unfinished.

A logical queue is a sequence of *parts*, each a physical queue of one broker group. The group with the last part is the *leader*. A
*remapping* moves the queue by adding a part. Here an *epoch* is the version of a mapping.

Consumers leave a part only when the next one has logical offsets. It gets them after the former leader has confirmed that it stores no
more. So a slave that lacks this change may be promoted: the new leader tells it again before it reads the part's end.

Source: `MQAdminUtils#remappingStaticTopic`.
"""

from __future__ import annotations

import logging
from contextlib import suppress

import trio
from msgspec.structs import replace

from trmq.broker.base.turns import finished
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.broker.tables import topics
from trmq.broker.tables.mappings import next_logic_offset
from trmq.errors import RemoteProtocolError, RemoteRefused, TrmqError
from trmq.message import AUTO_CREATE_TOPIC, MessageQueue
from trmq.wire.bodies import decode_in_steps, encode_body
from trmq.wire.bodies.mapping import Part, QueueMapping
from trmq.wire.bodies.report import TopicStatsTable
from trmq.wire.bodies.route import TopicConfigAndQueueMapping
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import fields_of
from trmq.wire.headers.admin import CreateTopic

logger = logging.getLogger("trmq.broker")

PAUSE_S = 15.0
"""A running `mqadmin` gets at least this time. If it is slower, it finds the same logical offsets."""
ASK_S = 20.0


async def mapping_confirmed(round_: Round) -> None:
    """Wait until the disk and the connected slaves have the mappings. Raises `RemoteProtocolError`, also below `minInSyncReplicas`."""
    if (await round_.changes.confirmed(topics.PATH, round_.broker.config.slave_timeout / 1000)).lacks_minimum:
        remark = (
            "the static topic's queue mapping is in effect at this master, but too few slaves have it: start the slaves; the broker then "
            "finishes any queue move that has begun"
        )
        raise RemoteProtocolError(remark, ResponseCode.SLAVE_NOT_AVAILABLE)


def watch_remapping(round_: Round, topic: str, *, is_inherited: bool = False) -> None:
    """Start a task that finishes the topic's remapping, if one is unfinished and has no task yet.

    Call this on a master for each mapping that it gets, or starts with (`is_inherited`).
    """
    broker = round_.broker
    # An earlier master may have finished a move, and ended before all groups had the new epoch.
    untold = is_inherited and bool(_moved_here(broker, topic))
    if topic not in broker.routes.moving and (untold or _undecided(broker, topic)):
        broker.routes.moving.add(topic)
        round_.nursery.start_soon(_finish, round_, topic, untold)


def _moved_here(broker: BrokerProcess, topic: str) -> dict[int, Part]:
    """The last part of each queue that this group leads, if it follows another."""
    if (mapping := broker.topics.mappings.get(topic)) is None:
        return {}
    return {number: mapping.hosted_queues[number][-1] for number in mapping.led() if len(mapping.hosted_queues[number]) > 1}


def _undecided(broker: BrokerProcess, topic: str) -> set[tuple[int, int]]:
    """The moved queues whose last part has no logical offsets, each with that part's gen."""
    return {(number, last.gen) for number, last in _moved_here(broker, topic).items() if last.logic_offset < 0}


async def _finish(round_: Round, topic: str, untold: bool) -> None:
    """Try at intervals to finish the moves of the topic's queues, and then give the mapping's epoch to the other groups.

    `untold` says that other groups may lack that epoch even if no move is left to finish.
    """
    broker = round_.broker
    try:
        while (waiting := _undecided(broker, topic)) or untold:
            await trio.sleep(PAUSE_S)
            failed = set[str]()
            for number, _ in sorted(waiting & _undecided(broker, topic)):
                await trio.lowlevel.checkpoint()
                with suppress(KeyError):  # the topic was deleted
                    untold |= await _try_to_finish(round_, broker.topics.mappings[topic], number, failed)
            if untold and not _undecided(broker, topic):
                untold = not await _spread_epoch(round_, topic)
    finally:
        broker.routes.moving.discard(topic)


async def _try_to_finish(round_: Round, mapping: QueueMapping, number: int, failed: set[str]) -> bool:
    """Close the former part of one moved queue, and give its last part logical offsets. Returns whether it has done so.

    `failed` has the former leaders that this pass need not ask again.
    """
    broker = round_.broker
    topic = mapping.topic
    parts = mapping.hosted_queues[number]
    if parts[-1].logic_offset >= 0 or parts[-2].bname in failed:
        return False
    try:
        await mapping_confirmed(round_)
        offset = next_logic_offset(parts[-2], await _close_part(round_, mapping, number, parts))
    except (TrmqError, OSError) as error:
        failed.add(parts[-2].bname)
        logger.warning(
            "consumers of queue %d of the static topic %s must wait, because the queue's move from broker group %s cannot be finished "
            "yet (this broker keeps trying): %s",
            number,
            topic,
            parts[-2].bname,
            error,
        )
        return False
    # The queue's parts have changed while this task waited, so the computed offset may be out of date.
    if (now := broker.topics.mappings[topic]).hosted_queues[number] != parts:
        return False
    hosted = now.hosted_queues | {number: [*parts[:-1], replace(parts[-1], logic_offset=offset)]}
    broker.topics.update(broker.topics.table[topic], replace(now, hosted_queues=hosted))
    logger.warning("the remapping of queue %d of the static topic %s was interrupted, and this broker has finished it", number, topic)
    return True


async def _spread_epoch(round_: Round, topic: str) -> bool:
    """Give this mapping's epoch to the groups in the route that have a lower one. Returns whether none is left to tell.

    `mqadmin` refuses a topic whose groups differ in their epochs.
    """
    broker = round_.broker
    route = await broker.routes.queues(round_.remoting, broker.config.namesrv_addresses, topic)
    if (own := broker.topics.mappings.get(topic)) is None or route is None:
        return own is None
    name = ""
    others = dict[str, TopicConfigAndQueueMapping]()
    try:
        for name in sorted(route.masters.keys() - {own.bname}):
            others[name] = await config_at(round_, route.masters[name], topic)
        mappings = [own, *(there.mapping_detail for there in others.values() if there.mapping_detail is not None)]
        each_queue_has_one_leader = sorted(number for one in mappings for number in one.led()) == list(range(own.total_queues))
        if not each_queue_has_one_leader:  # a promoted slave has missed a move, and only its lower epoch lets it notice (`moved_queues`)
            return False
        for name, there in others.items():
            if (theirs := there.mapping_detail) is not None and theirs.epoch < own.epoch:
                await _tell(round_, route.masters[name], there, replace(theirs, epoch=own.epoch, hosted_queues={}), force=False)
    except (TrmqError, OSError) as error:
        logger.warning(
            "mqadmin cannot change the static topic %s until broker group %s has the new epoch (version) of the topic's mapping, and "
            "a request to that broker group failed (this broker keeps trying): %s",
            topic,
            name,
            error,
        )
        return False
    return True


async def _close_part(round_: Round, mapping: QueueMapping, number: int, parts: list[Part]) -> int:
    """Make the former leader give up the queue. Returns the physical end of its part."""
    broker = round_.broker
    topic = mapping.topic
    former = parts[-2]
    address = await broker.routes.master(round_.remoting, broker.config.namesrv_addresses, topic, former.bname)
    there = await config_at(round_, address, topic)
    theirs = there.mapping_detail
    known = [] if theirs is None or theirs.bname != former.bname else theirs.hosted_queues.get(number, [])
    if theirs is None or not known or (known[-1].gen, known[-1].bname) not in [(part.gen, part.bname) for part in parts]:
        raise RemoteProtocolError("that broker group has another mapping of the queue than this broker has")
    told = replace(theirs, epoch=max(theirs.epoch, mapping.epoch), hosted_queues={number: parts})
    await _tell(round_, address, there, told, force=True)  # another queue's leader may have brought this epoch
    body = await ask(round_, address, RequestCode.GET_TOPIC_STATS_INFO, {"topic": topic})
    stats = await finished(decode_in_steps(body, TopicStatsTable))
    if (ends := stats.offset_table.get(MessageQueue(topic, former.bname, former.queue_id))) is None:
        raise RemoteProtocolError("that broker group did not report the last offset that it has for the queue")
    return ends.max_offset


async def config_at(round_: Round, address: str | None, topic: str, *, timeout: float = ASK_S) -> TopicConfigAndQueueMapping:
    """Ask the broker at an address for the topic's configuration and mapping. Raises like `ask`."""
    body = await ask(round_, address, RequestCode.GET_TOPIC_CONFIG, {"topic": topic, "lo": "true"}, timeout=timeout)
    return await finished(decode_in_steps(body, TopicConfigAndQueueMapping))


async def _tell(round_: Round, address: str | None, there: TopicConfigAndQueueMapping, told: QueueMapping, *, force: bool) -> None:
    """Send the mapping `told` to another group, with that group's own settings (`there`). It keeps the queues that `told` leaves out."""
    header = CreateTopic(
        told.topic,
        AUTO_CREATE_TOPIC,
        there.read_queue_nums,
        there.write_queue_nums,
        there.perm,
        there.topic_filter_type,
        there.order,
        there.topic_sys_flag,
        force=force,
    )
    await ask(round_, address, RequestCode.UPDATE_AND_CREATE_STATIC_TOPIC, fields_of(header), encode_body(told, quoted_keys=True))


async def ask(round_: Round, address: str | None, code: int, fields: dict[str, str], body: bytes = b"", timeout: float = ASK_S) -> bytes:
    """Send a request, and return the body of the answer. Raises `TrmqError` unless its code is SUCCESS."""
    if address is None:
        raise RemoteProtocolError("that broker group has no master now")
    answer = await round_.remoting.request(address, code, fields, body, timeout=timeout)
    if answer.code != ResponseCode.SUCCESS:
        raise RemoteRefused(answer.code, answer.remark or "")
    return bytes(answer.body)
