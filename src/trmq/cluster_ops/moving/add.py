"""Gives a new broker group the users, definitions and offsets of the others, and then its share of the sends.

Its topics are read-only at first. So consumers find the new queues before producers do. That matters most to a broadcasting consumer: it
keeps its own offsets, and begins at the end of a queue.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from trmq.client.admin.tables import definition
from trmq.client.core.parallel import ask_together
from trmq.errors import ConfigError, RemoteRefused
from trmq.message import DLQ_PREFIX, PREPARED, RETRY_PREFIX, WRITE
from trmq.wire import fastjson
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.limits import SEND_RATE
from trmq.wire.names import is_system_group, retry_topic
from trmq.wire.retention import RESERVE_TIME, UNTIL_READ

from .broker_group import BrokerGroup
from .drain import finish_moves
from .order import Ordered
from .routes import RouteChange, change_routes, check_order
from .session import Groups, MoveContext, listed
from .settings import check_access, copy_settings, copy_users, differences

REBALANCE_SHARE = 0.6
"""A Java consumer takes the queues of a new route at its next rebalance, within 20 s. This is that time as a share of `routes_s`."""
RULES = (SEND_RATE, RESERVE_TIME, UNTIL_READ)
"""The attributes that an operator adds to a topic later."""


async def add_group(session: MoveContext, name: str, *, like: str | None = None, ordered: Ordered | None = None) -> None:
    """Bring the running broker group `name` into use: copy users, settings and definitions to it, and then route sends to it.

    The group gets the topics that all other groups of its cluster have, or those of the group `like`. `ordered` says what to do with topics
    that are consumed in order.

    Raises `ConfigError` before any change. After another error, repeat the call.
    """
    await session.check_names([name, *filter(None, [like])])
    groups = await session.patiently(session.groups)
    names = list(groups)
    models = [model.name for model in _models(groups, name, like)]
    made_meanwhile: set[str] = set()

    async def plan(groups: Groups) -> RouteChange:
        """Return the route change that opens the new group, with the topics whose sends it has yet to take."""
        new = groups[name]
        wanted = _topics_of([groups[model] for model in models])
        writable = [topic for topic, config in wanted.items() if config.perm & WRITE]
        homes = {topic for topic in writable if topic not in new.topics} | _made_meanwhile(new, groups)
        homes |= await new.prepared({*writable, *made_meanwhile})
        return RouteChange({name: homes}, opened=[name])

    async def give_users(new: BrokerGroup, others: Sequence[BrokerGroup]) -> None:
        while copies := await check_access(new, others):  # the next check finds a user that was changed during its copy
            await copy_users(new, copies)
            session.report.say(f"{name} gets the users {listed(copies)}")

    async def prepare() -> bool:
        """Copy users, settings and definitions to the new group. This can be repeated.

        Returns whether to wait for consumers: the queues of some topic will change, and a consumer runs at one of the models.
        """
        groups = await session.groups(names)
        new = groups[name]
        others = [groups[model] for model in models]
        changing = (await plan(groups)).topics(groups)
        made_meanwhile.update(hidden := _made_meanwhile(new, groups))
        await new.write_topics([new.closed(new.topics[topic], PREPARED) for topic in sorted(hidden)])
        if not new.awaits_users:
            await give_users(new, others)
        for key, value in (await copy_settings(new, others)).items():
            session.report.say(f"{name} gets the setting {key}={value}")
        await _copy_definitions(new, others)
        if new.awaits_users:  # the users let the group into the routes, so they come last
            await give_users(new, others)
        return bool(changing) and await _has_running_consumers(others)

    await check_access(groups[name], [groups[model] for model in models])
    in_order = await check_order(session, names, plan, ordered)
    has_consumers = await session.patiently(prepare)
    groups = await session.patiently(lambda: session.groups(names))
    _tell_differences(session, groups[name], [groups[model] for model in models])
    if has_consumers:
        await session.wait(session.routes_s * (1 + REBALANCE_SHARE), "waiting for consumers to find the new queues")
        await session.patiently(prepare)  # a failover may have lost a definition meanwhile
    await change_routes(session, names, plan, in_order, ordered)
    await finish_moves(session, [name])
    new = (await session.patiently(lambda: session.groups([name])))[name]
    if ordered is Ordered.later and in_order:
        session.report.say(f"{name} receives no sends for {listed(in_order)} until the present broker groups of these topics are drained")
    session.report.say(f"{name} receives sends for {listed([topic for topic in new.users_topics if new.takes(topic)]) or 'no topic yet'}")


def _models(groups: Groups, name: str, like: str | None) -> list[BrokerGroup]:
    """Return the *models*: the broker groups from which the new group `name` copies. Raises `ConfigError` if there is none.

    That is the group `like`, if given. Otherwise they are the other groups of the cluster, and of those preferably the ones in use.
    """
    if like == name:
        raise ConfigError(f"--like must name another group than {name}: give the existing broker group whose topics {name} should get")
    if like is not None:
        return [groups[like]]
    cluster = groups[name].cluster
    others = [one for one in groups.values() if one.name != name and one.cluster == cluster]
    if not others:
        raise ConfigError(
            f"{name} is the only group of the cluster {cluster}, so there is no broker group to copy topics from: check its "
            "brokerClusterName, or name another broker group with --like"
        )
    in_use = [one for one in others if one.users_topics and not one.awaits_users]  # another new group is no model
    return [one for one in in_use if one.is_open] or in_use or others


def _made_meanwhile(new: BrokerGroup, groups: Groups) -> set[str]:
    """The topics that were created in all groups while `new` awaited its users. Their traffic runs at the others."""
    in_routes = [one for one in groups.values() if not one.awaits_users]
    return {topic for topic in new.routed_topics if new.awaits_users and any(one.takes(topic) for one in in_routes)}


def _topics_of(models: Sequence[BrokerGroup]) -> dict[str, TopicConfig]:
    """Return the definitions of the ordinary topics that all `models` have. Each is from the first model that takes the topic's sends."""
    found = {}
    for topic in sorted(models[0].users_topics):
        if all(topic in model.topics and topic not in model.static_topics for model in models):
            home = next((model for model in models if model.takes(topic)), models[0])
            config = definition(home.topics[topic])
            found[topic] = msgspec.structs.replace(config, perm=config.perm | WRITE) if home.takes(topic) else config
    return found


