"""The admin handlers that create, change, delete and list consumer groups (Apache's subscription groups), and forbid them to read a topic.

Source: ref:protocol#11.6; `AdminBrokerProcessor#updateAndCreateSubscriptionGroup` and related methods.
"""

from __future__ import annotations

import msgspec

from trmq.broker.services.access.policy import on_group
from trmq.broker.serving.upkeep.topic_removal import delete_topics
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.broker.tables import attributes, offsets
from trmq.broker.tables.deletion import GROUP
from trmq.broker.tables.deletion import PATH as DELETIONS_PATH
from trmq.broker.tables.groups import PATH as GROUPS_PATH
from trmq.errors import RemoteProtocolError
from trmq.remoting import Answer, Connection, HandlerSteps, Job
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import decode_in_steps, encode_body, encode_in_steps, in_order
from trmq.wire.bodies.group import DeleteGroupList, GroupForbidden, SubscriptionGroupConfig, SubscriptionGroupList, SubscriptionGroupWrapper
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.exponents import count_fractions
from trmq.wire.fastjson import read_standard
from trmq.wire.hand_over import OWN_LANGUAGE
from trmq.wire.headers.admin import (
    ONLY_GROUP,
    DeleteSubscriptionGroup,
    GetAllSubscriptionGroup,
    GetAllSubscriptionGroupResponse,
    GetSubscriptionGroupConfig,
    UpdateGroupForbidden,
)
from trmq.wire.limits import CONSUME_RATE, PAUSED_UNTIL
from trmq.wire.lite import BIND_TOPIC
from trmq.wire.names import check_group
from trmq.wire.pop import FIFO_UNORDERED, LIMITS_ATTEMPTS, ORDER_IS_CHOSEN, ORDERS_FIFO
from trmq.wire.retry_policy import check_policy

from .topic import QUEUES_MAX, names_to_delete, page

REPEATED_BYTES_MAX = 16 * 1024
"""The size limit for the fields of a group that the broker only stores and returns. One step writes a few hundred groups."""
FRACTIONS_MAX = 20_000
"""The most floating-point numbers in one request. Each takes up to a microsecond to decode."""
CONTAINERS_MAX = 100_000
"""The most lists and objects in one request, because one step decodes them all. A group has three."""


