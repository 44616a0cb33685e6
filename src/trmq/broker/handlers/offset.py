"""Requests about offsets: a group's committed offset, the ends of a queue, and the offset for a time.

Source: ref:client#5, ref:protocol#11.3; `ConsumerManageProcessor`, `AdminBrokerProcessor`.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from trmq.broker.clients import ClientMembership
from trmq.broker.cold import waits_for_the_disk, waits_in_order
from trmq.broker.offset_guard import Compared, compare
from trmq.broker.state import BrokerState
from trmq.errors import RemoteProtocolError
from trmq.log import Queue
from trmq.log.index_files import UNUSABLE
from trmq.message import RETRY_PREFIX
from trmq.remoting import Answer, Connection
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers import Header
from trmq.wire.headers.pull import (
    BEGAN_MS,
    OFFSET_CHOSEN,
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
from trmq.wire.trail import Mark, read_trail

from .static_offsets import earliest_time, group_offset, max_offset, min_offset, or_logical, or_logical_commit, search

NO_END = 1 << 63
NOT_AT_END = frozenset({"CONSUME_FROM_FIRST_OFFSET", "CONSUME_FROM_TIMESTAMP", "CONSUME_ACTIVELY"})
"""The settings with which a group may not start at the queue's end. Java's pull consumers always claim to start there."""
YOUNG_BYTES = 4 << 30
"""A queue whose first message lies less than this behind the log's end is young. Apache takes 40 % of the machine's memory; a
fixed number behaves the same everywhere."""


@or_logical(group_offset)
@waits_for_the_disk
def query_consumer_offset(broker: BrokerState, conn: Connection, command: Command) -> Answer:
    """The committed offset of a group. Without one, the group starts at 0 in a young queue, and otherwise at the first message stored since
    it subscribed. If that time is unknown, the answer is code 22 and the client chooses.

    Apache always lets the client choose. A group that starts at the end then skips the messages that arrived while it was offline."""
    header = command.header(QueryConsumerOffset)
    group, topic, queue_id, began = header.consumer_group, header.topic, header.queue_id, command.ext.get(BEGAN_MS)
    if began == "":
        since_ms = broker.offsets.since_ms(group, topic)
        return encode_response(command, ResponseCode.SUCCESS, {"offset": "0"} | ({} if since_ms is None else {BEGAN_MS: str(since_ms)}))
    offset = broker.offsets.query(group, topic, queue_id)
    if offset is None and (heard := broker.offsets.heard.get(f"{topic}@{group}", {}).get(queue_id)) is not None:
        queue = broker.store.queue(topic, queue_id)  # this slave is still copying the log
        offset = min(heard, 0 if queue is None else queue.max_offset)
    if offset is None and header.set_zero_if_not_found is not False:
        if began is not None and began.isdecimal() and group in broker.clients.consumers and topic in broker.topics:
            broker.offsets.begin(group, topic, min(int(began), broker.now_ms()))
        offset = _start(broker, group, topic, queue_id)
    if offset is None:
        return encode_response(command, ResponseCode.QUERY_NOT_FOUND, remark="Not found, maybe this group consumer boot first")
    return encode_response(command, ResponseCode.SUCCESS, OffsetResponse(offset))


def _start(broker: BrokerState, group: str, topic: str, queue_id: int) -> int | None:
    """Where a group without an offset begins: at 0 in a young queue, or at the first message stored since it subscribed. None lets the
    client choose. A group that starts at a time or at the first message chooses, unless the whole queue is newer than the group."""
    if _young(broker, topic, queue_id) or topic.startswith(RETRY_PREFIX):
        return 0
    known, queue, since_ms = broker.clients.consumers.get(group), broker.store.queue(topic, queue_id), broker.offsets.since_ms(group, topic)
    if known is None or queue is None or since_ms is None:
        return None
    broker.check_committed()
    place = broker.compaction.offset_by_time(topic, queue_id, since_ms)
    chooses = {known.consume_type, known.consume_from_where} & NOT_AT_END
    return None if chooses and place > broker.compaction.min_offset(topic, queue_id) else place


def _young(broker: BrokerState, topic: str, queue_id: int) -> bool:
    """Whether the queue still has its first message, not far behind the log's end, or never had one.

    Apache returns no offset for an empty queue. The client then asks for the end, and skips a message that arrived in between."""
    queue = broker.store.queue(topic, queue_id)
    if queue is None or queue.max_offset == 0:
        config = broker.topics.get(topic)
        return config is not None and queue_id < config.read_queue_nums and not broker.is_slave  # a slave may lag behind its master
    if queue.min_offset > 0:
        return False
    first = queue.unit(0)
    return first is not None and broker.store.max_phy - first[0] <= YOUNG_BYTES


def in_doubt(broker: BrokerState, topic: str) -> bool:
    """Whether consumers may hold offsets of another log, or from before the topic was deleted."""
    return doubts_log(broker) or topic in broker.deleted.seen or (topic in broker.deleted.table and not broker.is_slave)


def doubts_log(broker: BrokerState) -> bool:
    """Whether consumers may hold offsets of another log. A slave takes its master's word for a while."""
    guard = broker.offsets.guard
    return guard.doubtful or (guard.doubtful_until > 0 and trio.current_time() < guard.doubtful_until)


