"""Checks the offsets of pulls, held pulls and commits against this broker's log.

A queue offset is valid only in the log that assigned it. After a promotion, a power cut, a lost store or the deletion of a topic, other
messages get the same offsets, and a consumer with an older offset would skip them. `offset_rule` has the rule, as a pure function.
This module gathers its facts (`check_offset`), and applies its verdict to each kind of request. `offset_guard` has the state.

* A *change* is the log offset from which a topic's history may differ from what consumers have read. Such a topic is *in doubt*.
* A *trail* (`last_read`) is a sample of the messages that a consumer has read. Only trmq's clients send one.
* A queue is *served* on a connection once a pull of it was answered there. The consumer's next offsets then come from this log.
* An offset is *chosen* if the application or an operator set it. With `own_place`, a reader does not use its group's offset.
* A slave *hands back* the commits that it got to its master.

Offsets named `phy` are byte positions in the commit log. All others count the messages of one queue.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

import trio

from trmq.broker.clients.registry import ClientMembership
from trmq.broker.state import BrokerState
from trmq.broker.tables.offset_guard import HISTORY_MAX, Compared, ConnectionHistory, compare
from trmq.errors import RemoteProtocolError
from trmq.log import Queue
from trmq.log.base.index_files import UNUSABLE
from trmq.remoting import Connection
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.pull import (
    CHOSEN_AGO_MS,
    OFFSET_CHOSEN,
    PULL_LITE,
    PULL_SUBSCRIPTION,
    PULL_SUSPEND,
    UNPROVEN,
    PullMessage,
    UpdateConsumerOffset,
)
from trmq.wire.names import TOOLS_GROUP
from trmq.wire.trail import Mark, read_trail

from .offset_rule import ACCEPT, NOTHING_READ, AskMaster, Facts, Lookup, Rewind, Verdict, judge_offset
from .parting import forced_switches

NO_END = 1 << 63
"""Beyond all queue offsets."""
RETURN_MS = 600_000
"""A running consumer finds a new master within this time. Until then, a rebalance in Java's client may renew its time of subscription."""
HEARTBEAT_WAIT_S = 35.0
"""Apache's clients send a heartbeat each 30 s."""


# --- the change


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
    """Whether consumers may hold offsets of another log. A slave learns that from its master, and for a limited time."""
    guard = broker.offsets.guard
    return guard.may_have_diverged or (guard.doubtful_until > 0 and trio.current_time() < guard.doubtful_until)


def change_of(broker: BrokerState, topic: str, since_ms: int = 0, *, is_new: bool = False) -> Change:
    """The change of a topic `in_doubt`, for a consumer that subscribed at `since_ms`. `is_new`: its group commits, but has no progress in
    the queue."""
    guard = broker.offsets.guard
    log_in_doubt = doubts_log(broker)
    deleted_ms = broker.deleted.seen.get(topic, 0)
    was_deleted = bool(deleted_ms) or topic in broker.deleted.table
    if was_deleted and is_new:
        # The deletion removed the group's offsets, and it has committed nothing since. Its consumers may still have offsets of the former
        # topic, however often the master has changed since. They would skip the new topic's first messages.
        phy = 0
    elif broker.is_slave and not log_in_doubt and not deleted_ms:
        # This slave knows of no divergence, and the deletion is older than its process. So it doubts only what it has not copied.
        phy = broker.store.max_phy
    else:
        phy = guard.divergence_for(since_ms)
    certain = was_deleted or (log_in_doubt and not guard.started_ms)
    return Change(phy, certain, max(guard.started_ms, deleted_ms))


def changed_ms(broker: BrokerState, topic: str) -> int:
    """The time of the latest loss, start or deletion that has put the topic in doubt. 0 if it is not known."""
    return max(broker.identity.parted_ms, change_of(broker, topic).ms)


def _consumers_may_return(broker: BrokerState, topic: str) -> bool:
    """Whether the change is so recent that running consumers may still arrive with their former offsets. A lost site may take days."""
    is_recent = broker.now_ms() < changed_ms(broker, topic) + RETURN_MS
    return is_recent or (doubts_log(broker) and bool(forced_switches(broker)))


def _queue_offset(broker: BrokerState, topic: str, queue_id: int, queue: Queue, phy: int) -> int:
    """The first offset at or after log offset `phy`. If that record has expired, a snapshot may still have later messages."""
    found = queue.index.find(phy)
    return found if found > queue.index.min_offset else broker.compaction.min_offset(topic, queue_id)