def update_group(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Create or change one group. If the request names a rate limit or a pause, the answer waits for the disk and the slaves."""
    broker = round_.broker
    _check_containers(command.body)
    asked = yield from decode_in_steps(command.body, SubscriptionGroupConfig)
    if ORDER_IS_CHOSEN in command.ext:
        choice = {f"-{FIFO_UNORDERED}": ""} if asked.consume_message_orderly else {f"+{FIFO_UNORDERED}": "true"}
        asked = msgspec.structs.replace(asked, attributes=asked.attributes | choice)
    broker.groups.update(_checked(broker, conn, command, asked))

    async def when_safe() -> bytes:
        """Answer when the change is durable. An operator who has paused a group relies on it, also if the master fails a moment later."""
        copies = await round_.changes.confirmed(GROUPS_PATH, broker.config.slave_timeout / 1000)
        return encode_response(command, ResponseCode.SUCCESS, remark=copies.warning)

    sets_limit = any(name.lstrip("+-") in (CONSUME_RATE, PAUSED_UNTIL) for name in asked.attributes)
    return Job(when_safe) if sets_limit else encode_response(command, ResponseCode.SUCCESS)


def update_groups(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Create or change several groups. All are checked before the first is changed."""
    broker = round_.broker
    _check_containers(command.body)
    asked = yield from decode_in_steps(command.body, SubscriptionGroupList)
    wanted = []
    pace = Pace()
    for config in asked.group_config_list:
        wanted.append(_checked(broker, conn, command, config))
        if pace.due():
            yield
    for config in wanted:
        broker.groups.update(config)
        if pace.due():
            yield
    return encode_response(command, ResponseCode.SUCCESS)


def _check_containers(body: bytes) -> None:
    """Refuse a body that would take too long to decode in one step."""
    if body.count(b"[") + body.count(b"{") > CONTAINERS_MAX:
        raise RemoteProtocolError(f"the body may have at most {CONTAINERS_MAX} lists and objects", ResponseCode.INVALID_PARAMETER)
    if count_fractions(body) > FRACTIONS_MAX:
        raise RemoteProtocolError(
            f"the body may have at most {FRACTIONS_MAX} numbers with a fraction or exponent", ResponseCode.INVALID_PARAMETER
        )


def _repeated_values(config: SubscriptionGroupConfig) -> int:
    """Count the values that the broker only stores and returns. The count stops early if they cannot fit `REPEATED_BYTES_MAX`."""
    found: list[object] = [config.group_retry_policy, config.subscription_data_set, config.attributes]
    # The list grows while the loop runs, so nested values are visited too.
    for value in found:
        if isinstance(value, dict | list):
            found += value.values() if isinstance(value, dict) else value
            if 2 * len(found) > REPEATED_BYTES_MAX:
                break
    return len(found)


def _checked(broker: BrokerProcess, conn: Connection, command: Command, config: SubscriptionGroupConfig) -> SubscriptionGroupConfig:
    """Check a requested group and the caller's right to it, and return the configuration to store. Raises `RemoteProtocolError`.

    The request's attributes are changes. The result has them applied to the group's present attributes.
    """
    complaint = check_group(config.group_name)
    if complaint is None and not 0 <= config.retry_queue_nums <= QUEUES_MAX:  # the queue count of its retry topic
        complaint = f"retryQueueNums of group {config.group_name} is {config.retry_queue_nums}, it must lie between 0 and {QUEUES_MAX}"
    too_much = (
        f"retry policy, subscriptions and attributes of group {config.group_name} may have at most {REPEATED_BYTES_MAX} bytes together"
    )
    # Each value takes at least a character and a comma. So this refuses a huge group before the work of sorting and encoding it.
    if 2 * _repeated_values(config) > REPEATED_BYTES_MAX:
        raise RemoteProtocolError(complaint or too_much, ResponseCode.INVALID_PARAMETER)
    policy = in_order(config.group_retry_policy)
    subscriptions = in_order(config.subscription_data_set)
    repeated = encode_body([policy, subscriptions or [], config.attributes])
    if complaint is None and len(repeated) > REPEATED_BYTES_MAX:
        complaint = too_much
    if complaint is None and not _is_standard_json(repeated):
        complaint = f"retry policy and subscriptions of group {config.group_name} may have only texts as keys"
    if complaint is None and (problem := check_policy(policy)) is not None:
        complaint = f"groupRetryPolicy of group {config.group_name} is not valid: {problem}"
    if complaint is None and not _numbers_fit(config):
        complaint = (
            f"a number of group {config.group_name} is too large: brokerId and whichBrokerWhenConsumeSlowly must fit 64 bits, and "
            "retryMaxTimes, groupSysFlag and consumeTimeoutMinute 32 bits"
        )
    if complaint is not None:
        raise RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)
    config = msgspec.structs.replace(config, group_retry_policy=policy, subscription_data_set=subscriptions)
    known = broker.groups.get(config.group_name)
    kept = attributes.changed(known.attributes if known else {}, config.attributes, attributes.GROUP_VALUES)
    config = msgspec.structs.replace(config, attributes=kept)
    broker.guard.check_change(conn, command, on_group, config.group_name, known, config)
    return config


def _numbers_fit(config: SubscriptionGroupConfig) -> bool:
    """Whether the numbers fit Java's types. Otherwise Apache's slaves and tools could not read the group table at all."""
    ints = config.retry_max_times, config.group_sys_flag, config.consume_timeout_minute
    longs = config.broker_id, config.which_broker_when_consume_slowly
    return all(-(1 << 31) <= one < 1 << 31 for one in ints) and all(-(1 << 63) <= one < 1 << 63 for one in longs)


def _is_standard_json(text: bytes) -> bool:
    """Whether a standard JSON reader accepts `text`.

    The group file must stay standard JSON, because the fastjson reader does not accept everything that other groups may contain.
    """
    try:
        read_standard(text)
    except ValueError:
        return False
    return True