def finished_by(broker: BrokerState, header: PullMessage) -> int | None:
    """The offset below which this consumer has handled all messages. None if it keeps its own position and does not say so."""
    group, topic, queue_id = header.consumer_group, header.topic, header.queue_id
    known = broker.clients.consumers.get(group)
    if header.sys_flag & PULL_COMMIT_OFFSET:
        return max(0, header.commit_offset)
    if header.own_place or (known is not None and known.broadcasting):
        return None
    committed = broker.offsets.query(group, topic, queue_id)
    if header.commit_offset > 0:  # Java clears the flag, but not the field, while it takes this broker for a slave
        return header.commit_offset if committed is None else min(header.commit_offset, committed)
    if committed is None and known is not None and known.consume_type == "CONSUME_PASSIVELY":
        return _start(broker, group, topic, queue_id)
    return committed


def compared(broker: BrokerState, queue: Queue, trail: str | None) -> Compared:
    """Compare a consumer's trail with this queue. A mark beyond the end is a mismatch on a master, but a slave may only lag."""
    index, store = queue.index, broker.store

    def is_here(mark: Mark) -> bool:
        with suppress(*UNUSABLE):
            unit = index.unit(mark.offset)
            return unit is not None and unit[0] == mark.phy and store.time_at(mark.phy) == mark.store_ms
        return True  # an unreadable record counts as a match

    end = index.max_offset
    if not broker.is_slave and queue.next_offset == end:
        end = NO_END
    marks = [mark for mark in read_trail(trail or "") if mark.phy >= store.min_phy]
    if any(mark.offset >= end and mark.phy < index.end_phy for mark in marks):
        end = NO_END  # the queue has passed that log offset, so this is not lag
    return compare(marks, index.min_offset, end, is_here)


def valid_offset(
    broker: BrokerState,
    conn: Connection,
    group: str,
    topic: str,
    queue_id: int,
    offset: int,
    *,
    early: bool = False,
    trail: str | None = None,
    own_place: bool | None = None,
) -> int:
    """The consumer's offset if it is valid here, or else the offset where its log diverges from this one (`offset_guard`).

    `early`: the request may come before the first heartbeat, as commits and Lite pulls do.
    `own_place`: the consumer does not use its group's committed offset."""
    queue = broker.store.find_queue(topic, queue_id)
    served = queue is not None and (group, queue.number) in conn.state["history"].served
    if served and not trail:  # nearly every pull
        return offset
    same, differs = compared(broker, queue, trail) if trail and queue is not None else Compared(0, None)
    if offset <= same:
        return offset
    guard = broker.offsets.guard
    if queue is not None and differs is None and same and guard.own_from:
        known = broker.clients.consumers.get(group)
        on_its_own = own_place or (known is not None and known.broadcasting and not served)
        if on_its_own and queue.index.holds_below(same, guard.own_from):
            return min(offset, guard.parting(queue, same))  # its filter may have skipped ahead in the other log, so read again
    if queue is None or differs is None:
        if served or not in_doubt(broker, topic):
            return offset
        return max(same, _guess_offset(broker, conn, group, topic, queue_id, offset, early=early, own_place=own_place))
    committed = committed_here(broker, group, topic, queue_id, queue.index.max_offset)
    parting = queue.index.find(guard.parted_at) if doubts_log(broker) and not guard.began_ms else 0
    shared = parting if same <= parting <= differs else same
    return max(min(offset, shared), 0 if own_place else committed)  # it may have fetched further than it has consumed


