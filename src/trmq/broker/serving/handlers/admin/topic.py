"""The admin handlers that create, change, delete and list topics, and report the offset ranges of their queues.

Source: ref:protocol#11.6; `AdminBrokerProcessor#updateAndCreateTopic`, `#deleteTopic`, `#getAllTopicConfig`.
"""

from __future__ import annotations

from functools import partial

import msgspec
import trio

from trmq.broker.base.reading_rule import unless_damaged
from trmq.broker.services.access.policy import on_topic
from trmq.broker.services.access.visibility import GroupView
from trmq.broker.services.changes.base import Changes
from trmq.broker.services.cluster.registration import TELL_S, Registration
from trmq.broker.services.stats import TOPIC_PUT_NUMS
from trmq.broker.serving.handlers.jobs import after
from trmq.broker.serving.upkeep.topic_removal import delete_topics
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.broker.tables import attributes
from trmq.broker.tables.deletion import removal
from trmq.broker.tables.topics import PATH, TopicTable, width
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError
from trmq.log.base.cold_reads import read_in_steps
from trmq.message import MessageQueue
from trmq.remoting import Answer, Connection, HandlerSteps, Job
from trmq.remoting.audit import Change, Entries
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import decode_body, decode_in_steps, encode_body, encode_in_steps
from trmq.wire.bodies.report import TopicOffset, TopicStatsTable
from trmq.wire.bodies.route import (
    WITH_DELETED,
    CreateTopicListBody,
    DataVersion,
    DeleteTopicList,
    TopicConfig,
    TopicConfigAndQueueMapping,
    TopicConfigSerializeWrapper,
    TopicList,
    TopicsAndDeleted,
)
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.admin import (
    IF_ABSENT,
    CreateTopic,
    DeleteTopic,
    GetAllTopicConfig,
    GetAllTopicConfigResponse,
    GetTopicConfig,
    GetTopicStatsInfo,
)
from trmq.wire.names import check_topic, is_system_topic
from trmq.wire.retention import HOUR_MS, RetentionRule

QUEUES_MAX = 65_535
PERM_MAX = 15
FILTER_TYPES = ("SINGLE_TAG", "MULTI_TAG")
VERSION_CHARS_MAX = 1_000
DELETIONS_MAX = 10_000
"""The most names in one request to delete topics or groups. Each is noted in the table of deletions, and other deletions wait meanwhile."""


def update_topic(round_: Round, conn: Connection, command: Command) -> Answer:
    """Create or change one topic. With `IF_ABSENT`, a topic that exists stays as it is."""
    broker = round_.broker
    opened = round_.opened
    header = command.header(CreateTopic)
    known = broker.topics.get(header.topic)
    if known is not None and IF_ABSENT in command.ext:
        return encode_response(command, ResponseCode.SUCCESS)
    config = TopicConfig(
        topic_name=header.topic,
        read_queue_nums=header.read_queue_nums,
        write_queue_nums=header.write_queue_nums,
        perm=header.perm,
        topic_filter_type=header.topic_filter_type,
        topic_sys_flag=header.topic_sys_flag or 0,
        order=header.order,
        attributes=attributes.changed(known.attributes if known else {}, attributes.parse(header.attributes), attributes.TOPIC_VALUES),
    )
    check_config(broker.config, broker.topics, config)
    _check_rights(opened, conn, command, known, config)
    # A request that changes nothing is answered at once only if the topic is durable. Under elections that is not known: the record of the
    # earlier change may not be committed yet.
    is_durable = not round_.changes.commits_first and broker.metadata.is_saved(PATH)
    if config == known and is_durable:
        return encode_response(command, ResponseCode.SUCCESS)
    _update(opened, config)
    return answer_when_published(round_.changes, broker.registration, command)