def delete_group(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Delete one group, with the retry topics of its pops. With `clean_offset`, delete its offsets too."""
    header = command.header(DeleteSubscriptionGroup)
    return (yield from _delete(round_, command, [header.group_name], clean_offsets=bool(header.clean_offset)))


def delete_group_list(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Delete several groups. All are checked before the first is deleted."""
    asked = yield from decode_in_steps(command.body, DeleteGroupList)
    return (yield from _delete(round_, command, names_to_delete(asked.group_name_list, "group name"), clean_offsets=asked.clean_offset))


def _delete(round_: Round, command: Command, groups: list[str], *, clean_offsets: bool) -> HandlerSteps:
    """Delete groups durably, with the retry topics of their pops, and their offsets if requested. The client deletes `%RETRY%group`."""
    broker = round_.broker
    opened = round_.opened
    pace = Pace()
    removal = broker.offsets.removals({GROUP + group for group in groups})
    cleaned = False
    for index, group in enumerate(groups):
        if index and pace.due():
            yield
        if group not in broker.groups.table and (complaint := check_group(group)) is not None:
            raise RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)  # deletions are saved, so refuse invalid names
    broker.deleted.expire(opened.store.min_phy)
    retry_topics = yield from opened.pops.retries.of_groups(set(groups))
    for index, group in enumerate(groups):
        if index and pace.due():
            yield
        # A group that is bound to a parent topic of lite topics always loses its offsets, as at Apache.
        is_lite = (known := broker.groups.get(group)) is not None and BIND_TOPIC in known.attributes
        remove_offsets = (yield from removal(GROUP + group)) if clean_offsets or is_lite else None
        broker.groups.delete(group)
        broker.stats.forget_group(group)
        opened.pops.stranded.forget(group)
        if remove_offsets is not None:
            remove_offsets()
            broker.metadata.mark(offsets.PATH)
            broker.deleted.note(f"{GROUP}{group}", opened.store.max_phy)
            cleaned = True
    yield from opened.lite.loans.drop_groups(set(groups))
    if not clean_offsets:
        yield from broker.offsets.forget_start_times(set(groups))

    async def answer() -> bytes:
        if retry_topics and not broker.is_slave:
            await delete_topics(round_, retry_topics)
        await round_.changes.confirmed(DELETIONS_PATH if cleaned else GROUPS_PATH)
        return encode_response(command, ResponseCode.SUCCESS)

    return Job(answer)


def all_groups(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with the groups and the table's version: all groups, a page of them, or the one in `ONLY_GROUP`. Slaves copy from this."""
    broker = round_.broker
    header = command.header(GetAllSubscriptionGroup)
    table = broker.groups.table
    version = broker.groups.version
    forbidden = broker.groups.forbidden
    if (only := command.ext.get(ONLY_GROUP)) is not None:
        table = {only: table[only]} if only in table else {}
    names = page(list(table), version, header.data_version, header.group_seq, header.max_group_num)
    body = SubscriptionGroupWrapper(
        data_version=version,
        subscription_group_table={name: table[name] for name in names},
        forbidden_table={name: forbidden[name] for name in names if name in forbidden},
    )
    if only is None and command.language == OWN_LANGUAGE:  # for a slave, and for `trmq cluster apply`
        body.trmq_declared = broker.groups.declared.copy() or msgspec.UNSET
        body.trmq_idle_since = broker.groups.idle_since.copy() if broker.config.idle_group_expiry_sec else msgspec.UNSET
    text = yield from encode_in_steps(body)
    return encode_response(command, ResponseCode.SUCCESS, GetAllSubscriptionGroupResponse(len(table)), body=text)


def group_config(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with one group's configuration. This creates a missing group, if the broker may create groups automatically."""
    group = command.header(GetSubscriptionGroupConfig).group
    config = round_.broker.groups.find(group)
    if config is None:
        raise RemoteProtocolError(f"No group in this broker. group: {group}", ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)
    fields = {LIMITS_ATTEMPTS: "true"}
    if config.attributes.get(FIFO_UNORDERED) != "true":
        fields[ORDERS_FIFO] = "true"
    return encode_response(command, ResponseCode.SUCCESS, fields, body=encode_body(config))


def group_forbidden(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer whether a group may read a topic. If the request has `readable`, set that first."""
    broker = round_.broker
    header = command.header(UpdateGroupForbidden)
    if header.readable is not None:
        if header.group not in broker.groups.table or header.topic not in broker.topics:
            raise RemoteProtocolError(f"group {header.group} or topic {header.topic} does not exist", ResponseCode.INVALID_PARAMETER)
        broker.groups.forbid_reading(header.group, header.topic, not header.readable)
    readable = not broker.groups.forbids_reading(header.group, header.topic)
    return encode_response(command, ResponseCode.SUCCESS, remark="", body=encode_body(GroupForbidden(header.group, header.topic, readable)))
