"""The master of a manual group gives up or takes the static queues that have moved without its knowledge.

A slave that was away during a remapping may be promoted, if its master has not waited for it (`remapping`). Consumers have left its part of
the queue, and would miss what it stores there. So it takes no sends for a static topic before it has asked each group that has a higher
epoch in the route. It asks again at intervals, because the queue's leader may be down. Under elections, every master has the last mapping.
"""

from __future__ import annotations

import logging
from contextlib import suppress

import trio
from msgspec.structs import replace

from trmq.broker.base.turns import finished
from trmq.broker.services.cluster.cluster_lookup import ASK_S
from trmq.broker.state.round import Round
from trmq.broker.tables.mappings import with_returned, without_moved
from trmq.errors import TrmqError
from trmq.route.selection import mapping_infos
from trmq.runtime.signals import paced
from trmq.wire.bodies import decode_in_steps
from trmq.wire.bodies.mapping import QueueMapping
from trmq.wire.bodies.route import KVTable, TopicRouteData
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.roster import ROSTER, RosterEntry

from .remapping import ask, config_at, watch_remapping

logger = logging.getLogger("trmq.broker")

RETRY_S = 1.0
PERIOD_S = 30.0
SENDS_WAIT_S = 1.5
"""Enough for two tries of the first check."""


async def watch_mappings(round_: Round) -> None:
    """Compare the mappings with those of the other groups: often while a topic is unchecked, later at `PERIOD_S`. Never returns."""
    unchecked = round_.broker.routes.unchecked
    while True:
        async with trio.open_nursery() as nursery:
            for topic in sorted(unchecked or round_.broker.topics.mappings):
                nursery.start_soon(_check, round_, topic)
        await trio.sleep(RETRY_S if unchecked else PERIOD_S)


async def _check(round_: Round, topic: str) -> None:
    """Compare one topic's mapping with the groups that have a higher epoch. Sends may begin when all of them have answered.

    All name servers are asked, because one that has just started may not know the leader.
    """
    broker = round_.broker
    led = {broker.config.broker_name}
    found = [await _newer_groups(round_, name_server, topic, led) for name_server in broker.config.namesrv_addresses]
    newer = sorted({address for addresses in found for address in addresses or ()})
    others = list[QueueMapping]()
    answered = [await _follow(round_, address, topic, others) for address in newer]
    if all(answered) and any(addresses is not None for addresses in found):
        broker.routes.unchecked.discard(topic)
        if others and await _are_all_groups(round_, topic, led):  # a queue may have moved on, to a group that is down
            _take_returned(round_, topic, others)


async def _are_all_groups(round_: Round, topic: str, names: set[str]) -> bool:
    """Whether `names` has each group that may have the topic, according to the name servers' roster. False without a roster."""
    broker = round_.broker
    listed = set[str]()
    for name_server in broker.config.namesrv_addresses:
        with suppress(TrmqError, OSError):
            body = await ask(round_, name_server, RequestCode.GET_KVLIST_BY_NAMESPACE, {"namespace": ROSTER}, timeout=ASK_S)
            async for name, text in paced((await finished(decode_in_steps(body, KVTable))).table.items()):
                entry = RosterEntry.decode(text)
                if entry.queues_of(topic) is not None if entry.knows_topics else entry.cluster == broker.config.broker_cluster_name:
                    listed.add(name)
    return bool(listed) and listed <= names


def _take_returned(round_: Round, topic: str, others: list[QueueMapping]) -> None:
    """Lead the queues that have moved to this group without this broker's knowledge. They would have no leader otherwise."""
    broker = round_.broker
    if (own := broker.topics.mappings.get(topic)) is None or (whole := with_returned(own, others)) == own:
        return
    logger.warning(
        "this broker now serves the queues %s of the static topic %s, according to the mappings of other broker groups",
        sorted(whole.led()),
        topic,
    )
    config = broker.topics.table[topic]
    epoch = max(one.epoch for one in (own, *others))
    count = max(config.read_queue_nums, *(part.queue_id + 1 for _, part in whole.own()))
    broker.topics.update(replace(config, read_queue_nums=count, write_queue_nums=count), replace(whole, epoch=epoch))
    watch_remapping(round_, topic)


async def _newer_groups(round_: Round, name_server: str, topic: str, led: set[str]) -> list[str] | None:
    """An address of each other group with a higher epoch. None if the name server does not answer.

    The groups of the route that have a master are added to `led`."""
    with suppress(TrmqError, OSError):
        answer = await round_.remoting.request(name_server, RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": topic}, timeout=ASK_S)
        if answer.code == ResponseCode.TOPIC_NOT_EXIST or (own := round_.broker.topics.mappings.get(topic)) is None:
            return []
        if answer.code == ResponseCode.SUCCESS:
            route = await finished(decode_in_steps(answer.body, TopicRouteData))
            led.update(group.broker_name for group in route.broker_datas if 0 in group.broker_addrs)
            infos = mapping_infos(topic, route) if route.topic_queue_mapping_by_broker else {}
            names = {name for name, info in infos.items() if info.epoch > own.epoch and name != own.bname}
            return [min(group.broker_addrs.items())[1] for group in route.broker_datas if group.broker_name in names and group.broker_addrs]
    return None


async def _follow(round_: Round, address: str, topic: str, others: list[QueueMapping]) -> bool:
    """Give up the queues that have moved by that broker's mapping, and add it to `others`. Returns whether it has answered."""
    broker = round_.broker
    try:
        other = (await config_at(round_, address, topic, timeout=ASK_S)).mapping_detail
    except (TrmqError, OSError):
        return False
    own = broker.topics.mappings.get(topic)
    if own is None or other is None or other.epoch <= own.epoch:
        return True
    others.append(other)
    if (left := without_moved(own, other)) != own:
        moved = sorted(own.led().keys() - left.led().keys())
        logger.warning("this broker no longer serves the queues %s of the static topic %s: %s has a newer mapping", moved, topic, address)
        broker.topics.update(broker.topics.table[topic], left)
        for _, part in own.own():
            broker.holds.arrived(topic, part.queue_id, 0)
    return True