def update_topics(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Create or change several topics. All are checked before the first is changed.

    A topic that another request changes meanwhile is checked again. If it is refused then, the topics before it stay changed.
    """
    broker = round_.broker
    opened = round_.opened
    body = yield from decode_in_steps(command.body, CreateTopicListBody)
    wanted = []
    pace = Pace()
    for asked in body.topic_config_list:
        if pace.due():
            yield
        known = broker.topics.get(asked.topic_name)
        config = _merged(opened, conn, command, known, asked)
        if config != known or round_.changes.commits_first:
            wanted.append((asked, known, config))
    caller = broker.guard.caller(command)
    # The request's own line has no room for all topics, and writing them all at its end would be a long step.
    entries = Entries(Change(conn, command, caller and caller.user.name, {}))
    try:
        for asked, known, config in wanted:
            present = broker.topics.get(asked.topic_name)
            if present is not known:
                config = _merged(opened, conn, command, present, asked)
            _update(opened, config)
            if config != present:
                entries.add(_audit_details(asked))
            if pace.due():
                yield
    finally:
        entries.flush()
    return answer_when_published(round_.changes, broker.registration, command)


def _merged(opened: OpenStore, conn: Connection, command: Command, known: TopicConfig | None, asked: TopicConfig) -> TopicConfig:
    """The topic `known` with the changes of a list's entry. Raises `RemoteProtocolError` if that is invalid or not allowed."""
    kept = attributes.changed(known.attributes if known else {}, asked.attributes, attributes.TOPIC_VALUES)
    config = msgspec.structs.replace(asked, attributes=kept)
    check_config(opened.broker.config, opened.broker.topics, config)
    _check_rights(opened, conn, command, known, config)
    return config


def _audit_details(asked: TopicConfig) -> dict[str, str]:
    """A list's entry, with the names that the request for one topic has in the audit log."""
    details = {
        "topic": asked.topic_name,
        "readQueueNums": str(asked.read_queue_nums),
        "writeQueueNums": str(asked.write_queue_nums),
        "perm": str(asked.perm),
        "topicFilterType": asked.topic_filter_type,
        "topicSysFlag": str(asked.topic_sys_flag),
        "order": str(asked.order).lower(),
    }
    if asked.attributes:
        details["attributes"] = ",".join(f"{name}={value}" if value else name for name, value in asked.attributes.items())
    return details


def _check_rights(opened: OpenStore, conn: Connection, command: Command, known: TopicConfig | None, config: TopicConfig) -> None:
    """Raise `RemoteProtocolError` unless the caller may make this change. `known` is the present configuration, or None.

    A stricter retention loses messages as a purge does, so it needs the same right.
    """
    broker = opened.broker
    broker.guard.check_change(conn, command, on_topic, config.topic_name, known, config)
    brokers_hours = opened.store.config.reserve_ms / HOUR_MS
    if known is not None and RetentionRule.of(config.attributes).is_stricter(RetentionRule.of(known.attributes), brokers_hours):
        broker.guard.check_topic(conn, command, config.topic_name, "Delete", hidden=False)


def _update(opened: OpenStore, config: TopicConfig) -> None:
    """Store a topic's checked configuration."""
    # The topic loses queues. Without this note, a new master would show them again, because they have messages (`tables.deletion`).
    if (known := opened.broker.topics.get(config.topic_name)) is not None and width(config) < width(known):
        opened.broker.deleted.note(removal(config.topic_name, width(config)), opened.store.max_phy)
    opened.broker.topics.update(opened.lite.with_expired(config))


def answer_when_published(changes: Changes, registration: Registration, command: Command) -> Job:
    """Return the job that answers SUCCESS when the name servers, the disk and the slaves have the new topics.

    The client then finds the route at once, as with Apache. And after a crash, no queue with messages is missing from the table. The wait
    for the name servers ends after `TELL_S`.
    """

    async def answer() -> bytes:
        routed_by = trio.current_time() + TELL_S
        await changes.confirmed(PATH)
        with trio.move_on_at(routed_by):
            await registration.told()
        return encode_response(command, ResponseCode.SUCCESS)

    return Job(answer)


def check_config(broker_config: BrokerConfig, topics: TopicTable, config: TopicConfig) -> None:
    """Raises `RemoteProtocolError` (INVALID_PARAMETER) if the topic's configuration is invalid."""
    topic = config.topic_name
    complaint = check_topic(topic)
    if complaint is None and reserved(topics, topic):
        complaint = f"The topic[{topic}] is conflict with system topic."
    for name, count in (("readQueueNums", config.read_queue_nums), ("writeQueueNums", config.write_queue_nums)):
        if complaint is None and not 0 <= count <= QUEUES_MAX:
            complaint = f"{name} of topic {topic} is {count}, it must lie between 0 and {QUEUES_MAX}"
    if complaint is None and not 0 <= config.perm <= PERM_MAX:
        complaint = f"perm of topic {topic} is {config.perm}, it must be a sum of 4 (read), 2 (write), 1 (inherit) and 8 (priority)"
    if complaint is None and not -(1 << 31) <= config.topic_sys_flag < 1 << 31:
        complaint = f"topicSysFlag of topic {topic} does not fit 32 bits"
    if complaint is None and config.topic_filter_type not in FILTER_TYPES:
        complaint = f"topicFilterType of topic {topic} is {config.topic_filter_type}, it must be one of {', '.join(FILTER_TYPES)}"
    known = topics.get(topic)
    becomes_mixed = attributes.is_mixed(config) and not attributes.is_mixed(known)
    if complaint is None and becomes_mixed and not broker_config.enable_mixed_message_type:
        complaint = f"topic {topic} cannot have message.type=MIXED: set enableMixedMessageType=true, or leave the type out"
    if complaint is not None:
        raise RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)
    if known is not None:
        attributes.check_fixed(known.attributes, config.attributes)
    attributes.check_policy(config, static=topic in topics.mappings)


