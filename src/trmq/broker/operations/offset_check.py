"""Decides whether a consumer's offset belongs to this queue. Pulls, held pulls and commits ask only here.

The fact is a `Change`: the queue's history changed at a log offset. A promotion, a power cut, a lost store and a topic's second life all
give one (`change_of`). `valid_offset` weighs it against what the consumer shows. `offset_guard` explains the rules, and has their state.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

import trio

from trmq.broker.clients.registry import ClientMembership
from trmq.broker.state import BrokerState
from trmq.broker.tables.offset_guard import Compared, compare
from trmq.errors import RemoteProtocolError
from trmq.log import Queue
from trmq.log.base.index_files import UNUSABLE
from trmq.remoting import Connection
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.pull import CHOSEN_AGO_MS, OFFSET_CHOSEN, PULL_LITE, PULL_SUSPEND, UNPROVEN, PullMessage, UpdateConsumerOffset
from trmq.wire.names import TOOLS_GROUP
from trmq.wire.trail import Mark, read_trail

NO_END = 1 << 63


# --- the fact


class Change(NamedTuple):
    """From log offset `phy` on, a consumer may have read other messages than the queue has."""

    phy: int
    certain: bool
    """False if the broker only suspects it, because it has started."""
    ms: int
    """A consumer that subscribed at this time or later knows only the present history. 0 if there is no such time."""


def in_doubt(broker: BrokerState, topic: str) -> bool:
    """Whether the topic has a `Change`."""
    return doubts_log(broker) or topic in broker.deleted.seen or topic in broker.deleted.table


def doubts_log(broker: BrokerState) -> bool:
    """Whether consumers may hold offsets of another log. A slave takes its master's word for a while."""
    guard = broker.offsets.guard
    return guard.may_have_diverged or (guard.doubtful_until > 0 and trio.current_time() < guard.doubtful_until)


def change_of(broker: BrokerState, topic: str, since_ms: int = 0, *, is_new: bool = False) -> Change:
    """The change of a topic `in_doubt`, for a consumer that subscribed at `since_ms`. `is_new`: its group commits, but has no progress in
    the queue. After a deletion such a group may still be in the former topic, however often the master has changed since."""
    guard, deleted_ms, of_log = broker.offsets.guard, broker.deleted.seen.get(topic, 0), doubts_log(broker)
    deleted = bool(deleted_ms) or topic in broker.deleted.table
    if deleted and is_new:
        phy = 0
    elif broker.is_slave and not of_log and not deleted_ms:
        phy = broker.store.max_phy
    else:
        phy = guard.parted_for(since_ms)
    return Change(phy, deleted or (of_log and not guard.began_ms), max(guard.began_ms, deleted_ms))


def _queue_offset(broker: BrokerState, topic: str, queue_id: int, queue: Queue, phy: int) -> int:
    """The first offset at or after log offset `phy`. If that record has expired, a snapshot may still have later messages."""
    found = queue.index.find(phy)
    return found if found > queue.index.min_offset else broker.compaction.min_offset(topic, queue_id)