def _guess_offset(
    broker: BrokerState, conn: Connection, group: str, topic: str, queue_id: int, offset: int, *, early: bool, own_place: bool | None
) -> int:
    """Guess the valid offset for a consumer that sends no trail."""
    guard, history, queue = broker.offsets.guard, conn.state["history"], broker.store.find_queue(topic, queue_id)
    known, deleted_ms = broker.clients.consumers.get(group), broker.deleted.seen.get(topic, 0)
    if known is not None and known.broadcasting and not deleted_ms:
        return offset  # each member keeps its own offsets, which the broker cannot check
    member = None if known is None else known.members.get(conn)
    if known is None or member is None:
        believed = not early and (guard.began_ms > 0 or not doubts_log(broker))
    else:
        believed = 0 < max(guard.began_ms, deleted_ms) <= member.since_ms and not known.broadcasting
    if believed:
        return offset
    if queue is None:
        return 0
    committed = 0 if own_place else committed_here(broker, group, topic, queue_id, queue.index.max_offset)
    since_ms = 0 if member is None else member.since_ms
    return guard.place(history, _names(conn, member)[0], group, queue, offset, committed=committed, since_ms=since_ms)


def was_served(broker: BrokerState, conn: Connection, group: str, topic: str, queue_id: int) -> bool:
    """Whether a pull of this queue was answered on this connection since the topic was last created."""
    queue = broker.store.find_queue(topic, queue_id)
    return queue is None or (group, queue.number) in conn.state["history"].served


def mark_served(broker: BrokerState, conn: Connection, group: str, topic: str, queue_id: int) -> None:
    """Trust this consumer's next offsets. Call this only when a pull is answered: a commit may lag far behind the offset read in another
    log, and the queue may be created while the pull is held."""
    queue = broker.store.find_queue(topic, queue_id)
    if queue is not None and (group, queue.number) not in conn.state["history"].served:
        known = broker.clients.consumers.get(group)
        member = None if known is None else known.members.get(conn)
        broker.offsets.guard.serve(conn.state["history"], _names(conn, member), group, queue)


def _names(conn: Connection, member: ClientMembership[Connection] | None) -> tuple[str, ...]:
    """A consumer's client id, if it has sent a heartbeat, and its IP address."""
    return (conn.peer[0],) if member is None else (member.client_id, conn.peer[0])


def committed_here(broker: BrokerState, group: str, topic: str, queue_id: int, end: int) -> int:
    """The group's committed offset. 0 if there is none, or if it is beyond the queue's `end`."""
    offset = broker.offsets.query(group, topic, queue_id) or 0
    return offset if offset <= end else 0


def _offset_to_store(broker: BrokerState, conn: Connection, header: UpdateConsumerOffset, handed_back: bool) -> int:
    """The offset to store for a commit. It is lowered if the consumer may have read messages that this log lacks."""
    offset, group, topic, queue_id = header.commit_offset, header.consumer_group, header.topic, header.queue_id
    if broker.is_slave or handed_back:
        queue = broker.store.find_queue(topic, queue_id)
        end = 0 if queue is None or broker.deleted.covers(topic, queue.index.end_phy - 1) else queue.index.max_offset
        if queue is not None and header.last_read:
            same, differs = compared(broker, queue, header.last_read)
            end = end if differs is None else min(end, same)
        if offset > end and topic in broker.deleted.table:
            end = 0  # the offset may be from before the deletion, so it proves nothing about this queue
        return offset if offset <= end else max(end, committed_here(broker, group, topic, queue_id, offset))
    return checked_commit(broker, conn, group, topic, queue_id, offset, header.last_read)


