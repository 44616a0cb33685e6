"""Gathers the facts about the offset of a pull or a commit, and lets `offset_rule` judge it. That module explains the terms.

A topic is *in doubt* while a change is recorded for it: a divergence of the log (`tables.divergences`), or its deletion. Offsets named
`phy` are byte positions in the commit log. All others count the messages of one queue.

The checks raise `NotInMemory` if a read must wait for the disk. The request then runs again.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Hashable, Iterator
from contextlib import suppress
from math import inf
from typing import NamedTuple, TypeAlias

import trio

from trmq.broker.services.clients.history import ConnectionHistory, Served, remember
from trmq.broker.services.clients.registry import version_ms
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.tables.deletion import GROUP
from trmq.broker.tables.divergences import ANY_MEMBER, NEVER_READ, Divergence, Reading
from trmq.common import client_times
from trmq.common.record import store_time
from trmq.errors import RemoteProtocolError
from trmq.log import Queue
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.remoting import Connection
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.pull import CHOSEN_AGO_MS, OFFSET_CHOSEN, PULL_LITE, PULL_SUBSCRIPTION, UNPROVEN, PullMessage, UpdateConsumerOffset
from trmq.wire.names import TOOLS_GROUP
from trmq.wire.trail import Mark, read_trail

from .divergence import age_ms, has_expired
from .offset_rule import ACCEPT, AWAIT_HEARTBEAT, Change, Facts, Plain, Verdict, judge_offset, may_precede

logger = logging.getLogger("trmq.broker")

Request: TypeAlias = PullMessage | UpdateConsumerOffset
HEARTBEAT_WAIT_S = client_times.NEXT_HEARTBEAT_S
"""Apache's clients send a heartbeat each 30 s. Behind Apache's proxy, it never comes on the connection of the pulls."""


class Compared(NamedTuple):
    """The result of comparing a consumer's trail with a queue.

    The consumer's messages match the queue below offset `same`, and the last of them is at log offset `phy`. `differs` is the offset of
    the first known mismatch.
    """

    same: int = 0
    phy: int = -1
    differs: int | None = None
    differs_ms: int = 0
    """When the consumer's other message was stored."""


class Choice(NamedTuple):
    """Whether an application or a tool has chosen the offset, instead of reaching it by reading."""

    is_made: bool
    is_too_early: bool
    """A reader has chosen the offset before the queue got its first message, in a topic that was deleted and created again."""


NO_CHOICE = Choice(False, False)


def in_doubt(broker: BrokerProcess, topic: str) -> bool:
    """Whether a divergence of the log, or a deletion of this topic, is recorded."""
    return bool(broker.divergences.known) or topic in broker.deleted.table


def check_pull(opened: OpenStore, conn: Connection, command: Command, header: PullMessage) -> Verdict:
    """Judge the offset of a pull. The first verdict `AWAIT_HEARTBEAT` starts the time for which the heartbeat is awaited."""
    # Nearly each pull of Apache's clients ends here, before its further fields are decoded.
    if _goes_on(opened.broker, conn, header, opened.store.find_queue(header.topic, header.queue_id), header.queue_offset):
        return ACCEPT
    is_tool = header.consumer_group == TOOLS_GROUP and header.last_read is None  # trmq's readers use that group too
    choice = Choice(is_tool or _is_chosen(opened.broker, command), _choice_precedes_topic(opened, command, header))
    verdict = _check(opened, conn, header, header.queue_offset, choice=choice)
    due = conn.states[ConnectionHistory].heartbeat_due
    key = (header.consumer_group, header.topic)
    if verdict is AWAIT_HEARTBEAT and key not in due:
        remember(due, key, trio.current_time() + HEARTBEAT_WAIT_S)
    return verdict


def checked_commit(opened: OpenStore, conn: Connection, header: Request) -> int:
    """The offset to store for a commit. It is lowered if the consumer may have read messages that this log lacks."""
    broker = opened.broker
    if not header.last_read and not in_doubt(broker, header.topic):
        return header.commit_offset
    verdict = _check(opened, conn, header, header.commit_offset, is_commit=True)
    if isinstance(verdict, Plain):
        return header.commit_offset
    note_correction(broker, conn, header, kind="commit", asked=header.commit_offset, given=verdict.offset)
    return verdict.offset


