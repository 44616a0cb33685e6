"""`StateReader`: puts together what a broker knows about a consumer group, for an operator's question or a scrape of metrics.

It reads the tables that consuming keeps anyway. So it adds no work to a message.

One such question is a *look*. It is done in steps (`Work`), so topics and groups may change while it runs. `wire.group_state` explains the
fields of the result.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TypeVar

import trio

from trmq.broker.base.census import Census
from trmq.broker.base.reading_rule import unless_damaged
from trmq.broker.base.turns import Work
from trmq.broker.features.pop.progress import Progress
from trmq.broker.services.clients.offset_watch import Age, Track
from trmq.broker.services.clients.registry import ConsumerGroup
from trmq.broker.services.stats import GROUP_GET_NUMS, POPPED_AGAIN_NUMS, SNDBCK_PUT_NUMS, TOPIC_PUT_NUMS
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.errors import CorruptRecord, DiskFull, RemoteProtocolError
from trmq.host import address_text
from trmq.log import Queue
from trmq.log.base.cold_reads import read_in_steps
from trmq.log.base.index_files import UNUSABLE
from trmq.message import READ, MessageQueue
from trmq.remoting import Connection
from trmq.runtime.pacing import Pace
from trmq.wire.group_state import SHOWN_TOPICS_MAX, UNKNOWN, GroupState, MemberState, QueueState, TopicState
from trmq.wire.names import dlq_topic, retry_topic

from .lag import Owed, consumed_topics, owed
from .waiting import census_of

T = TypeVar("T")

READS_MAX = 2500
"""The most reads in one look at all groups, for the ages of messages and for filters. Each may open a file. Further groups repeat their
last ages."""
COUNT_S = 0.2
"""How long a look waits for the census of timers. The census goes on in the background, so a later look has all retries."""
MEMBERS_MAX = 1000
"""The members of one group that are listed."""


class StateReader:
    """Reads the states of consumer groups for one look. Its limit of reads and its census of timers serve all groups of that look.

    With `all_queues`, it also lists the queues without a lag, and reads every age.
    """

    def __init__(self, round_: Round, *, all_queues: bool = False) -> None:
        self._broker = round_.broker
        self._opened = round_.opened
        self._round = round_
        self._all_queues = all_queues
        self._reads = 0
        self._pace = Pace()
        self._timers: Census | None = None
        """The counts of waiting timers by topic. None before the census, and if this broker could not make one."""
        self._has_counted = False

    @property
    def may_read(self) -> bool:
        """Whether this look may still read the ages of messages from the store."""
        return self._all_queues or self._reads < READS_MAX

    def group(self, name: str, known_topics: Iterable[str]) -> Work[GroupState]:
        """The group's state in all topics that it consumes, with its retries."""
        broker = self._broker
        retries = retry_topic(name)
        state = yield from self.in_topics(name, topics := consumed_topics(broker, name, known_topics))
        # A retry may arrive before the group's first commit in its retry topic. It is a lag all the same.
        if retries in broker.topics and retries not in topics:
            uncommitted = yield from self._topic(name, retries, broker.topics.table[retries].read_queue_nums)
            if any(queue.lag for queue in uncommitted.queues):
                state.topics.append(uncommitted)
        if retries in broker.topics:
            if not self._has_counted:
                yield self._count_timers
            state.waiting_retries = 0 if self._timers is None else self._timers.count(retries)
        return state

    async def _count_timers(self) -> None:
        """Count the waiting timers and delayed messages, once for each look. The retries that wait for their time are among them."""
        self._has_counted = True
        with suppress(RemoteProtocolError):
            self._timers = await census_of(self._round, "timers", COUNT_S)

    def in_topics(self, name: str, topics: Iterable[str]) -> Work[GroupState]:
        """The group's settings, members and dead letters, and its state in these topics."""
        broker = self._broker
        now = trio.current_time()
        state = GroupState(name, broker.config.broker_name)
        settings = broker.groups.get(name)
        state.retries_max = 0 if settings is None else settings.retry_max_times
        state.rate_limit, state.paused_until_ms = broker.throttles.limit_of(name)
        state.refusal = broker.guard.of_groups.recent(name, now)
        if (online := broker.clients.consumers.get(name)) is not None:
            _add_members(state, online)
            for topic in islice(online.subscriptions if online.all_broadcast else (), SHOWN_TOPICS_MAX):
                # A broadcasting group has no lag. So a subscribed topic is listed here only if the broker refuses its pulls.
                if refusal := _refusal(broker, name, topic):
                    state.topics.append(TopicState(topic, 0, refusal=refusal))
        for topic in topics:
            if (config := broker.topics.get(topic)) is not None:  # it may be deleted between two steps
                state.topics.append((yield from self._topic(name, topic, config.read_queue_nums)))
        if dlq_topic(name) in broker.topics:
            state.dead_letters = (yield from self._read(partial(_dead_letters, self._opened, name))) or 0
        if self._pace.due():
            yield
        return state

    def _topic(self, group: str, topic: str, queue_count: int) -> Work[TopicState]:
        """The group's state in one topic: its queues, its rates, and why its pulls are refused."""
        broker = self._broker
        opened = self._opened
        key = f"{topic}@{group}"
        may_read = self.may_read
        state = TopicState(topic, queue_count)
        track = broker.housekeeping.offset_watch.track(key, trio.current_time())
        is_popped = False
        for queue_id in range(queue_count):
            found = yield from self._read(partial(_owed, opened, group, topic, queue_id))
            # Messages that the group's filter rejects are no lag. Each further read tries the filter on more of the fetched ones.
            while found is not None and found[1].may_shrink and self._reads < READS_MAX:
                self._reads += 1
                yield
                found = yield from self._read(partial(_owed, opened, group, topic, queue_id))
            if found is not None and (self._all_queues or found[1].in_flight or found[1].ready):
                state.queues.append((yield from self._queue(group, *found, track, may_read=may_read)))
            elif self._all_queues:  # the queue has never had a message, or is damaged
                state.queues.append(QueueState(queue_id, owner=_puller(broker, group, topic, queue_id)))
            is_popped |= found is not None and found[1].popped is not None
            if self._pace.due():
                yield
        state.in_per_s = broker.stats.minute_rate(TOPIC_PUT_NUMS, topic)
        state.done_per_s = broker.housekeeping.offset_watch.per_s(key, trio.current_time(), is_popped=is_popped)
        state.deliveries = _in_last_minute(broker, GROUP_GET_NUMS, key)
        state.failures = _in_last_minute(broker, SNDBCK_PUT_NUMS, key) + _in_last_minute(broker, POPPED_AGAIN_NUMS, key)
        state.refusal = _refusal(broker, group, topic)
        state.absent_filters = broker.disputes.absent(group, topic)
        return state

    def _queue(self, group: str, queue: Queue, its: Owed, track: Track, *, may_read: bool) -> Work[QueueState]:
        """The group's state in one queue: its lag (`its`), its owner, the ages of its messages, and how long its offset stands still."""
        broker = self._broker
        topic = queue.topic
        queue_id = queue.queue_id
        state = QueueState(queue_id, its.end, its.oldest, its.in_flight, its.ready, owner=_puller(broker, group, topic, queue_id))
        lock = self._round.locks.lease(group, MessageQueue(topic, broker.config.broker_name, queue_id), broker.clock_ms())
        state.lock_holder, state.lock_left_ms = lock or ("", 0)
        wait = broker.disputes.wait_of(group, topic, queue_id)
        if its.popped is not None:
            state.waits_for_member = wait is not None and not its.popped.is_finished(wait.offset)
        else:
            state.waits_for_member = wait is not None and its.unfetched <= wait.offset
        if its.popped is not None:
            _add_oldest_lease(state, its.popped, broker.clients.consumers.get(group), broker.now_ms())
        elif state.owner:
            state.owner_only_commits = broker.offsets.pulled.query(group, topic, queue_id) is None
        if its.oldest < its.end:
            state.age_ms = yield from self._age_ms(track, queue, its.oldest, is_unfetched=False, may_read=may_read)
        if its.unfetched == its.oldest:
            state.ready_age_ms = state.age_ms
        elif its.unfetched < its.end:
            state.ready_age_ms = yield from self._age_ms(track, queue, its.unfetched, is_unfetched=True, may_read=may_read)
        state.still_ms = int(min(_still_ms(broker, group, topic, state, track), broker.throttles.unchanged_ms(group)))
        # The time in which the group was stopped does not count as a standstill of its present members.
        if group in broker.clients.consumers:
            track.note_online(now := trio.current_time())
            state.still_ms = int(min(state.still_ms, 1000 * (now - track.resumed_at)))
        state.has_moved = queue_id in track.moved
        if self._all_queues and its.oldest:
            state.last_ms = (yield from self._read(partial(self._opened.store.store_time, topic, queue_id, its.oldest - 1))) or 0
        return state

    def _age_ms(self, track: Track, queue: Queue, offset: int, *, is_unfetched: bool, may_read: bool) -> Work[int]:
        """The age of the message at `offset`, or 0 if its store time cannot be read. `track` keeps that time for the next look.

        `is_unfetched` chooses the entry of `track`: for the first message that was never fetched, or for the first unfinished one. If a
        read is needed without `may_read`, the result is the age that was last reported, or `UNKNOWN`.
        """
        known = track.ages.get((queue.queue_id, is_unfetched))
        if known is not None and (known.queue_number, known.offset) == (queue.number, offset):
            stored_ms = known.stored_ms
        elif may_read:
            self._reads += 1
            stored_ms = (yield from self._read(partial(self._opened.store.store_time, queue.topic, queue.queue_id, offset))) or 0
        else:
            return UNKNOWN if known is None else known.age_ms
        age_ms = max(0, self._broker.now_ms() - stored_ms) if stored_ms else 0
        track.ages[queue.queue_id, is_unfetched] = Age(queue.number, offset, stored_ms, age_ms)
        return age_ms

    def _read(self, read: partial[T]) -> Work[T | None]:
        """Call `read`, and wait for the disk if needed. Returns None if it fails: one damaged queue must not cost the whole answer."""
        try:
            return (yield from read_in_steps(self._broker.host.disk, partial(unless_damaged, read)))
        except (CorruptRecord, DiskFull, *UNUSABLE):
            return None