def checked_commit(
    broker: BrokerState, conn: Connection, group: str, topic: str, queue_id: int, offset: int, trail: str | None = None
) -> int:
    """The offset to store for a commit. If the commit is from before the topic was deleted, the group's current offset stays. A consumer
    may learn late that its topic was created again."""
    if in_doubt(broker, topic):
        offset = valid_offset(broker, conn, group, topic, queue_id, offset, early=True, trail=trail)
    if topic not in broker.deleted.table:
        return offset
    queue = broker.store.find_queue(topic, queue_id)
    end = 0 if queue is None else queue.next_offset  # a slave may have served records that are not flushed here yet
    return offset if offset <= end else committed_here(broker, group, topic, queue_id, end)


def _of_this_log(broker: BrokerState, conn: Connection, header: UpdateConsumerOffset | PullMessage, offset: int) -> bool:
    """Whether a slave may forward a commit to its master. A consumer without a trail may have its offset from the previous master."""
    group, guard = header.consumer_group, broker.offsets.guard
    if header.last_read is not None or group in conn.state["history"].shows or trio.current_time() >= guard.doubtful_until:
        return True
    queue = broker.store.find_queue(header.topic, header.queue_id)
    return queue is None or queue.index.holds_below(offset, guard.parted_at)


def store_commit(broker: BrokerState, conn: Connection, header: UpdateConsumerOffset | PullMessage, offset: int) -> bool:
    """Store a checked commit from an update or a pull. Returns False if the table refuses it."""
    hand_back = not broker.is_slave or _of_this_log(broker, conn, header, offset)
    return broker.offsets.commit(header.consumer_group, header.topic, header.queue_id, offset, hand_back=hand_back)


def _is_a_tool(broker: BrokerState, conn: Connection, command: Command, header: UpdateConsumerOffset) -> bool:
    """Whether a tool such as `mqadmin cloneGroupOffset` sent this commit. A tool is not a member of the group. It also waits for the
    answer, which Apache's consumers do not."""
    known = broker.clients.consumers.get(header.consumer_group)
    return not command.is_oneway and (known is None or conn not in known.members)


def _has_queue(broker: BrokerState, header: UpdateConsumerOffset) -> bool:
    """Whether the topic has the queue, or once had it."""
    config, queue_id = broker.topics.table[header.topic], header.queue_id
    return (
        queue_id < max(config.read_queue_nums, config.write_queue_nums)
        or broker.store.find_queue(header.topic, queue_id) is not None
        or broker.offsets.query(header.consumer_group, header.topic, queue_id) is not None
    )


@or_logical_commit
@waits_in_order
def update_consumer_offset(broker: BrokerState, conn: Connection, command: Command) -> Answer:
    header = command.header(UpdateConsumerOffset)
    remark = None
    if header.consumer_group not in broker.groups.table:
        raise RemoteProtocolError(f"Group {header.consumer_group} not exist!", ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)
    if header.topic not in broker.topics.table:
        raise RemoteProtocolError(f"Topic {header.topic} not exist!", ResponseCode.TOPIC_NOT_EXIST)
    if header.queue_id < 0 or header.commit_offset < 0:
        raise RemoteProtocolError(
            f"queueId {header.queue_id} and commitOffset {header.commit_offset} must not be negative", ResponseCode.INVALID_PARAMETER
        )
    if not _has_queue(broker, header):
        raise RemoteProtocolError(f"topic {header.topic} has no queue {header.queue_id}", ResponseCode.INVALID_PARAMETER)
    handed_back = command.ext.get("onlyForward") == "true"
    if handed_back:  # a slave forwards a client's commit, and the group may be further by now
        known = broker.offsets.query(header.consumer_group, header.topic, header.queue_id)
        over = not broker.deleted.knows(command.ext, header.topic, header.consumer_group)  # the commit is older than a deletion
        if over or (known is not None and known >= header.commit_offset):
            return None if command.is_oneway else encode_response(command, ResponseCode.SUCCESS)
    says = OFFSET_CHOSEN in command.ext or (header.last_read is None and _is_a_tool(broker, conn, command, header))
    chosen = says and not broker.is_slave and not handed_back
    offset = header.commit_offset if chosen else _offset_to_store(broker, conn, header, handed_back)
    if not store_commit(broker, conn, header, offset):
        remark = "Offset has been previously reset"
    return None if command.is_oneway else _confirmed(broker, command, header, remark)