def note_correction(broker: BrokerProcess, conn: Connection, header: Request, kind: str, asked: int, given: int) -> None:
    """Count a "pull" or a "commit" that did not get its offset. A consumer repeats its commit every few seconds, which is logged once."""
    broker.stats.offset_corrections += 1
    corrected = conn.states[ConnectionHistory].corrected
    key = _correction(broker, header, kind)
    if corrected.get(key) != asked:
        remember(corrected, key, asked)
        logger.warning(
            "group %s, topic %s, queue %d: the %s of offset %d from %s is corrected to %d, so that the consumer skips no new messages: "
            "its offset may date from before the broker lost the end of its log (as in a failover), or before the topic was deleted; if "
            "that offset was intended, seek to it again, or reset the group's offset",
            *(header.consumer_group, header.topic, header.queue_id, kind, asked, conn.peer[0], given),
        )


def _correction(broker: BrokerProcess, header: Request, kind: str) -> Hashable:
    """The key in `ConnectionHistory.corrected`. After another change, the same offset is corrected anew."""
    return _place(header), kind, broker.divergences.added, broker.deleted.table.get(header.topic)


# --- the facts for the rule


def _check(
    opened: OpenStore, conn: Connection, header: Request, offset: int, *, is_commit: bool = False, choice: Choice = NO_CHOICE
) -> Verdict:
    """Gather the facts about `offset`, find the earliest change that it may precede, and return the rule's verdict."""
    broker = opened.broker
    queue = opened.store.find_queue(header.topic, header.queue_id)
    # Nearly every request ends at one of these two shortcuts. A contract proves that the rule would accept it too.
    if _goes_on(broker, conn, header, queue, offset):
        return ACCEPT
    trail = compared(opened, queue, header.last_read) if header.last_read and queue is not None else Compared()
    if offset <= trail.same:
        return ACCEPT
    facts = _facts(opened, conn, header, queue, offset, trail, is_commit=is_commit, choice=choice)
    changes = _changes(opened, conn, header, facts, trail, _first_ms(opened, header))
    phy = min((phy for phy, change in changes if may_precede(facts, change)), default=None)
    return judge_offset(facts, None if phy is None else _first_offset(opened, header, queue, phy))


def _goes_on(broker: BrokerProcess, conn: Connection, header: Request, queue: Queue | None, offset: int) -> bool:
    """Whether a consumer without a trail goes on in a queue that this master has served on its connection."""
    is_plain = header.last_read is None and not broker.is_slave and not (isinstance(header, PullMessage) and header.own_place)
    return is_plain and queue is not None and offset <= queue.next_offset and was_served(broker, conn, header, queue)


def _facts(
    opened: OpenStore,
    conn: Connection,
    header: Request,
    queue: Queue | None,
    offset: int,
    trail: Compared,
    *,
    is_commit: bool = False,
    choice: Choice = NO_CHOICE,
) -> Facts:
    """What the broker knows about this request, its consumer and its queue. `Facts` explains each field."""
    broker = opened.broker
    group = header.consumer_group
    history = conn.states[ConnectionHistory]
    known = broker.clients.consumers.get(group)
    is_member = broker.clients.member(group, conn) is not None
    pull = header if isinstance(header, PullMessage) else None
    own_place = pull is not None and bool(pull.own_place)
    # Only a push consumer leaves its subscription out of a pull.
    relies_on_heartbeat = pull is not None and not pull.sys_flag & PULL_SUBSCRIPTION
    is_push = not own_place and (relies_on_heartbeat or (known is not None and known.is_push))
    will_send_heartbeat = relies_on_heartbeat or (pull is not None and bool(pull.sys_flag & PULL_LITE))
    # The heartbeat has the client id, which may have been checked. It also says whether the group broadcasts.
    needs_heartbeat = _place(header) in broker.divergences.readers or (relies_on_heartbeat and known is None)
    has_waited = trio.current_time() >= history.heartbeat_due.get((group, header.topic), inf)
    return Facts(
        offset=offset,
        is_commit=is_commit,
        is_slave=broker.is_slave,
        chosen=choice.is_made,
        chosen_too_early=choice.is_too_early,
        repeated=not is_commit and header.last_read is None and history.corrected.get(_correction(broker, header, "pull")) == offset,
        own_place=own_place,
        is_push=is_push,
        broadcasting=known is not None and known.broadcasting,
        is_member=is_member,
        subscribed_ms=trail.differs_ms or _subscribed_ms(opened, conn, header, is_push=is_push),
        heartbeat_may_help=not is_member and will_send_heartbeat and needs_heartbeat and not has_waited,
        served=was_served(broker, conn, header, queue),
        given_out=queue is not None and offset in history.given.get(queue.number, ()),
        same=trail.same,
        differs=trail.differs,
        end=0 if queue is None else queue.next_offset,
        committed=0 if own_place or queue is None else committed_here(broker, header, queue.index.max_offset),
    )