def _owed(opened: OpenStore, group: str, topic: str, queue_id: int) -> tuple[Queue, Owed] | None:
    """The queue and the group's lag in it. None if the store has no such queue."""
    queue = opened.store.find_queue(topic, queue_id)
    if queue is None:
        return None
    its = owed(opened, group, topic, queue)
    # The group is offline, so nothing is in flight. The next member fetches again what the stopped ones had.
    if its.popped is None and group not in opened.broker.clients.consumers:
        its = its._replace(unfetched=its.oldest, in_flight=0, ready=its.in_flight + its.ready)
    return queue, its


def _dead_letters(opened: OpenStore, group: str) -> int:
    index = opened.store.queue(dlq_topic(group), 0)
    return 0 if index is None else index.max_offset - index.min_offset


def _in_last_minute(broker: BrokerProcess, name: str, key: str) -> int:
    windows = broker.stats.windows(name, key)
    return 0 if windows is None else windows[0].sum


def _still_ms(broker: BrokerProcess, group: str, topic: str, queue: QueueState, track: Track) -> int:
    """For at least how long the group's offset in the queue has not moved. 0 if a standstill says nothing about the consumers."""
    # A commit of a static topic reaches only its newest part, so the older ones stay behind although they are consumed.
    if track.is_left or broker.topics.was_remapped(topic):
        return 0
    if (committed := broker.offsets.query(group, topic, queue.queue_id)) is not None:
        return int(1000 * track.still_s(queue.queue_id, committed, trio.current_time()))
    # The group has no offset here. Count only the time in which a message waited, the group had subscribed, and this broker watched.
    subscribed_ms = broker.now_ms() - (broker.offsets.since_ms(group, topic) or 0)
    watched_ms = 1000 * (trio.current_time() - track.began)
    return max(0, min(queue.age_ms, subscribed_ms, int(watched_ms)))