def _confirmed(broker: BrokerState, command: Command, header: UpdateConsumerOffset, remark: str | None) -> Answer:
    """Under elections, a success code means that every later master has the offset (P-EL-12)."""
    if broker.failover is not None and broker.is_slave:
        remark = "this slave keeps the offset for its master, but a failover may lose it: commit it again at the master"
        raise RemoteProtocolError(remark, ResponseCode.SERVICE_NOT_AVAILABLE)
    answer = encode_response(command, ResponseCode.SUCCESS, remark=remark)
    if broker.changes is None:
        return answer
    return broker.changes.answer_commit(command, answer, f"{header.topic}@{header.consumer_group}", header.queue_id)


@or_logical(max_offset)
@waits_for_the_disk
def get_max_offset(broker: BrokerState, conn: Connection, command: Command) -> Answer:
    if "Topic" in command.ext and "topic" not in command.ext:  # an old Go client uses these field names
        ext = {"topic": command.ext["Topic"], "queueId": command.ext.get("QueueId", "")}
        command = Command(command.code, command.opaque, command.flag, fields=ext, serialize=command.serialize)
    header = command.header(GetMaxOffset)
    broker.check_committed()
    return _told(broker, conn, command, header.topic, header.queue_id, None)


@or_logical(min_offset)
@waits_for_the_disk
def get_min_offset(broker: BrokerState, conn: Connection, command: Command) -> Answer:
    header = command.header(GetMinOffset)
    return _offset(command, broker.compaction.min_offset(header.topic, header.queue_id))


@or_logical(search)
@waits_for_the_disk
def search_offset(broker: BrokerState, conn: Connection, command: Command) -> Answer:
    header = command.header(SearchOffset)
    if command.ext.get("liteTopic"):
        raise RemoteProtocolError("a liteTopic cannot be searched: subscribe with the option TIMESTAMP", ResponseCode.INVALID_PARAMETER)
    broker.check_committed()
    found = broker.compaction.offset_by_time(header.topic, header.queue_id, header.timestamp, header.boundary)
    return _told(broker, conn, command, header.topic, header.queue_id, found)


@or_logical(earliest_time)
@waits_for_the_disk
def get_earliest_store_time(broker: BrokerState, conn: Connection, command: Command) -> Answer:
    header = command.header(GetEarliestMsgStoretime)
    queue = broker.store.queue(header.topic, header.queue_id)
    found = None if queue is None else broker.store.store_time(header.topic, header.queue_id, queue.min_offset)
    answer: Header = GetEarliestMsgStoretimeResponse(-1 if found is None else found)
    return encode_response(command, ResponseCode.SUCCESS, answer)


def _told(broker: BrokerState, conn: Connection, command: Command, topic: str, queue_id: int, offset: int | None) -> bytes:
    """Answer with an offset (None: the queue's end), and record it in the connection's history."""
    queue = broker.store.find_queue(topic, queue_id)
    if queue is None:
        return _offset(command, offset or 0)
    offset = queue.index.max_offset if offset is None else offset
    conn.state["history"].tell(queue, offset)
    return _offset(command, offset)


def _offset(command: Command, offset: int) -> bytes:
    return encode_response(command, ResponseCode.SUCCESS, OffsetResponse(offset))