# --- the facts for the rule


def check_offset(
    broker: BrokerState,
    conn: Connection,
    group: str,
    topic: str,
    queue_id: int,
    offset: int,
    *,
    may_precede_heartbeat: bool = False,
    trail: str | None = None,
    own_place: bool | None = None,
    pull: Command | None = None,
) -> Verdict:
    """Gather the `Facts` of a pull or a commit, and let `judge_offset` decide. `pull` may say that the application chose the offset.

    Raises `NotInMemory` if a read must wait for the disk. Nothing has changed then, and the request runs again."""
    queue = broker.store.find_queue(topic, queue_id)
    served = queue is not None and (group, queue.number) in conn.states[ConnectionHistory].served
    # Nearly every pull ends at one of these two shortcuts. A contract proves that the rule would accept it too.
    if served and not trail:
        return ACCEPT
    same, differs = compared(broker, queue, trail) if trail and queue is not None else Compared(0, None)
    if offset <= same:
        return ACCEPT

    guard = broker.offsets.guard
    known = broker.clients.consumers.get(group)
    member = broker.clients.member(group, conn)
    subscribed_ms = 0 if member is None else member.since_ms
    committed = 0 if own_place or queue is None else committed_here(broker, group, topic, queue_id, queue.index.max_offset)
    commits_here = not own_place and (known is None or (known.consume_type == "CONSUME_PASSIVELY" and not known.broadcasting))
    change = change_of(broker, topic, subscribed_ms, is_new=commits_here and not committed)
    # Behind a proxy all consumers have one IP address. One that was served must not vouch for another with offsets of a lost log.
    is_anonymous = member is None and (change.certain or guard.awaits_slave or _consumers_may_return(broker, topic))
    client = None if is_anonymous else _names(conn, member)[0]
    if change.certain and group in conn.states[ConnectionHistory].heartbeat_due:
        # It came with a doubtful offset. While it waited for its heartbeat, a rebalance may have renewed its time of subscription.
        subscribed_ms = 0
    facts = Facts(
        offset=offset,
        is_slave=broker.is_slave,
        chosen=pull is not None and _is_chosen(broker, pull),
        own_place=bool(own_place),
        broadcasting=known is not None and known.broadcasting,
        is_member=member is not None,
        subscribed_ms=subscribed_ms,
        may_precede_heartbeat=may_precede_heartbeat,
        served=served,
        given_out=queue is not None and guard.gave_out(conn.states[ConnectionHistory], client, group, queue, offset),
        same=same,
        differs=differs,
        queue_exists=queue is not None,
        min_offset=0 if queue is None else queue.index.min_offset,
        committed=committed,
        in_doubt=in_doubt(broker, topic),
        change_ms=change.ms,
        log_diverged=doubts_log(broker) and not guard.started_ms,
        took_over=guard.takeover_phy > 0,
        deleted_here=topic in broker.deleted.seen,
    )
    if facts.broadcasting and facts.log_diverged and not facts.deleted_here:
        # No commit shows how far this member has come since. It would go back to a planned change of roles that has lost nothing.
        change = change._replace(phy=max(change.phy, min(broker.identity.whole_below, broker.store.max_phy)))

    index = NOTHING_READ
    while isinstance(verdict := judge_offset(facts, index), Lookup):
        assert queue is not None
        match verdict:
            case Lookup.TRAIL_PREDATES_TAKEOVER:
                index = index._replace(trail_predates_takeover=queue.index.holds_below(same, guard.takeover_phy))
            case Lookup.OFFSET_AT_DIVERGENCE:
                index = index._replace(offset_at_divergence=_queue_offset(broker, topic, queue_id, queue, guard.diverges_at))
            case Lookup.OFFSET_PREDATES_CHANGE:
                index = index._replace(offset_predates_change=queue.index.holds_below(offset, change.phy))
            case Lookup.OFFSET_AT_CHANGE:
                index = index._replace(offset_at_change=_queue_offset(broker, topic, queue_id, queue, change.phy))
    return verdict


