"""Finds the topics that are consumed in order, and pauses their sends while their queues change.

A producer maps a sharding key to one of the queues in its route. With other queues the key moves, and its new messages can overtake the
old ones. During a pause the brokers refuse the topic's sends, **but the routes already show the new queues**. So each producer has the new
route when the pause ends, and it does not matter that the broker groups end it one after another.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum

import msgspec
import trio

from trmq.client.admin.tables import Connections
from trmq.client.core.parallel import ask_together
from trmq.client.internals import Internals
from trmq.errors import ConfigError, RemoteRefused
from trmq.message import PAUSED, WRITE
from trmq.route.kv import ORDER_TOPICS
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import KVTable, TopicConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.limits import GroupLimit

from .broker_group import BrokerGroup, Spans
from .members import running_info
from .readers import lags_of, readers_of
from .session import LOOK_S, Groups, MoveContext, listed


class Ordered(StrEnum):
    """The operator's choice for ordered topics whose queues change.

    `pause` keeps the order by refusing their sends for a while, and `ignore` goes on without a pause. `later` leaves them closed in a
    new group; the drain of their present groups opens them.
    """

    pause = "pause"
    ignore = "ignore"
    later = "later"


async def ordered_topics(groups: Groups, topics: Collection[str]) -> set[str]:
    """Those of `topics` that are marked as ordered, or that a consumer group consumes in order.

    A stopped consumer group is recognised as orderly only by its settings at the broker.
    """
    found: set[str] = set()
    for broker in groups.values():
        own = broker.topics.keys() & topics
        found |= {topic for topic in own if keeps_keys_together(broker.topics[topic])}
        readers = await readers_of([broker])
        orderly = await _orderly_groups(broker, {group for topic in own - found for group in readers.get(topic, ())})
        found |= {topic for topic in own if orderly & readers.get(topic, set())}
    return found


def keeps_keys_together(config: TopicConfig) -> bool:
    """Whether the topic's settings say that the messages of one key must stay in one queue.

    That holds for ordered topics, and also for a key of a compaction topic and for a lite topic.
    """
    attributes = config.attributes
    return config.order or attributes.get("message.type") in ("FIFO", "LITE") or attributes.get("cleanup.policy") == "COMPACTION"


async def _orderly_groups(broker: BrokerGroup, names: Collection[str]) -> set[str]:
    """Those of the consumer groups `names` that consume in order, by their settings or by the word of one running member."""
    settings = (await broker.tables.groups()).subscription_group_table
    found = {name for name in names if name in settings and settings[name].consume_message_orderly}

    async def ask_a_member(group: str) -> None:
        for client_id in (await broker.tables.connections(group)).client_ids[:1]:
            told = await running_info(broker, group, client_id)
            if (told.get("properties") or {}).get("PROP_CONSUMEORDERLY") == "true":
                found.add(group)

    await ask_together(set(names) - found, ask_a_member)
    return found


async def check_pause(groups: Groups, topics: Collection[str], takers: Iterable[BrokerGroup]) -> None:
    """Raises `ConfigError` if a pause would not keep the order, or would not end.

    `takers` are the broker groups that get the sends of these topics afterwards.
    """
    if others := {broker.name for broker in takers if not broker.separates_routes}:
        raise ConfigError(
            "nothing was changed: --ordered pause keeps the message order by pausing sends, which only trmq's present release can do, "
            f"but {listed(others)} runs Apache RocketMQ or an earlier trmq, and would receive some sends of {listed(topics)}; first run "
            "`trmq cluster add NEW --ordered later` for each new broker group (the ordered topics stay on the old groups for now), then "
            "drain all old broker groups in one command with --ordered pause"
        )
    for broker in groups.values():
        for topic, readers in sorted((await readers_of([broker])).items()):
            for group in sorted(readers) if topic in topics and broker.takes(topic) and broker.is_open else ():
                if state := await _why_it_reads_nothing(broker, group, topic):
                    raise ConfigError(
                        f"nothing was changed: sends to {topic} would be paused until the {state} group {group} has consumed the topic's "
                        "backlog; let that consumer group run, or delete it"
                    )


async def check_send_backs(broker: BrokerGroup) -> None:
    """Raises `ConfigError` if a pause at Apache's broker could lose messages.

    That broker pauses only by becoming read-only. Then it refuses the failed messages that consumers send back, and Go's client drops
    such a message.
    """
    consumers = await broker.consumers()
    readers = set[str]().union(*(await readers_of([broker])).values())
    if of_go := _go_groups(consumers):
        cause = f"the Go consumers of {listed(of_go)} would drop these messages"
        remedy = "give --ordered ignore"
    elif stopped := [group for group, online in consumers.items() if group in readers and not online.client_ids]:
        cause = f"the stopped groups {listed(stopped)} may have Go consumers, which would drop these messages"
        remedy = "start or delete these groups first"
    else:
        return
    raise ConfigError(
        f"nothing was changed: this command would pause sends; during the pause, Apache's {broker.name} refuses the failed messages that "
        f"consumers send back for a retry, and {cause}; {remedy}"
    )


def _go_groups(consumers: Mapping[str, Connections]) -> list[str]:
    """The clustering consumer groups that have a member in Go."""
    return [group for group, online in consumers.items() if "GO" in online.languages and not online.broadcasts]


class GoWatch:
    """Makes Apache's brokers writable again when a Go consumer starts during a pause: see `check_send_backs`.

    The groups that take the sends afterwards stay paused until the older messages are finished, or new messages would overtake those."""

    def __init__(self, session: MoveContext, names: Collection[str]) -> None:
        self._session = session
        self._names = names
        self.seen: set[str] = set()
        """The consumer groups in which a Go consumer was found during the pause."""

    async def look(self) -> None:
        if self._names:
            await self._session.patiently(self._reopen)

    async def _reopen(self) -> None:
        groups = await self._session.groups(self._names)
        read_only = [groups[name] for name in self._names if not groups[name].is_writable]
        for broker in read_only:
            self.seen.update(_go_groups(await broker.consumers()))
        if self.seen:
            await ask_together(read_only, BrokerGroup.accept_sends)


async def check_order_flags(internals: Internals, topics: Collection[str]) -> None:
    """Raises `ConfigError` for topics in the name servers' list of ordered ones. A broker gives these order=true at each registration."""
    try:
        answer = await internals.name_servers.ask(RequestCode.GET_KVLIST_BY_NAMESPACE, {"namespace": ORDER_TOPICS})
    except RemoteRefused as error:
        if error.code != ResponseCode.QUERY_NOT_FOUND:
            raise
        return
    if fixed := decode_body(answer.body, KVTable).table.keys() & topics:
        raise ConfigError(
            f"nothing was changed: the name servers have an orderTopicConf for {listed(fixed)}, so Apache's brokers would refuse their "
            "sends during the drain; remove each with `mqadmin updateOrderConf -m delete -t TOPIC`"
        )