# --- the decision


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
    """The consumer's offset if it is valid here, or else the offset where its history diverges from this queue's.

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
        if on_its_own and queue.index.holds_below(same, guard.own_from):  # its filter may have skipped ahead in the other log
            return min(offset, max(same, _queue_offset(broker, topic, queue_id, queue, guard.parted_at)))
    if queue is None or differs is None:
        if served or not in_doubt(broker, topic):
            return offset
        return max(same, _guess_offset(broker, conn, group, topic, queue_id, offset, early=early, own_place=own_place))
    committed = committed_here(broker, group, topic, queue_id, queue.index.max_offset)
    parting = _queue_offset(broker, topic, queue_id, queue, guard.parted_at) if doubts_log(broker) and not guard.began_ms else 0
    shared = parting if same <= parting <= differs else same
    return max(min(offset, shared), 0 if own_place else committed)  # it may have fetched further than it has consumed


def _guess_offset(
    broker: BrokerState, conn: Connection, group: str, topic: str, queue_id: int, offset: int, *, early: bool, own_place: bool | None
) -> int:
    """Guess the valid offset for a consumer that sends no trail."""
    guard, queue, known = broker.offsets.guard, broker.store.find_queue(topic, queue_id), broker.clients.consumers.get(group)
    if known is not None and known.broadcasting and topic not in broker.deleted.seen:
        return offset  # each member keeps its own offsets, which the broker cannot check
    member = None if known is None else known.members.get(conn)
    committed = 0 if own_place or queue is None else committed_here(broker, group, topic, queue_id, queue.index.max_offset)
    commits = not own_place and (known is None or (known.consume_type == "CONSUME_PASSIVELY" and not known.broadcasting))
    change = change_of(broker, topic, 0 if member is None else member.since_ms, is_new=commits and not committed)
    if known is None or member is None:
        believed = not early and (guard.began_ms > 0 or not doubts_log(broker))
    else:
        believed = 0 < change.ms <= member.since_ms and not known.broadcasting
    if believed:
        return offset
    if queue is None:
        return 0
    if offset <= committed or guard.gave_out(conn.state["history"], _names(conn, member)[0], group, queue, offset):
        return offset
    if offset > queue.index.min_offset and queue.index.holds_below(offset, change.phy):  # usually cheaper than a search
        return offset
    return min(offset, max(committed, _queue_offset(broker, topic, queue_id, queue, change.phy)))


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


def _is_chosen(broker: BrokerState, command: Command) -> bool:
    """Whether the request's offset counts as the program's choice, which no history can make wrong."""
    said = command.ext.get(OFFSET_CHOSEN)
    return said is not None and not (said == UNPROVEN and broker.offsets.guard.parted)


# --- pulls


def changed_for_pull(broker: BrokerState, conn: Connection, command: Command, header: PullMessage) -> int | None:
    """The offset from which this consumer may have read other messages. None if its pull may be served."""
    if header.own_place and _was_chosen_in_a_deleted_topic(broker, command, header):
        return 0
    if not header.last_read and not _may_resume(broker, header):
        if broker.offsets.guard.awaits_slave and not _is_chosen(broker, command):
            _check_offset_of_new_store(broker, conn, header)
        return None
    group, topic, offset, lite = header.consumer_group, header.topic, header.queue_offset, bool(header.sys_flag & PULL_LITE)
    found = valid_offset(
        broker, conn, group, topic, header.queue_id, offset, early=lite, trail=header.last_read, own_place=header.own_place
    )
    return None if found == offset or (not broker.is_slave and _is_chosen(broker, command)) else found


def _check_offset_of_new_store(broker: BrokerState, conn: Connection, header: PullMessage) -> None:
    """Raises `RemoteProtocolError` for an offset that this broker has not given out. It is wrong if the store was wiped."""
    group, topic, queue_id, offset = header.consumer_group, header.topic, header.queue_id, header.queue_offset
    if group != TOOLS_GROUP and valid_offset(broker, conn, group, topic, queue_id, offset, early=True) != offset:
        remark = f"this master began with an empty store, and only its slave can show whether offset {offset} is of a lost log: try again"
        raise RemoteProtocolError(remark, ResponseCode.SYSTEM_BUSY)


def changed_beyond_the_end(broker: BrokerState, header: PullMessage, end: int) -> int | None:
    """The same for a pull beyond the queue's `end`. None if its offset is likely a mistake."""
    known = broker.clients.consumers.get(header.consumer_group)
    outlives_the_log = header.own_place or header.commit_offset > end or (known is not None and known.broadcasting)
    if in_doubt(broker, header.topic) and (outlives_the_log or change_of(broker, header.topic).certain):
        return changed_at(broker, header)
    return end if header.commit_offset > 0 else None  # a slave may have served it records that are not flushed here yet


def changed_at(broker: BrokerState, header: PullMessage) -> int:
    """The same for a consumer that is known to have read another history."""
    topic, queue_id = header.topic, header.queue_id
    if (queue := broker.store.find_queue(topic, queue_id)) is None:
        return 0
    committed = 0 if header.own_place else committed_here(broker, header.consumer_group, topic, queue_id, queue.index.max_offset)
    return max(committed, _queue_offset(broker, topic, queue_id, queue, change_of(broker, topic, is_new=not committed).phy))


def _may_resume(broker: BrokerState, header: PullMessage) -> bool:
    """Whether the pull may come from a consumer that continues from another log, not from a tool that inspects an offset. That is true of
    all long polls. On a promoted master it is also true of other pulls, except a tool's pull of one message."""
    if header.sys_flag & PULL_SUSPEND:
        return True
    return not broker.offsets.guard.began_ms and (header.max_msg_nums != 1 or header.consumer_group != TOOLS_GROUP)


def _was_chosen_in_a_deleted_topic(broker: BrokerState, command: Command, header: PullMessage) -> bool:
    """Whether the topic was created again, and the queue's first message is newer than the program's choice."""
    if not header.queue_offset or header.topic not in broker.deleted.table:
        return False
    ago_ms = command.ext.get(CHOSEN_AGO_MS, "")[:18]
    first_ms = broker.store.store_time(header.topic, header.queue_id, 0) if ago_ms.isdecimal() else None
    return first_ms is not None and first_ms > broker.now_ms() - int(ago_ms)


# --- commits


def commits_a_choice(broker: BrokerState, conn: Connection, command: Command, header: UpdateConsumerOffset) -> bool:
    return _is_chosen(broker, command) or (header.last_read is None and _is_a_tool(broker, conn, command, header))


def _is_a_tool(broker: BrokerState, conn: Connection, command: Command, header: UpdateConsumerOffset) -> bool:
    """Whether a tool such as `mqadmin cloneGroupOffset` sent this commit. A tool is not a member of the group. It also waits for the
    answer, which Apache's consumers do not."""
    known = broker.clients.consumers.get(header.consumer_group)
    return not command.is_oneway and (known is None or conn not in known.members)


def offset_to_store(broker: BrokerState, conn: Connection, header: UpdateConsumerOffset, handed_back: bool) -> int:
    """The offset to store for a commit. It is lowered if the consumer may have read messages that this log lacks."""
    offset, group, topic, queue_id = header.commit_offset, header.consumer_group, header.topic, header.queue_id
    if broker.is_slave and in_doubt(broker, topic):  # else the commit would vouch for the next pull, here and after a promotion
        offset = valid_offset(broker, conn, group, topic, queue_id, offset, early=True, trail=header.last_read)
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