def _subscribed_ms(opened: OpenStore, conn: Connection, header: Request, *, is_push: bool) -> int:
    """When the consumer subscribed, as far as the broker can tell. 0 means unknown, and 1 means before every change."""
    broker = opened.broker
    group = header.consumer_group
    is_pull = isinstance(header, PullMessage)
    if (group, header.topic) in conn.states[ConnectionHistory].heartbeat_due and (is_push or not is_pull):
        # The consumer came with a doubtful pull. Its commits name no time, and a rebalance may have renewed the time in its heartbeat.
        return 1
    if (member := broker.clients.member(group, conn)) is not None:
        # Its clock may be ahead, but it has subscribed no later than its first heartbeat here.
        return min(member.since_ms, opened.store.now_ms() - int((trio.current_time() - member.first_heard) * 1000))
    if isinstance(header, PullMessage):
        return version_ms(header.sub_version)
    # A commit before the heartbeat. Until a consumer has been checked in this queue, the time of another member stands in.
    known = None if _place(header) in broker.divergences.readers else broker.clients.consumers.get(group)
    return 0 if known is None else next((one.since_ms for one in known.members.values()), 0)


def _changes(
    opened: OpenStore, conn: Connection, header: Request, facts: Facts, trail: Compared, first_ms: int | None
) -> Iterator[tuple[int, Change]]:
    """The changes of the queue, each with the log offset from which its messages may differ."""
    broker = opened.broker
    table = broker.divergences
    member = broker.clients.member(header.consumer_group, conn)
    of_client = NEVER_READ if member is None else table.reading(_place(header), member.client_id, facts.offset)
    of_group = table.reading(_place(header), ANY_MEMBER, facts.offset)
    group_made_at = table.made_at.get(GROUP + header.consumer_group, -1)
    for one in table.known:
        if one.lacks_only_queues and not _is_concerned(opened, header, one):
            continue
        change = Change(
            ms=one.ms,
            age_ms=age_ms(opened.store, one.end, one.ms),
            is_deletion=False,
            is_new_store=one.is_new_store,
            has_expired=has_expired(opened.store, one),
            trail_is_newer=trail.phy >= one.end,
            group_is_newer=group_made_at >= one.end,
            client_has_read=of_client.ms >= one.ms,
            group_has_read=of_group.ms >= one.ms,
        )
        yield one.at, change
    if (end := broker.deleted.table.get(header.topic)) is not None:
        # The store keeps no time of a deletion. But it is older than the first message of the new queue.
        age = 0 if first_ms is None else age_ms(opened.store, end, first_ms)
        # Only the process that has seen the deletion can tell an older member from a later run of a job.
        may_be_older = header.topic not in broker.deleted.seen and 0 < facts.subscribed_ms < (first_ms or inf)
        change = Change(
            ms=broker.deleted.seen.get(header.topic, 0),
            age_ms=age,
            is_deletion=True,
            is_new_store=False,
            has_expired=False,  # retention removes the entry of a deletion
            trail_is_newer=trail.same > 0,
            group_is_newer=group_made_at > end,
            client_has_read=of_client.deleted_at == end,
            group_has_read=of_group.deleted_at == end and not may_be_older,
        )
        yield 0, change


def may_have_begun_again(opened: OpenStore, header: Request) -> bool:
    """Whether a master may have begun this queue at 0 again, although another broker knew where it ended."""
    promotions = (one for one in opened.broker.divergences.known if one.lacks_only_queues and not has_expired(opened.store, one))
    return any(_is_concerned(opened, header, one) for one in promotions)