def _add_members(state: GroupState, online: ConsumerGroup[Connection]) -> None:
    for member in islice(online.members.values(), MEMBERS_MAX):
        address = address_text(*member.conn.peer)
        wishes = member.wishes
        state.members.append(MemberState(member.client_id, address, member.language, wishes.filters, wishes.digest, member.broadcasts))
    state.member_count = len(online.client_ids)
    state.pops = online.consume_type == "CONSUME_POP"
    state.broadcasts = online.all_broadcast


def _puller(broker: BrokerProcess, group: str, topic: str, queue_id: int) -> str:
    """The client id of the member that has pulled this queue last, or the address of a puller that is no member. "" if there is none."""
    conn = broker.clients.pullers.get(group, topic, queue_id)
    online = broker.clients.consumers.get(group)
    if conn is None or conn.closed or online is None:
        return ""
    if (member := online.members.get(conn)) is not None:
        return member.client_id
    # A proxy may pull on other connections than those of its clients' heartbeats. But a client that has other groups has left this one.
    return "" if conn in broker.clients else address_text(*conn.peer)


def _add_oldest_lease(state: QueueState, popped: Progress, online: ConsumerGroup[Connection] | None, now_ms: int) -> None:
    """Fill in which member holds the queue's oldest popped message, for how long, and after how many orderly attempts."""
    state.is_popped = True
    state.owner = ""
    if (lease := popped.leases.get(popped.floor)) is None or popped.floor in popped.due:
        return
    if lease.holder:
        members = () if online is None else islice(online.members.values(), MEMBERS_MAX)
        state.owner = next((member.client_id for member in members if member.holder == lease.holder), "")
    state.is_pushed = bool(lease.holder)
    state.held_ms = 0 if lease.given_back else max(0, now_ms - lease.pop_ms)
    if lease.attempt is not None:
        state.attempts = lease.times


def _refusal(broker: BrokerProcess, group: str, topic: str) -> str:
    """Which setting makes `handlers.consume.pull.check` refuse the group, as a text for an operator. "" if none does."""
    settings = broker.groups.get(group)
    config = broker.topics.get(topic)
    online = broker.clients.consumers.get(group)
    if settings is None and not broker.config.auto_create_subscription_group:
        return f"the group does not exist at {broker.config.broker_name}"
    if not broker.readable:
        return "the broker's brokerPermission lacks the read permission"
    if config is not None and not config.perm & READ:
        return f"the perm of topic {topic} lacks the read permission"
    if settings is not None and not settings.consume_enable:
        return "the group is switched off (consumeEnable=false)"
    if settings is not None and online is not None and online.broadcasting and not settings.consume_broadcast_enable:
        return "the group may not broadcast (consumeBroadcastEnable=false)"
    return f"the group is forbidden to read topic {topic}" if broker.groups.forbids_reading(group, topic) else ""