async def _why_it_reads_nothing(broker: BrokerGroup, group: str, topic: str) -> str:
    """Why a consumer group does not consume the topic: "stopped", "disabled" or "paused". It is "" if the group consumes."""
    table = await broker.tables.groups()
    settings = table.subscription_group_table.get(group)
    if not (await broker.tables.connections(group)).client_ids:
        return "stopped"
    if settings is None or not settings.consume_enable or table.forbidden_table.get(group, {}).get(topic):
        return "disabled"
    return "paused" if GroupLimit.of(settings.attributes).at(broker.internals.wall_ms()).paused_until_ms else ""


async def pause(broker: BrokerGroup, topic: str) -> None:
    """Make trmq's broker refuse the topic's sends, while its queues are in the producers' routes."""
    if not broker.pauses(topic):
        await broker.write_topic(broker.closed(broker.topics[topic], PAUSED))


async def refuse_old_routes(broker: BrokerGroup, topics: Collection[str], *, refuses: bool) -> None:
    """Choose whether Apache's broker refuses the sends to these topics once it is read-only. It does so for a topic with order=true."""
    for topic in sorted(broker.topics.keys() & topics):
        if broker.topics[topic].order != refuses:
            await broker.write_topic(msgspec.structs.replace(broker.topics[topic], order=refuses))


def paused_topics(groups: Groups) -> set[str]:
    return {topic for broker in groups.values() for topic in broker.topics if broker.pauses(topic)}


async def end_pause(
    session: MoveContext, names: Collection[str], *, at_once: bool, of_apache: Collection[str] = (), force: bool = False
) -> None:
    """End the pause when the producers have the new routes, and the consumers have finished what was sent by the old ones.

    It also ends the pause of an interrupted command. `names` are the broker groups that have paused topics, and `at_once` skips both waits.
    `of_apache` are Apache's broker groups that are read-only for the pause. Raises `ConfigError` after the pause if a Go consumer has
    started at one of those.
    """
    if not (topics := paused_topics(await session.patiently(lambda: session.groups(names)))):
        return
    watch = GoWatch(session, of_apache)
    if not at_once:
        session.report.say(f"sends to {listed(topics)} are paused; if you interrupt this command, they stay paused until you repeat it")
        await session.wait(session.routes_s, "waiting for producers to fetch the new routes", watch.look)
        await _wait_for_readers(session, names, topics, watch, force=force)

    async def resume() -> None:
        for broker in (await session.groups(names)).values():
            for topic in paused_topics({broker.name: broker}):
                await broker.permit(topic, WRITE)

    await session.patiently(resume)
    session.report.say(f"sends to {listed(topics)} are resumed")
    if watch.seen:
        raise ConfigError(
            f"the drain has stopped: Go consumers of {listed(watch.seen)} started during the pause of sends, when the read-only "
            f"{listed(of_apache)} refused retries, so they have dropped any message from there that they failed to process in their first "
            "seconds; if their logs show such failures, reset their offsets to before these messages, then repeat this command"
        )


async def _wait_for_readers(session: MoveContext, names: Collection[str], topics: Collection[str], watch: GoWatch, *, force: bool) -> None:
    """Wait until the consumer groups have finished the messages that `topics` hold now.

    Later messages do not count: timers go on delivering into these topics, and have no order. With `force`, a lag that may be stale does
    not count either.
    """
    ends: dict[str, Spans] = {}

    async def behind() -> set[str]:
        found: set[str] = set()
        groups = await session.groups(names)
        for broker in (groups[name] for name in names):
            if broker.name not in ends:
                ends[broker.name] = await broker.spans(topics)
            spans = ends[broker.name]
            lags = [lag for lag in await lags_of(broker, spans) if not (force and lag.may_be_stale)]
            found |= {lag.group for lag in lags if lag.offset < spans.get((lag.topic, lag.queue_id), range(0)).stop}
        return found

    await watch.look()
    while late := await session.patiently(behind):
        session.report.status(f"sends are paused until {listed(late)} finished the older messages; --ordered ignore would end the pause")
        await trio.sleep(LOOK_S)
        await watch.look()
