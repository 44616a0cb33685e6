"""The handlers that query and commit a group's offset, and that tell the ends of a queue and the offset for a time.

`tables.offsets` explains provisional starts, chosen offsets, and commits that a slave hands back. `or_logical` leads the requests for a
static topic to `static_offsets`.

Source: ref:client#5, ref:protocol#11.3; `ConsumerManageProcessor`, `AdminBrokerProcessor`.
"""

from __future__ import annotations

import logging
from functools import partial

from trmq.broker.features.retention.subscribers import is_first_group, is_kept_for, reads_since_ms
from trmq.broker.services.changes.base import Changes, Copies
from trmq.broker.services.clients.history import ConnectionHistory
from trmq.broker.services.start_times import StartUnknown
from trmq.broker.serving.handlers.cold import run_after, waits_for_the_disk, waits_in_order
from trmq.broker.serving.positions.offset_check import (
    checked_commit,
    commits_a_choice,
    committed_here,
    compared,
    may_have_begun_again,
    note_correction,
)
from trmq.broker.serving.switching.standby import refuse_at_standby
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.broker.tables import offsets
from trmq.common import client_times
from trmq.errors import RemoteProtocolError
from trmq.message import RETRY_PREFIX
from trmq.remoting import Answer, Connection, Job
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers import Header
from trmq.wire.headers.pull import (
    BEGAN_MS,
    EARLIER_MS,
    PROVISIONAL,
    PULL_COMMIT_OFFSET,
    GetEarliestMsgStoretime,
    GetEarliestMsgStoretimeResponse,
    GetMaxOffset,
    GetMinOffset,
    OffsetResponse,
    PullMessage,
    QueryConsumerOffset,
    SearchOffset,
    UpdateConsumerOffset,
)

from .static_offsets import earliest_time, group_offset, max_offset, min_offset, or_logical, or_logical_commit, search

logger = logging.getLogger("trmq.broker")

NOT_AT_END = frozenset({"CONSUME_FROM_FIRST_OFFSET", "CONSUME_FROM_TIMESTAMP", "CONSUME_ACTIVELY"})
"""The settings with which a group may not start at the queue's end. Java's pull consumers always claim to start there."""
COPIED_S = client_times.TIMEOUT_S - client_times.WORK_MARGIN_S
"""How long a move back waits for the slaves' disks. Clients wait 3 s for its answer."""
LATE_MS = 120_000
"""A start was too late if its time is this much after the group's. Clocks and a consumer's own margin explain a smaller gap."""
YOUNG_BYTES = 4 << 30
"""A queue whose first message lies less than this behind the log's end is young. Apache takes 40 % of the machine's memory; a
fixed number behaves the same everywhere."""
TABLE_IS_FULL = (
    "the offset is not stored, because this broker has no room for more consumer offsets: delete groups and topics that are unused, or "
    "restart the broker"
)