def reserved(topics: TopicTable, topic: str) -> bool:
    """Whether this is a system topic, which clients may not change or delete."""
    return is_system_topic(topic) or topic in topics.system


def delete_topic(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Delete one topic, with its queues, its consumers' offsets, and the retry topics that pop consumers made for it."""
    return (yield from _delete_with_retries(round_, command, [command.header(DeleteTopic).topic]))


def delete_topic_list(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Delete several topics. All are checked before the first is deleted."""
    asked = yield from decode_in_steps(command.body, DeleteTopicList)
    return (yield from _delete_with_retries(round_, command, names_to_delete(asked.topic_list, "topic")))


def names_to_delete(names: list[str], kind: str) -> list[str]:
    """Return the names without repetitions. Raises `RemoteProtocolError`, which calls them `kind`, if there are none or too many."""
    if not names:
        raise RemoteProtocolError(f"The specified {kind} list is blank.", ResponseCode.INVALID_PARAMETER)
    if len(names) > DELETIONS_MAX:
        remark = f"the {kind} list has {len(names)} names, and may have at most {DELETIONS_MAX}: send several requests"
        raise RemoteProtocolError(remark, ResponseCode.INVALID_PARAMETER)
    return list(dict.fromkeys(names))


def _delete_with_retries(round_: Round, command: Command, topics: list[str]) -> HandlerSteps:
    """Delete topics, their queues and the offsets of their consumers, and the retry topics that pop consumers made for them."""
    broker = round_.broker
    names = dict.fromkeys(topics)
    pace = Pace()
    for topic in topics:
        if not topic.strip():
            raise RemoteProtocolError("The specified topic is blank.", ResponseCode.INVALID_PARAMETER)
        if reserved(broker.topics, topic):
            raise RemoteProtocolError(f"The topic[{topic}] is conflict with system topic.", ResponseCode.INVALID_PARAMETER)
        if topic not in broker.topics and (complaint := check_topic(topic)) is not None:
            raise RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)  # deletions are saved, so refuse invalid names
        if len(topics) > 1 and pace.due():
            yield
    names |= dict.fromkeys((yield from round_.opened.pops.retries.of_topics(names)))
    return after(partial(delete_topics, round_, list(names)), encode_response(command, ResponseCode.SUCCESS))


def page(names: list[str], version: DataVersion, asked: str | None, first: int | None, count: int | None) -> list[str]:
    """Return the requested page of a table's names: `count` names from index `first`. Without paging fields, return all names.

    `asked` is the table's version that the client got with the previous page. If the table has changed since, paging restarts at 0.
    """
    if asked is None and first is None and count is None:
        return names
    start = first or 0
    if not asked or len(asked) > VERSION_CHARS_MAX or decode_body(asked, DataVersion) != version:  # the first page has no version
        start = 0
    return names[max(0, start) : max(0, start) + max(0, len(names) if count is None else count)]


def all_topics(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with all topics, or a page of them, and with the table's version. Slaves copy from this."""
    broker = round_.broker
    header = command.header(GetAllTopicConfig)
    table = broker.topics.table
    version = broker.topics.version
    names = page(list(table), version, header.data_version, header.topic_seq, header.max_topic_num)
    found = dict(table) if len(names) == len(table) else {name: table[name] for name in names}
    body = TopicConfigSerializeWrapper(data_version=version, topic_config_table=found)
    if WITH_DELETED in command.ext:
        body = TopicsAndDeleted(data_version=version, topic_config_table=found, deleted_topics=broker.deleted.table, notes_removals=True)
    if static := {name: mapping for name, mapping in broker.topics.mappings.items() if name in found}:
        body.topic_queue_mapping_detail_map = static
        body.mapping_data_version = version
    text = yield from encode_in_steps(body, quoted_keys=True)
    return encode_response(command, ResponseCode.SUCCESS, GetAllTopicConfigResponse(len(table)), body=text)


def topic_config(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with one topic's configuration. With the field `lo`, the answer also has the mapping of a static topic."""
    broker = round_.broker
    topic = command.header(GetTopicConfig).topic
    config = broker.topics.get(topic)
    if config is None:
        raise RemoteProtocolError(f"No topic in this broker. topic: {topic}", ResponseCode.TOPIC_NOT_EXIST)
    view = GroupView(broker.guard, conn, command, broker.config.broker_cluster_name)
    body = TopicConfigAndQueueMapping(**msgspec.structs.asdict(view.settings(config)))
    if command.ext.get("lo") == "true":
        body.mapping_detail = broker.topics.mappings.get(topic)
    return encode_response(command, ResponseCode.SUCCESS, body=encode_body(body, quoted_keys=True))


def _ends(opened: OpenStore, topic: str, queue_id: int) -> TopicOffset:
    """Return a queue's lowest offset, its end, and the store time of its last message."""
    queue = opened.store.queue(topic, queue_id)
    if queue is None:
        return TopicOffset()
    last = unless_damaged(opened.store.store_time, topic, queue_id, queue.max_offset - 1) if queue.max_offset > 0 else None
    end = queue.max_offset
    if topic in opened.broker.topics.mappings and (written := opened.store.find_queue(topic, queue_id)) is not None:
        end = written.next_offset  # a remapping begins the next part above this end, so unconfirmed messages count
    return TopicOffset(opened.compaction.min_offset(topic, queue_id), end, last or 0)


def topic_stats(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Each queue's offset range and last store time, and the topic's message rate."""
    broker = round_.broker
    topic = command.header(GetTopicStatsInfo).topic
    config = broker.topics.get(topic)
    if config is None:
        raise RemoteProtocolError(f"topic[{topic}] not exist", ResponseCode.TOPIC_NOT_EXIST)
    table = TopicStatsTable(topic_put_tps=broker.stats.minute_rate(TOPIC_PUT_NUMS, topic))
    pace = Pace()
    for queue_id in range(width(config)):
        found = yield from read_in_steps(broker.host.disk, partial(_ends, round_.opened, topic, queue_id))
        table.offset_table[MessageQueue(topic, broker.config.broker_name, queue_id)] = found
        if pace.due():
            yield
    return encode_response(command, ResponseCode.SUCCESS, body=(yield from encode_in_steps(table)))


def system_topics(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with the sorted names of this broker's system topics."""
    return encode_response(command, ResponseCode.SUCCESS, body=encode_body(TopicList(topic_list=sorted(round_.broker.topics.system))))


def clean_unused_topic(round_: Round, conn: Connection, command: Command) -> Answer:
    """Remove the queues of topics that no longer exist."""
    broker = round_.broker
    if (clean := round_.role.clean_as_slave) is not None:
        return after(clean, encode_response(command, ResponseCode.SUCCESS))
    found = sorted(round_.opened.store.indexes.topics())
    names = [topic for topic in found if topic not in broker.topics and not reserved(broker.topics, topic)]
    return after(partial(delete_topics, round_, names, unused=True), encode_response(command, ResponseCode.SUCCESS))