def _is_concerned(opened: OpenStore, header: Request, promotion: Divergence) -> bool:
    """Whether this queue may have begun at 0 again at the `promotion` of a master that lacked some queues.

    That is so if the topic is older than the promotion, and the queue got its first message after it, or has none.
    """
    if opened.broker.divergences.made_at.get(header.topic, -1) >= promotion.end:
        return False
    queue = opened.store.find_queue(header.topic, header.queue_id)
    return queue is None or not queue.index.holds_below(1, promotion.at)


def _place(header: Request) -> str:
    """The request's key in `Divergences.readers`."""
    return f"{header.topic}@{header.consumer_group}@{header.queue_id}"


def _first_ms(opened: OpenStore, header: Request) -> int | None:
    """When the queue got its first message, if its topic was deleted and created again."""
    if header.topic in opened.broker.deleted.table:
        with suppress(*UNUSABLE):
            index = opened.store.queue(header.topic, header.queue_id)
            unit = None if index is None else index.unit(0)
            return None if unit is None else _time_at(opened, unit[0])
    return None


def _time_at(opened: OpenStore, phy: int) -> int | None:
    """The store time of the record at `phy`. None if it is gone, or if its damage lasts: a consumer that is past it must go on."""
    try:
        record = opened.store.record(phy)
    except Damaged as damaged:
        if not damaged.is_lasting:
            raise
        return None
    return None if record is None else store_time(record)


def _first_offset(opened: OpenStore, header: Request, queue: Queue | None, phy: int) -> int:
    """The first offset at or after log offset `phy`. If that record has expired, a snapshot may still have later messages."""
    if queue is None:
        return 0
    found = queue.index.find(phy)
    return found if found > queue.index.min_offset else opened.compaction.min_offset(header.topic, header.queue_id)


def compared(opened: OpenStore, queue: Queue, trail: str) -> Compared:
    """Compare a consumer's trail with this queue. A *mark* is one message of the trail: its offset, log offset and store time.

    A mark beyond the queue's end is a mismatch on a master, unless its record still waits for its commit. A slave may only lag.
    """
    index = queue.index
    store = opened.store

    def is_missing(mark: Mark) -> bool:
        with suppress(*UNUSABLE):
            unit = index.unit(mark.offset)
            if unit is None or unit[0] != mark.phy or mark.phy < store.min_phy:
                return True
            return _time_at(opened, mark.phy) not in (None, mark.store_ms)
        # A damaged queue or record is no evidence of another log, so it counts as a match.
        return False

    def may_be_on_its_way(mark: Mark) -> bool:
        """Whether this queue may still get the message of a mark that is beyond its end."""
        if mark.phy < index.end_phy:  # the queue has passed that log offset, and yet lacks the queue offset
            return False
        if opened.broker.is_slave:
            return True
        # A slave can show a record before its master has flushed it.
        record = store.log.checked.record(mark.phy) if mark.offset < queue.next_offset else None
        return record is not None and store_time(record) == mark.store_ms

    def is_comparable(mark: Mark) -> bool:
        """Retention has removed the records of old marks. But a later record at the queue offset of such a mark proves another log."""
        if mark.phy >= store.min_phy:
            return True
        with suppress(*UNUSABLE):
            unit = index.unit(mark.offset)
            return unit is not None and unit[0] >= store.min_phy
        return False

    marks = [mark for mark in read_trail(trail) if mark.offset >= index.min_offset and is_comparable(mark)]
    beyond = [mark for mark in marks if mark.offset >= index.max_offset]
    if beyond and may_be_on_its_way(beyond[0]) and may_be_on_its_way(beyond[-1]):
        marks = marks[: -len(beyond)]
    matches = bisect_left(marks, True, key=is_missing)  # a match implies all earlier matches
    found = Compared(marks[matches - 1].offset + 1, marks[matches - 1].phy) if matches else Compared()
    return found if matches == len(marks) else found._replace(differs=marks[matches].offset, differs_ms=marks[matches].store_ms)


def committed_here(broker: BrokerProcess, header: Request, end: int) -> int:
    """The group's committed offset. 0 if there is none, or if it is beyond the queue's `end`."""
    offset = broker.offsets.query(header.consumer_group, header.topic, header.queue_id) or 0
    return offset if offset <= end else 0