@or_logical(group_offset)
@waits_for_the_disk
def query_consumer_offset(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with a group's committed offset in a queue, or with its start if it has none.

    The group starts at 0 in a young queue, and otherwise at the first message stored since it subscribed. If that time is unknown, the
    answer is QUERY_NOT_FOUND (22) and the client chooses. Apache always lets the client choose. A group that starts at the end then skips
    the messages that arrived while it was offline.

    trmq's consumers and brokers also use this request to exchange the time at which the group began (`BEGAN_MS`, `EARLIER_MS`).
    """
    broker = round_.broker
    opened = round_.opened
    header = command.header(QueryConsumerOffset)
    refuse_at_standby(opened, header.consumer_group)
    group = header.consumer_group
    topic = header.topic
    queue_id = header.queue_id
    began = command.ext.get(BEGAN_MS)
    if (earlier := command.ext.get(EARLIER_MS, "")[:18]).isdecimal():
        return Job(partial(_start_earlier, round_, conn, command, header, int(earlier)))
    # The request asks only since when the group consumes the topic. The offset in the answer means nothing.
    if began == "":
        since_ms = broker.offsets.since_ms(group, topic)
        return encode_response(command, ResponseCode.SUCCESS, {"offset": "0"} | ({} if since_ms is None else {BEGAN_MS: str(since_ms)}))
    offset = broker.offsets.query(group, topic, queue_id)
    # This slave has heard the master's offset, but is still copying the log. The group is not new, so it must not get a new start.
    if offset is None and (heard := broker.offsets.master_offsets.get(f"{topic}@{group}", {}).get(queue_id)) is not None:
        queue = opened.store.queue(topic, queue_id)
        offset = min(heard, 0 if queue is None else queue.max_offset)
    if offset is None and header.set_zero_if_not_found is not False:
        if began is not None and began.isdecimal() and group in broker.clients.consumers and topic in broker.topics:
            broker.offsets.begin(group, topic, min(int(began), broker.now_ms()))
        if _may_seem_first(opened, group, topic, queue_id):
            return Job(partial(run_after, opened.elsewhere.refresh, query_consumer_offset, round_, conn, command))
        offset = _start(opened, group, topic, queue_id)
        # The start would skip messages, and the client has not asked the other broker groups since when the group consumes. One of them may
        # know an earlier time. So this broker asks them, and then runs this handler again.
        if began is None and _may_skip(opened, header, offset):
            try:
                round_.start_times.before_skip(group, topic, queue_id)
            except StartUnknown as unknown:
                return Job(partial(run_after, unknown.over, query_consumer_offset, round_, conn, command))
        if offset and PROVISIONAL in command.ext and _may_move(broker, conn, header):
            since_ms = reads_since_ms(broker.topics, broker.groups, broker.offsets, group, topic)
            broker.offsets.start_provisionally(group, topic, queue_id, offset, since_ms or 0)
    if offset is None:
        return encode_response(command, ResponseCode.QUERY_NOT_FOUND, remark="Not found, maybe this group consumer boot first")
    return encode_response(command, ResponseCode.SUCCESS, OffsetResponse(offset))


def _may_seem_first(opened: OpenStore, group: str, topic: str, queue_id: int) -> bool:
    """Whether the group would get old messages as the topic's first one, although another broker group may know an earlier group."""
    broker = opened.broker
    if broker.is_slave or not opened.elsewhere.is_stale or topic.startswith(RETRY_PREFIX) or _young(opened, topic, queue_id):
        return False
    return is_first_group(broker.groups, broker.offsets, group, topic)


def _start(opened: OpenStore, group: str, topic: str, queue_id: int) -> int | None:
    """Return where a group without an offset begins, or None to let the client choose.

    It begins at 0 in a young queue and in a retry topic, and at the oldest message if it is the topic's first group. Otherwise it begins
    at the first message stored since it subscribed. A group with a setting of `NOT_AT_END` chooses, unless the whole queue is newer than
    the group. So does a group that asks before its heartbeat. One that has asked for a time also chooses in a young queue.
    """
    broker = opened.broker
    known = broker.clients.consumers.get(group)
    queue = opened.store.queue(topic, queue_id)
    where = "" if known is None else known.consume_from_where
    has_own_time = where == "CONSUME_FROM_TIMESTAMP" and not is_kept_for(broker.topics, group, topic)
    has_messages = queue is not None and queue.max_offset > 0
    if topic.startswith(RETRY_PREFIX) or (_young(opened, topic, queue_id) and not (has_own_time and has_messages)):
        return 0
    if broker.offsets.began.get(f"{topic}@{group}") == 0:  # its offsets have expired, and it may ask before its heartbeat
        return opened.compaction.min_offset(topic, queue_id)
    since_ms = reads_since_ms(broker.topics, broker.groups, broker.offsets, group, topic)
    if has_own_time:  # so it is not led to the messages that were kept for a topic's first group
        since_ms = broker.offsets.since_ms(group, topic)
    if queue is None or since_ms is None:
        return None
    opened.check_committed()
    place = opened.compaction.offset_by_time(topic, queue_id, since_ms)
    chooses = known is None or {known.consume_type, known.consume_from_where} & NOT_AT_END
    return None if chooses and place > opened.compaction.min_offset(topic, queue_id) else place


def _may_skip(opened: OpenStore, header: QueryConsumerOffset, start: int | None) -> bool:
    """Whether the group may skip messages with `start`, the result of `_start`. With None, the client may choose the queue's end."""
    known = opened.broker.clients.consumers.get(header.consumer_group)
    queue = opened.store.queue(header.topic, header.queue_id)
    if queue is None or (known is not None and known.consume_from_where == "CONSUME_FROM_FIRST_OFFSET"):
        return False
    return (queue.max_offset if start is None else start) > opened.compaction.min_offset(header.topic, header.queue_id)


def _may_move(broker: BrokerProcess, conn: Connection, header: QueryConsumerOffset) -> bool:
    """Whether this request may set or correct the group's start: this is the master, and a member that subscribes to the topic asks."""
    known = broker.clients.consumers.get(header.consumer_group)
    return not broker.is_slave and known is not None and conn in known.members and header.topic in known.subscriptions


async def _start_earlier(round_: Round, conn: Connection, command: Command, header: QueryConsumerOffset, earlier_ms: int) -> bytes:
    """Record that the group consumes the topic since `earlier_ms`, and reset each queue whose provisional start has skipped messages.

    The reset makes the start final. So this happens once, whichever member asks. An `earlier_ms` of 0 means that another broker does not
    know the time, and changes nothing.
    """
    broker = round_.broker
    group = header.consumer_group
    topic = header.topic
    if not _may_move(broker, conn, header):
        raise RemoteProtocolError(
            "the time since which the consumer group reads the topic is not recorded: only a master accepts this time, and only from a "
            "registered consumer of the group; send a heartbeat first",
            ResponseCode.SYSTEM_BUSY,
        )
    if earlier_ms and topic in broker.topics and topic not in broker.topics.mappings:  # a static topic's group has logical offsets
        broker.offsets.begin(group, topic, earlier_ms)
        await round_.start_times.go_back(group, topic, earlier_ms, LATE_MS)
    return _offset(command, 0)


def _young(opened: OpenStore, topic: str, queue_id: int) -> bool:
    """Whether the queue still has its first message, not far behind the log's end, or never had one.

    Apache returns no offset for an empty queue. The client then asks for the end, and skips a message that arrived in between."""
    broker = opened.broker
    queue = opened.store.queue(topic, queue_id)
    if queue is None or queue.max_offset == 0:
        config = broker.topics.get(topic)
        return config is not None and queue_id < config.read_queue_nums and not broker.is_slave  # a slave may lag behind its master
    if queue.min_offset > 0:
        return False
    first = queue.unit(0)
    return first is not None and opened.store.max_phy - first[0] <= YOUNG_BYTES


def keep_chosen_start(opened: OpenStore, conn: Connection, header: PullMessage) -> None:
    """Store the offset of a pull consumer's first pull in a queue in which `_start` may have let it choose.

    Java's pull consumers commit nothing before they have got a message. After a restart they would choose the queue's end again, and skip
    what has arrived meanwhile.
    """
    broker = opened.broker
    group = header.consumer_group
    topic = header.topic
    known = broker.clients.consumers.get(group)
    if known is None or known.consume_type != "CONSUME_ACTIVELY" or known.broadcasting or conn not in known.members:
        return
    if broker.is_slave or header.own_place or broker.offsets.since_ms(group, topic) is None:
        return
    queue = opened.store.queue(topic, header.queue_id)
    if queue is not None and queue.min_offset <= header.queue_offset <= queue.max_offset and not _young(opened, topic, header.queue_id):
        broker.offsets.commit(group, topic, header.queue_id, header.queue_offset)


def finished_by(opened: OpenStore, header: PullMessage) -> int | None:
    """Return the offset below which the consumer of this pull has handled all messages.

    Returns None if that is unknown, for example if the consumer keeps its own position and the pull has no commit.
    """
    broker = opened.broker
    group = header.consumer_group
    topic = header.topic
    queue_id = header.queue_id
    known = broker.clients.consumers.get(group)
    if header.sys_flag & PULL_COMMIT_OFFSET:
        return max(0, header.commit_offset)
    if header.own_place or (known is not None and known.broadcasting):
        return None
    committed = broker.offsets.query(group, topic, queue_id)
    if header.commit_offset > 0:  # Java clears the flag, but not the field, while it takes this broker for a slave
        return header.commit_offset if committed is None else min(header.commit_offset, committed)
    if committed is None and known is not None and known.is_push:
        return _start(opened, group, topic, queue_id)
    return committed


def _has_queue(opened: OpenStore, header: UpdateConsumerOffset) -> bool:
    """Whether the topic has the queue, or once had it."""
    broker = opened.broker
    config = broker.topics.table[header.topic]
    queue_id = header.queue_id
    return (
        queue_id < max(config.read_queue_nums, config.write_queue_nums)
        or opened.store.find_queue(header.topic, queue_id) is not None
        or broker.offsets.query(header.consumer_group, header.topic, queue_id) is not None
    )


@or_logical_commit
@waits_in_order
def update_consumer_offset(round_: Round, conn: Connection, command: Command) -> Answer:
    """Store a group's offset in one queue. There are three kinds of commits.

    An ordinary commit reports a consumer's progress. It is lowered if it may be of a lost tail or of a deleted topic.

    A *chosen* offset comes from a seek or a tool, and is stored as it is. In a manual group, the answer to a move back waits for the
    slaves.

    A *handed back* commit was made at a slave, which forwards it. It is ignored unless it is ahead of the group's offset here.
    """
    broker = round_.broker
    opened = round_.opened
    header = command.header(UpdateConsumerOffset)
    refuse_at_standby(opened, header.consumer_group)
    remark = None
    handed_back = command.ext.get("onlyForward") == "true"
    if handed_back and broker.deleted.knows(command.ext, header.topic, header.consumer_group):
        broker.groups.find(header.consumer_group)  # the group may have begun at the slave, while this master was away
    if header.consumer_group not in broker.groups.table:
        raise RemoteProtocolError(f"Group {header.consumer_group} not exist!", ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)
    broker.groups.note_idle(header.consumer_group, None)
    if header.topic not in broker.topics.table:
        raise RemoteProtocolError(f"Topic {header.topic} not exist!", ResponseCode.TOPIC_NOT_EXIST)
    if header.queue_id < 0 or header.commit_offset < 0:
        raise RemoteProtocolError(
            f"queueId {header.queue_id} and commitOffset {header.commit_offset} must not be negative", ResponseCode.INVALID_PARAMETER
        )
    if not _has_queue(opened, header):
        raise RemoteProtocolError(f"topic {header.topic} has no queue {header.queue_id}", ResponseCode.INVALID_PARAMETER)
    if handed_back:  # a slave forwards a client's commit, and the group may be further by now
        _check_slave_knows_choices(broker.offsets, command, header)
        known = broker.offsets.query(header.consumer_group, header.topic, header.queue_id)
        over = not broker.deleted.knows(command.ext, header.topic, header.consumer_group)  # the commit is older than a deletion
        if over or (known is not None and known >= header.commit_offset):
            return None if command.is_oneway else encode_response(command, ResponseCode.SUCCESS)
    _note_owner(broker, conn, header)
    chosen = not broker.is_slave and not handed_back and commits_a_choice(opened, conn, command, header)
    offset = header.commit_offset if chosen else _offset_to_store(opened, conn, header, handed_back)
    before = broker.offsets.query(header.consumer_group, header.topic, header.queue_id) or 0
    place = (f"{header.topic}@{header.consumer_group}", header.queue_id)
    unconfirmed = broker.offsets.unconfirmed
    # A pop journal that is still being read could undo the choice, so wait for it. And a pending reset would block the choice.
    if chosen and not command.is_oneway:
        opened.pops.check_offsets()
        broker.offsets.end_told_reset(header.consumer_group, header.topic, header.queue_id)
    # A choice makes a provisional start final, and so does a consumer that says so. No later correction may move the group then.
    if (chosen or command.ext.get(PROVISIONAL) == "false") and broker.offsets.settle(place[0], (header.queue_id,)):
        broker.metadata.mark(offsets.PATH)
    if not broker.offsets.commit(header.consumer_group, header.topic, header.queue_id, offset):
        if not broker.offsets.reset_pending(header.consumer_group, header.topic, header.queue_id):
            raise RemoteProtocolError(TABLE_IS_FULL, ResponseCode.SYSTEM_ERROR)
        remark = "Offset has been previously reset"  # the commit is ignored, and the answer is SUCCESS, as Apache's
    elif chosen and (offset < before or unconfirmed.pop(place, None) == offset):
        # This is a move back, or the repeat of one that too few slaves have confirmed. The repeat must wait for them too.
        broker.offsets.note_choice(*place, opened.store.max_phy, is_rewind=True)
        if not round_.changes.commits_first and not command.is_oneway:
            unconfirmed[place] = offset
            return Job(partial(_when_kept, round_, command, place, offset))
        broker.metadata.mark(offsets.PATH)
    elif chosen:
        # This choice does not move back. But an absent slave may owe a higher commit, and may not read the record of the choice. A rewind
        # cancels that commit too.
        broker.offsets.note_choice(*place, opened.store.max_phy, is_rewind=(cancels_owed := round_.changes.may_be_owed_commits))
        if cancels_owed:
            broker.metadata.mark(offsets.PATH)
    return None if command.is_oneway else _confirmed(round_, command, header, remark)


def _check_slave_knows_choices(table: offsets.OffsetTable, command: Command, header: UpdateConsumerOffset) -> None:
    """Refuse a handed back commit if an offset of the group in this topic was chosen, and the slave has not read that record.

    A seek may have come while the slave was still copying the log, and the commit could undo it. The slave keeps a refused commit until it
    has read that record.
    """
    read_below = command.ext.get(offsets.HAS_CHANGES_BELOW, "")[:19]
    if read_below.isdecimal() and int(read_below) <= table.chosen_at.get(f"{header.topic}@{header.consumer_group}", -1):
        raise RemoteProtocolError(
            "an offset of this consumer group was reset after the slave received this commit: the slave must forward the commit again "
            "later",
            ResponseCode.SYSTEM_BUSY,
        )


def _offset_to_store(opened: OpenStore, conn: Connection, header: UpdateConsumerOffset, handed_back: bool) -> int:
    """Return the offset to store for a commit that is no choice. It is lowered if it may skip messages of this log.

    A handed back commit skips `checked_commit`, because the slave has checked it.
    """
    broker = opened.broker
    offset = header.commit_offset if handed_back else checked_commit(opened, conn, header)
    topic = header.topic
    if not (broker.is_slave or handed_back):
        return offset
    # The commit was made at a slave, whose log may be shorter or longer than the master's. It counts only up to this queue's end, which
    # is 0 if all its messages are from before the topic's deletion, and only up to the last match of a trail that differs.
    queue = opened.store.find_queue(topic, header.queue_id)
    end = 0 if queue is None or broker.deleted.covers(topic, queue.index.end_phy - 1) else queue.index.max_offset
    if queue is not None and header.last_read and (trail := compared(opened, queue, header.last_read)).differs is not None:
        end = min(end, trail.same)
    if (offset > end and topic in broker.deleted.table) or (handed_back and may_have_begun_again(opened, header)):
        # The offset may be of the former queue. Lowered only to `end`, it would skip all messages of the new one.
        end = 0
    stored = offset if offset <= end else max(end, committed_here(broker, header, offset))
    if stored < offset and not broker.is_slave:  # a slave may only lag
        note_correction(broker, conn, header, kind="commit", asked=offset, given=stored)
    return stored


def _note_owner(broker: BrokerProcess, conn: Connection, header: UpdateConsumerOffset) -> None:
    """Note the committing member as the owner of the queue, if nobody has pulled the queue at this broker.

    After a restart of the broker, a member that hangs with a full cache pulls nothing, but still commits its queues.
    """
    place = (header.consumer_group, header.topic, header.queue_id)
    online = broker.clients.consumers.get(header.consumer_group)
    if online is None or online.broadcasting or conn not in online.members:
        return
    # What a former member has fetched still counts as in flight. Its successor would be blamed for a message that it never got.
    if broker.clients.pullers.get(*place) is None and broker.offsets.pulled.query(*place) is None:
        broker.clients.pullers.note(*place, conn)


async def _when_kept(round_: Round, command: Command, place: tuple[str, int], offset: int) -> bytes:
    """Answer a move back in a manual group, after the wait for the disk and the slaves.

    Raises `RemoteProtocolError` if fewer brokers than `minInSyncReplicas` have it. The offset stays in effect, and stays `unconfirmed`.
    """
    broker = round_.broker
    if (await keep_offsets(round_.changes)).lacks_minimum:
        remark = (
            "the offset is in effect, but too few slaves have it, so promoting a slave could undo it: commit it again when the slaves "
            "are back"
        )
        raise RemoteProtocolError(remark, ResponseCode.SLAVE_NOT_AVAILABLE)
    if broker.offsets.unconfirmed.get(place) == offset:
        del broker.offsets.unconfirmed[place]
    return encode_response(command, ResponseCode.SUCCESS)


async def keep_offsets(changes: Changes) -> Copies:
    """Wait until a move of offsets is safe. A lost commit only repeats messages, but a lost move back skips some."""
    copies = await changes.confirmed(offsets.PATH, COPIED_S)
    if copies.lacks_quorum:
        logger.warning(
            "too few slaves have confirmed that a consumer group's offset was moved, although the move applies on this master: if you "
            "promote a slave, move the offset again"
        )
    return copies


def _confirmed(round_: Round, command: Command, header: UpdateConsumerOffset, remark: str | None) -> Answer:
    """Return the answer to a commit. Under elections, it waits until the offset's record is committed.

    A success code then means that every later master has the offset (P-EL-12). So an elected group's slave answers with an error, although
    it keeps the offset.
    """
    if round_.opened.failover is not None and round_.broker.is_slave:
        remark = (
            "the commit is not confirmed: this slave keeps the offset for its master, but a failover may lose it: commit it again at the "
            "master"
        )
        raise RemoteProtocolError(remark, ResponseCode.SERVICE_NOT_AVAILABLE)
    answer = encode_response(command, ResponseCode.SUCCESS, remark=remark)
    # Nobody waits for this answer. An idle Go consumer repeats its commits every 5 s, and each would get a record otherwise.
    if not command.awaits_answer:
        return answer
    return round_.changes.answer_commit(command, answer, f"{header.topic}@{header.consumer_group}", header.queue_id)


@or_logical(max_offset)
@waits_for_the_disk
def get_max_offset(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with a queue's end: the offset behind its last message. It is 0 if the queue does not exist."""
    opened = round_.opened
    if "Topic" in command.ext and "topic" not in command.ext:  # an old Go client uses these field names
        ext = {"topic": command.ext["Topic"], "queueId": command.ext.get("QueueId", "")}
        command = Command(command.code, command.opaque, command.flag, fields=ext, serialize=command.serialize)
    header = command.header(GetMaxOffset)
    opened.check_committed()
    return _told(opened, conn, command, header.topic, header.queue_id, None)


@or_logical(min_offset)
@waits_for_the_disk
def get_min_offset(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with the first offset that a queue still has. It is 0 for a compaction queue, and if the queue does not exist."""
    header = command.header(GetMinOffset)
    return _offset(command, round_.opened.compaction.min_offset(header.topic, header.queue_id))


@or_logical(search)
@waits_for_the_disk
def search_offset(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with a queue's offset for a store time."""
    opened = round_.opened
    header = command.header(SearchOffset)
    if command.ext.get("liteTopic"):
        raise RemoteProtocolError(
            "a liteTopic cannot be searched for an offset by time: to start at a time, subscribe with the option TIMESTAMP",
            ResponseCode.INVALID_PARAMETER,
        )
    opened.check_committed()
    opened.compaction.before_request(header.topic)
    found = opened.compaction.offset_by_time(header.topic, header.queue_id, header.timestamp, header.boundary)
    return _told(opened, conn, command, header.topic, header.queue_id, found)


@or_logical(earliest_time)
@waits_for_the_disk
def get_earliest_store_time(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with the store time (ms) of a queue's first message, or -1 if it has none."""
    opened = round_.opened
    header = command.header(GetEarliestMsgStoretime)
    queue = opened.store.queue(header.topic, header.queue_id)
    found = None if queue is None else opened.store.store_time(header.topic, header.queue_id, queue.min_offset)
    answer: Header = GetEarliestMsgStoretimeResponse(-1 if found is None else found)
    return encode_response(command, ResponseCode.SUCCESS, answer)


def _told(opened: OpenStore, conn: Connection, command: Command, topic: str, queue_id: int, offset: int | None) -> bytes:
    """Answer with an offset, or with the queue's end if `offset` is None.

    The connection's history notes the offset, so that the broker trusts a consumer that starts there.
    """
    queue = opened.store.find_queue(topic, queue_id)
    if queue is None:
        return _offset(command, offset or 0)
    offset = queue.index.max_offset if offset is None else offset
    conn.states[ConnectionHistory].note_given(queue.number, offset)
    return _offset(command, offset)


def _offset(command: Command, offset: int) -> bytes:
    return encode_response(command, ResponseCode.SUCCESS, OffsetResponse(offset))