def compared(broker: BrokerState, queue: Queue, trail: str | None) -> Compared:
    """Compare a consumer's trail with this queue. A mark beyond the end is a mismatch on a master, but a slave may only lag."""
    index, store = queue.index, broker.store

    def is_here(mark: Mark) -> bool:
        with suppress(*UNUSABLE):
            unit = index.unit(mark.offset)
            return unit is not None and unit[0] == mark.phy and store.time_at(mark.phy) == mark.store_ms
        # A damaged record is no evidence of another log, so it counts as a match.
        return True

    end = index.max_offset
    # A master whose queue has all its appended messages cannot lag. A mark beyond its end names a message that it has lost.
    if not broker.is_slave and queue.next_offset == end:
        end = NO_END
    # Retention has removed the records of older marks, so they cannot be compared.
    marks = [mark for mark in read_trail(trail or "") if mark.phy >= store.min_phy]
    if any(mark.offset >= end and mark.phy < index.end_phy for mark in marks):
        # The queue has passed the mark's log offset, and yet lacks its queue offset. That is another history, and no lag.
        end = NO_END
    return compare(marks, index.min_offset, end, is_here)


def was_served(broker: BrokerState, conn: Connection, group: str, topic: str, queue_id: int) -> bool:
    """Whether a pull of this queue was answered on this connection since the topic was last created."""
    queue = broker.store.find_queue(topic, queue_id)
    return queue is None or (group, queue.number) in conn.states[ConnectionHistory].served


def mark_served(broker: BrokerState, conn: Connection, group: str, topic: str, queue_id: int) -> None:
    """Trust this consumer's next offsets. Call this only when a pull is answered: a commit may lag far behind the offset read in another
    log, and the queue may be created while the pull is held."""
    queue = broker.store.find_queue(topic, queue_id)
    if queue is not None and (group, queue.number) not in conn.states[ConnectionHistory].served:
        broker.offsets.guard.serve(conn.states[ConnectionHistory], _names(conn, broker.clients.member(group, conn)), group, queue)


def _names(conn: Connection, member: ClientMembership[Connection] | None) -> tuple[str, ...]:
    """A consumer's client id, if it has sent a heartbeat, and its IP address."""
    return (conn.peer[0],) if member is None else (member.client_id, conn.peer[0])


def committed_here(broker: BrokerState, group: str, topic: str, queue_id: int, end: int) -> int:
    """The group's committed offset. 0 if there is none, or if it is beyond the queue's `end`."""
    offset = broker.offsets.query(group, topic, queue_id) or 0
    return offset if offset <= end else 0


def _is_chosen(broker: BrokerState, command: Command) -> bool:
    """Whether the request's offset counts as the program's choice, which no history can make wrong."""
    claim = command.ext.get(OFFSET_CHOSEN)
    # UNPROVEN comes from another broker, which forwards a request for a static topic. It holds unless this master knows of a loss.
    return claim is not None and not (claim == UNPROVEN and broker.offsets.guard.knows_of_loss)


# --- pulls


def changed_for_pull(broker: BrokerState, conn: Connection, command: Command, header: PullMessage) -> Rewind | AskMaster | None:
    """The verdict on a pull's offset, or None if the pull may be served."""
    if header.own_place and _was_chosen_in_a_deleted_topic(broker, command, header):
        # A reader chose an offset. Before its first pull, the topic was deleted and created again. It has read none of the new messages.
        return AskMaster(0) if broker.is_slave else Rewind(0)
    if not header.last_read and not _may_resume(broker, header):
        # A tool or a plain pull consumer may read at any offset, unless this master's store may have been wiped.
        if broker.offsets.guard.awaits_slave and not _is_chosen(broker, command):
            _check_offset_of_new_store(broker, conn, header)
        return None
    # A tool brings its own subscription. A push consumer brings none, and the heartbeat of another member may have let its pull in.
    may_precede_heartbeat = bool(header.sys_flag & PULL_LITE) or not header.sys_flag & PULL_SUBSCRIPTION
    verdict = check_offset(
        broker,
        conn,
        header.consumer_group,
        header.topic,
        header.queue_id,
        header.queue_offset,
        may_precede_heartbeat=may_precede_heartbeat,
        trail=header.last_read,
        own_place=header.own_place,
        pull=command,
    )
    if isinstance(verdict, Rewind) and may_precede_heartbeat and header.last_read is None:
        _refuse_until_heartbeat(broker, conn, header)
    return None if verdict is ACCEPT else verdict