async def _copy_definitions(new: BrokerGroup, models: Sequence[BrokerGroup]) -> None:
    """Copy the models' topics, consumer groups, read bans and request modes to the new group. Ordinary topics begin as read-only.

    A topic that the new group has already gets only the `RULES` that it lacks. A consumer group is replaced, because a heartbeat may have
    created it.
    """
    wanted: dict[str, SubscriptionGroupConfig] = {}
    forbidden: set[tuple[str, str]] = set()
    for model in reversed(models):
        table = await model.tables.groups()
        wanted |= {name: config for name, config in table.subscription_group_table.items() if not is_system_group(name)}
        forbidden |= {(group, topic) for group, marks in table.forbidden_table.items() for topic, mark in marks.items() if mark}
    present = (await new.tables.groups()).subscription_group_table

    async def copy_group(name: str) -> None:
        """A paused consumer group stays paused in the new broker group."""
        config = wanted[name] if new.separates_routes else definition(wanted[name])
        if config != present.get(name):
            with new.naming(f"the consumer group {name}"):
                await new.tables.write_group(config, present.get(name))

    topics = {topic: new.closed(config, PREPARED) if config.perm & WRITE else config for topic, config in _topics_of(models).items()}
    # Some consumers send a failed message to their retry topic themselves, so it needs a queue outside a drained group.
    topics |= {topic: definition(model.topics[topic]) for model in models for topic in map(retry_topic, wanted) if topic in model.topics}
    for model in models:  # a broker would create these without their rules
        ruled = {topic: config for topic, config in model.topics.items() if _rules(config)}
        topics |= {topic: definition(config) for topic, config in ruled.items() if topic.startswith((RETRY_PREFIX, DLQ_PREFIX))}
    for topic in sorted(topics.keys() & new.topics.keys()) if new.separates_routes else ():
        own = new.topics[topic]
        if (attributes := _rules(topics[topic]) | own.attributes) != own.attributes:
            await new.write_topic(msgspec.structs.replace(own, attributes=attributes))
    await new.write_topics([config for topic, config in topics.items() if topic not in new.topics])
    await ask_together(wanted, copy_group)
    for group, topic in sorted(forbidden):
        if group in wanted and topic in new.topics:
            await new.ask(RequestCode.UPDATE_AND_GET_GROUP_FORBIDDEN, {"group": group, "topic": topic, "readable": "false"})
    for model in models:
        await _copy_request_modes(new, model)


def _rules(config: TopicConfig) -> dict[str, str]:
    return {name: value for name, value in config.attributes.items() if name in RULES}


async def _copy_request_modes(new: BrokerGroup, model: BrokerGroup) -> None:
    """Copy whether each consumer group pops or pulls a topic, where brokers assign the queues. Apache 4 has no such table."""
    try:
        table = fastjson.loads((await model.ask(RequestCode.GET_ALL_MESSAGE_REQUEST_MODE)).body).get("messageRequestModeMap") or {}
    except RemoteRefused as error:
        if error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            raise
        return
    for mode in (mode for topic, modes in table.items() if topic in new.topics for mode in modes.values()):
        await new.ask(RequestCode.SET_MESSAGE_REQUEST_MODE, {}, fastjson.dumps(mode, quoted_keys=True))


async def _has_running_consumers(models: Sequence[BrokerGroup]) -> bool:
    """Whether any consumer is connected to a model. A broadcasting group has no offsets, so this asks about every group."""
    consumers = [online for model in models for online in (await model.consumers()).values()]
    return any(online.client_ids for online in consumers)


def _tell_differences(session: MoveContext, new: BrokerGroup, models: Sequence[BrokerGroup]) -> None:
    """Tell the operator of the settings, accounts and topics in which the new group still differs from its models."""
    for warning in differences(new, models):
        session.report.say(warning)
    for model in models:
        if model.config.get("aclEnable") == "true":
            session.report.say(
                f"warning: {model.name} has the accounts of plain_acl.yml; {new.name} needs them as users: `trmq user convert`"
            )
    everywhere = _topics_of(list(models))
    static = {topic for model in models for topic in model.static_topics}
    if partly := {topic for model in models for topic in model.users_topics} - everywhere.keys() - new.topics.keys() - static:
        session.report.say(
            f"{new.name} does not get {listed(partly)}, which only some broker groups have: --like GROUP adds the topics of that group"
        )
    if static:
        session.report.say(f"{new.name} does not get the static topics {listed(static)}: use `mqadmin remappingStaticTopic`")