def _is_chosen(broker: BrokerProcess, command: Command) -> bool:
    """Whether the request says that an application or a tool has chosen its offset."""
    claim = command.ext.get(OFFSET_CHOSEN)
    # UNPROVEN comes from another broker, which forwards a request for a static topic. It holds unless this broker knows of a loss.
    return claim is not None and not (claim == UNPROVEN and broker.divergences.may_reuse_offsets)


def _choice_precedes_topic(opened: OpenStore, command: Command, header: PullMessage) -> bool:
    """Whether a reader chose its offset before the topic was created again and got the queue's first message."""
    ago_ms = command.ext.get(CHOSEN_AGO_MS, "")[:18]
    return ago_ms.isdecimal() and (_first_ms(opened, header) or 0) > opened.store.now_ms() - int(ago_ms)


def commits_a_choice(opened: OpenStore, conn: Connection, command: Command, header: UpdateConsumerOffset) -> bool:
    """Whether this commit comes from a seek, or from a tool such as `mqadmin cloneGroupOffset`.

    A tool is recognised because it is no member of the group, and waits for the answer. But a Java application looks the same before its
    first heartbeat. So after a loss, a doubtful offset raises `RemoteProtocolError` once, and is accepted when it is repeated.
    """
    broker = opened.broker
    if _is_chosen(broker, command):
        return True
    if header.last_read is not None or broker.clients.member(header.consumer_group, conn) is not None or not command.awaits_answer:
        return False
    offset = header.commit_offset
    key = _correction(broker, header, "choice")
    refused = broker.divergences.refused
    if (
        broker.divergences.may_reuse_offsets
        and refused.get(key) != offset
        and _check(opened, conn, header, offset, is_commit=True) is not ACCEPT
    ):
        remember(refused, key, offset)
        raise RemoteProtocolError(
            f"offset {offset} is not committed: it may date from before the broker lost the end of its log (as in a failover), and the "
            "group would then skip new messages; repeat the request if you really want this offset",
            ResponseCode.SYSTEM_BUSY,
        )
    return True


# --- consumers that have been checked


def was_served(broker: BrokerProcess, conn: Connection, header: Request, queue: Queue | None) -> bool:
    """Whether a pull of this queue was answered on this connection since the last change."""
    served = None if queue is None else conn.states[ConnectionHistory].served.get((header.consumer_group, queue.number))
    return served is not None and served.divergences == broker.divergences.added


def as_served(broker: BrokerProcess, conn: Connection, group: str) -> Served:
    """The entry of `ConnectionHistory.served` for an answer now."""
    return Served(broker.divergences.added, broker.clients.member(group, conn) is not None)


def mark_served(opened: OpenStore, conn: Connection, header: PullMessage) -> None:
    """Trust this consumer's next offsets: on this connection, and once it has named itself, on each later one and at each later master.

    Call this only when a pull is answered. A commit may lag far behind the offset read in another log."""
    broker = opened.broker
    group = header.consumer_group
    history = conn.states[ConnectionHistory]
    queue = opened.store.find_queue(header.topic, header.queue_id)
    if queue is None or history.served.get((group, queue.number)) == (served := as_served(broker, conn, group)):
        return
    # False if the connection was served before, and only the consumer's heartbeat is new.
    is_first = not was_served(broker, conn, header, queue)
    remember(history.served, (group, queue.number), served)
    if broker.is_slave or header.own_place:
        return
    # An entry is needed if this consumer would be doubted without one, whatever offset within the queue it has by then.
    facts = _facts(opened, conn, header, queue, 0, Compared())
    changes = _changes(opened, conn, header, facts, Compared(), None)
    if any(may_precede(facts, _unchecked(change)) for _, change in changes):
        table = broker.divergences
        member = broker.clients.member(group, conn)
        rewound_from = history.corrected.get(_correction(broker, header, "pull"))
        reading = Reading(table.latest_ms, broker.deleted.table.get(header.topic), rewound_from)
        if is_first and not (facts.is_push or facts.broadcasting):
            table.note_reader(_place(header), ANY_MEMBER, reading)
        if member is not None and (facts.is_push or facts.broadcasting or facts.subscribed_ms):
            table.note_reader(_place(header), member.client_id, reading)


def _unchecked(change: Change) -> Change:
    """The change as it would look without the entries of `Divergences`. The next loss removes those of the newer groups."""
    return change._replace(client_has_read=False, group_has_read=False, group_is_newer=change.is_deletion and change.group_is_newer)