def _refuse_until_heartbeat(broker: BrokerState, conn: Connection, header: PullMessage) -> None:
    """Raises `RemoteProtocolError` while a heartbeat may still show that the consumer has only reconnected, and needs no rewind.

    This queue was served to its IP address. That proves nothing, because all consumers behind a proxy or on one machine share one."""
    group, queue = header.consumer_group, broker.store.find_queue(header.topic, header.queue_id)
    is_member = broker.clients.member(group, conn) is not None
    if queue is None or is_member or not broker.offsets.guard.has_served(conn.peer[0], group, queue):
        return
    due, now = conn.states[ConnectionHistory].heartbeat_due, trio.current_time()
    if len(due) < HISTORY_MAX and now < due.setdefault(group, now + HEARTBEAT_WAIT_S):
        remark = f"only this consumer's heartbeat can show whether offset {header.queue_offset} is of this log: try again after it"
        raise RemoteProtocolError(remark, ResponseCode.SUBSCRIPTION_NOT_EXIST)


def _check_offset_of_new_store(broker: BrokerState, conn: Connection, header: PullMessage) -> None:
    """Raises `RemoteProtocolError` for an offset that this broker has not given out.

    This master has an empty store, and its slave has not joined yet. If the store is new, the offset is the consumer's own choice. If it
    was wiped, the offset is from the lost log, and would skip new messages. The slave's log will tell, so the consumer must wait."""
    group, offset = header.consumer_group, header.queue_offset
    if group == TOOLS_GROUP:
        return
    if check_offset(broker, conn, group, header.topic, header.queue_id, offset, may_precede_heartbeat=True) is not ACCEPT:
        remark = f"this master began with an empty store, and only its slave can show whether offset {offset} is of a lost log: try again"
        raise RemoteProtocolError(remark, ResponseCode.SYSTEM_BUSY)


def changed_beyond_the_end(broker: BrokerState, header: PullMessage, end: int) -> int | None:
    """For a pull beyond the queue's `end`: the offset from which it may have read other messages. None if it is likely a mistake."""
    known = broker.clients.consumers.get(header.consumer_group)
    # A reader or a broadcasting member has saved its offset itself. A commit beyond the end shows that such messages were handled.
    outlives_the_log = header.own_place or header.commit_offset > end or (known is not None and known.broadcasting)
    if in_doubt(broker, header.topic) and (outlives_the_log or change_of(broker, header.topic).certain):
        # The consumer has read a longer queue, which is lost. A move to `end` would skip all that was stored here since the change.
        return changed_at(broker, header)
    # A slave may have served it records that are not flushed here yet. With `end`, the move stops at what the consumer has handled.
    return end if header.commit_offset > 0 else None


def changed_at(broker: BrokerState, header: PullMessage) -> int:
    """The offset from which a consumer may have read other messages, if it is known to have read another history."""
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
    return not broker.offsets.guard.started_ms and (header.max_msg_nums != 1 or header.consumer_group != TOOLS_GROUP)


def _was_chosen_in_a_deleted_topic(broker: BrokerState, command: Command, header: PullMessage) -> bool:
    """Whether the topic was created again, and the queue's first message is newer than the program's choice."""
    if not header.queue_offset or header.topic not in broker.deleted.table:
        return False
    ago_ms = command.ext.get(CHOSEN_AGO_MS, "")[:18]
    first_ms = broker.store.store_time(header.topic, header.queue_id, 0) if ago_ms.isdecimal() else None
    return first_ms is not None and first_ms > broker.now_ms() - int(ago_ms)


# --- commits


def commits_a_choice(broker: BrokerState, conn: Connection, command: Command, header: UpdateConsumerOffset) -> bool:
    """Whether a seek or an operator sets this offset. A master stores it as it is.

    Raises `RemoteProtocolError` if it may as well be a consumer's offset from another history."""
    if _is_chosen(broker, command):
        return True
    if header.last_read is not None or not _is_a_tool(broker, conn, command, header):
        return False
    if _may_be_a_returning_consumer(broker, conn, header.topic):
        offset = header.commit_offset
        if checked_commit(broker, conn, header.consumer_group, header.topic, header.queue_id, offset) != offset:
            remark = f"offset {offset} may be of a lost log or a deleted topic: use resetOffsetByTime, or try again later"
            raise RemoteProtocolError(remark, ResponseCode.SYSTEM_BUSY)
    return True


def _may_be_a_returning_consumer(broker: BrokerState, conn: Connection, topic: str) -> bool:
    """A Java application can wait for the answer to its own commit, and so looks like a tool until its heartbeat. Apache's tools pass
    the check, because they commit only offsets that this broker has told them."""
    if conn.language != "JAVA" or not in_doubt(broker, topic):
        return False
    return _consumers_may_return(broker, topic) and (change_of(broker, topic).certain or broker.offsets.guard.awaits_slave)


def _is_a_tool(broker: BrokerState, conn: Connection, command: Command, header: UpdateConsumerOffset) -> bool:
    """Whether a tool such as `mqadmin cloneGroupOffset` sent this commit. A tool is not a member of the group. It also waits for the
    answer, which Apache's consumers do not. Go's does not wait either, but sets no one-way flag."""
    return not command.is_oneway and conn.language != "GO" and broker.clients.member(header.consumer_group, conn) is None


def offset_to_store(broker: BrokerState, conn: Connection, header: UpdateConsumerOffset, handed_back: bool) -> int:
    """The offset to store for a commit. It is lowered if the consumer may have read messages that this log lacks."""
    offset, group, topic, queue_id = header.commit_offset, header.consumer_group, header.topic, header.queue_id
    # A consumer of the dead master commits at this slave. Unchecked, the offset would become the group's, and so make the consumer's
    # next pull valid: here, and after this slave's promotion.
    if broker.is_slave and in_doubt(broker, topic):
        verdict = check_offset(broker, conn, group, topic, queue_id, offset, may_precede_heartbeat=True, trail=header.last_read)
        if verdict is not ACCEPT:
            offset = verdict.offset
    if broker.is_slave or handed_back:
        queue = broker.store.find_queue(topic, queue_id)
        # The commit was made at a slave, whose log may be shorter or longer than the master's. It counts only up to this queue's end,
        # which is 0 if all its messages are from before the topic's deletion, and only up to the last match of a trail that differs.
        end = 0 if queue is None or broker.deleted.covers(topic, queue.index.end_phy - 1) else queue.index.max_offset
        if queue is not None and header.last_read:
            same, differs = compared(broker, queue, header.last_read)
            end = end if differs is None else min(end, same)
        if offset > end and topic in broker.deleted.table:
            # The offset may be from before the deletion. Lowered only to `end`, it would skip all messages of the new topic.
            end = 0
        return offset if offset <= end else max(end, committed_here(broker, group, topic, queue_id, offset))
    return checked_commit(broker, conn, group, topic, queue_id, offset, header.last_read)


def checked_commit(
    broker: BrokerState, conn: Connection, group: str, topic: str, queue_id: int, offset: int, trail: str | None = None
) -> int:
    """The offset to store for a commit. If the commit is from before the topic was deleted, the group's current offset stays. A consumer
    may learn late that its topic was created again."""
    if in_doubt(broker, topic):
        verdict = check_offset(broker, conn, group, topic, queue_id, offset, may_precede_heartbeat=True, trail=trail)
        if verdict is not ACCEPT:
            offset = verdict.offset
    if topic not in broker.deleted.table:
        return offset
    queue = broker.store.find_queue(topic, queue_id)
    # An offset beyond the end is from the former topic. `next_offset` also counts records that are not flushed here yet, because a
    # slave may have served them.
    end = 0 if queue is None else queue.next_offset
    return offset if offset <= end else committed_here(broker, group, topic, queue_id, end)


def _may_hand_back(broker: BrokerState, conn: Connection, header: UpdateConsumerOffset | PullMessage, offset: int) -> bool:
    """Whether a slave may forward a commit to its master. A consumer without a trail may have its offset from the previous master."""
    guard = broker.offsets.guard
    sends_trails = header.last_read is not None or header.consumer_group in conn.states[ConnectionHistory].trail_groups
    if sends_trails or trio.current_time() >= guard.doubtful_until:
        return True
    # The old master is back as this slave, and a consumer with an old route reads on here. Handed back, its commit would make the group
    # skip the new master's first messages. So the slave keeps a commit beyond the divergence to itself, and some messages come twice.
    queue = broker.store.find_queue(header.topic, header.queue_id)
    return queue is None or queue.index.holds_below(offset, guard.diverges_at)


def store_commit(broker: BrokerState, conn: Connection, header: UpdateConsumerOffset | PullMessage, offset: int) -> bool:
    """Store a checked commit from an update or a pull. Returns False if the table refuses it."""
    hand_back = not broker.is_slave or _may_hand_back(broker, conn, header, offset)
    return broker.offsets.commit(header.consumer_group, header.topic, header.queue_id, offset, hand_back=hand_back)
