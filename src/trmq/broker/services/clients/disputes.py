"""`Disputes`: the topics in which the members of a consumer group want different messages, as during a rollout that changes a filter.

A group's *claims* on a topic are the interests that a reader must respect (`contest`). They have three sources:

* The present members, by their heartbeats.
* A member that has left during a dispute. Its claim *lingers*, because it may be restarting. The *newest* claim, that of the process
  that has started last, is the goal of the rollout, so it lingers for minutes. The others linger for seconds. A rollback starts a process
  with the former filter, and so makes that the newest.
* The table `disputed_filters`, which a master writes. Its claims count at a slave that follows a master, and at any broker until each
  living member has had the time for a heartbeat.

A member that changes its filter, or leaves a group that agrees, leaves no claim behind. A group that agrees has no state here.
"""

from __future__ import annotations

import logging
import shlex
from collections.abc import Callable, Collection, Iterable
from functools import partial
from math import inf

import attrs
import trio

from trmq.broker.tables.disputed_filters import DisputedFilters, StoredFilter
from trmq.common import client_times
from trmq.remoting import Connection
from trmq.runtime.signals import Signal, paced
from trmq.wire.group_state import SHOWN_CHARS_MAX, WAITING_FIELD
from trmq.wire.names import retry_topic

from .contest import Contest, RetryContest
from .holds import HoldDriver
from .interest import EVERYTHING, Claims, Interest
from .registry import Clients, Parting
from .unheard import Unheard
from .variants import Variant

logger = logging.getLogger("trmq.broker")

LINGER_S = {Parting.CLOSED: 20.0, Parting.LOST: client_times.NEXT_HEARTBEAT_S}
"""How long a claim lingers. A member that has only lost its connection returns with its next heartbeat."""
NEWEST_LINGER_S = {Parting.CLOSED: 300.0, Parting.LOST: 600.0}
"""The same for the newest claim. Kubernetes pauses for up to 5 minutes before it starts a crashed process again."""
INHERITED_S = client_times.NEXT_HEARTBEAT_S + 10
"""How long the table's claims count without a master to follow. The addition is for the start of a round, and for the clients' routes."""
LOOK_S = 1.0
"""While claims linger or are inherited, their times are checked at this interval."""
WAIT_FRESH_S = 60.0
"""A reader that still waits looks at its queue again within this time."""
WARN_AFTER_S = 300.0
"""The status warns of a queue that has waited for this long. Most rollouts are over sooner."""

# The limits of the claims that no present member has. A longer filter, and further filters of a topic, count as one for all messages.
KEPT_CHARS_MAX = 1024
KEPT_A_TOPIC_MAX = 8
KEPT_TOPICS_MAX = 20_000
CLIENTS_MAX = 10_000
"""The most clients of one group that are remembered during its dispute."""


@attrs.define
class Wait:
    """A reader has stopped at `offset`, first at the time `since` and last at the time `seen`."""

    offset: int
    since: float
    seen: float


@attrs.define
class _Topic:
    """What is known about one group in one topic, beyond its present members."""

    claims: Claims | None = None
    """None unless claims differ, or some are of no present member."""
    lingering: dict[Interest, float] = attrs.Factory(dict)
    """The end of each lingering claim."""
    inherited: frozenset[Interest] = frozenset()
    newest: Interest | None = None
    waits: dict[int, Wait] = attrs.Factory(dict)
    """By queue id."""


class Disputes:
    """The claims of all groups that disagree. `run` must run in each round.

    Each change of a topic's claims raises `Clients.changes`, which voids the remembered decisions about pulls and pops.
    """

    def __init__(self, clients: Clients[Connection], table: DisputedFilters, holds: HoldDriver[Connection]) -> None:
        self._clients = clients
        self._table = table
        self._holds = holds
        self._groups: dict[str, dict[str, _Topic]] = {}
        """By group and topic. No value is empty."""
        self._timed: dict[tuple[str, str], _Topic] = {}
        """Those that have lingering or inherited claims, or nothing but waits."""
        self._known_clients: dict[str, dict[str, int]] = {}
        """For each group with a dispute: client id -> the key of its last variant. Such a client only reconnects; it does not start."""
        self.awaits_members = False
        """This master is so new that a living member may not have sent it a heartbeat."""
        self._unannounced: set[str] = set()
        """During that time: the groups for which such a member has pulled without naming its filter."""
        self.unheard = Unheard(clients, self.heard)
        self._is_master = False
        self._inherited_until = -inf
        self._to_wake: set[str] = set()
        """The topics whose held pulls and pops must look again."""
        self._work = Signal()
        clients.on_variant = self._variant_changed
        clients.on_member = self._member_joined
        table.on_copied = self._inherit

    # --- for readers

    def concerns(self, group: str) -> bool:
        """Whether members of the group differ in anything, or have differed a short time ago."""
        online = self._clients.consumers.get(group)
        return group in self._groups or group in self._unannounced or (online is not None and online.differs)

    def is_disputed(self, group: str, topic: str) -> bool:
        known = self._find(group, topic)
        return known is not None and known.claims is not None

    def contest(self, group: str, topic: str, own: Interest | None) -> Contest | None:
        """How a reader with this interest must read the topic. None if it can skip nothing that the group wants.

        `own` is None if the reader's filter is not known.
        """
        if own == EVERYTHING:
            return None
        known = self._find(group, topic)
        if known is not None and known.claims is not None:
            claims = known.claims
            return Contest(own, claims if own is None or own in claims.interests else Claims([own, *claims.interests]))
        present = self._present(group, topic)
        if own is None:  # the members that this master has heard may be the first ones of a rollout
            return Contest(None, Claims(present)) if present and group in self._unannounced else None
        # The reader is no member, or its heartbeat with a new filter is on the way.
        return Contest(own, Claims([own, *present])) if present and own not in present else None

    def note_unannounced(self, group: str) -> None:
        """Note a pull without a filter from a connection without a heartbeat. Call it only while `awaits_members`."""
        if group not in self._unannounced:
            self._unannounced.add(group)
            self._clients.changes += 1

    def retry_contest(self, group: str, variant: Variant) -> RetryContest:
        """How a member with these subscriptions must read the group's retry topic."""
        return RetryContest(variant.claims, partial(self._claims, group))

    def note_wait(self, group: str, topic: str, queue_id: int, offset: int) -> None:
        """Note that a reader waits at this offset for another member. It is woken when the claims change."""
        now = trio.current_time()
        known = self._topic(group, topic)
        if not known.waits and known.claims is not None:
            logger.info(
                "consumer group %s keeps messages of topic %s for the members that want them, because its members use different filters; "
                "`trmq group show %s --why` lists them",
                group,
                topic,
                shlex.quote(group),
            )
        if (wait := known.waits.get(queue_id)) is not None and wait.offset == offset:
            wait.seen = now
        else:
            known.waits[queue_id] = Wait(offset, now, now)
        if known.claims is None and (group, topic) not in self._timed:
            self._timed[group, topic] = known
            self._work.set()

    def heard(self, group: str) -> None:
        """Wake the group's waiting readers after a heartbeat or an answer to `unheard`. One may have waited until its filter is known."""
        if topics := [topic for topic, known in self._groups.get(group, {}).items() if known.waits]:
            self._to_wake.update(topics)
            self._work.set()

    # --- for operators

    def wait_of(self, group: str, topic: str, queue_id: int) -> Wait | None:
        """Where a reader of this queue has waited a short time ago."""
        known = self._find(group, topic)
        wait = None if known is None else known.waits.get(queue_id)
        return wait if wait is not None and trio.current_time() < wait.seen + WAIT_FRESH_S else None

    def absent(self, group: str, topic: str) -> list[str]:
        """The filters that count in this topic although no present member has them, as short texts."""
        interests = self._claims(group, topic).interests.difference(self._present(group, topic))
        return sorted(str(one)[:SHOWN_CHARS_MAX] for one in interests)

    def report(self, committed: Callable[[str, str, int], int | None]) -> dict[str, str]:
        """For the runtime info: a warning about one group whose queue has waited for long. `committed` gives a group's offset."""
        now = trio.current_time()
        for group, topics in self._groups.items():
            for topic, known in topics.items():
                for queue_id, wait in known.waits.items():
                    is_long = wait.since + WARN_AFTER_S <= now < wait.seen + WAIT_FRESH_S
                    if is_long and (committed(group, topic, queue_id) or 0) <= wait.offset:
                        text = (
                            f"messages of topic {topic} have waited for {(now - wait.since) // 60:,.0f} minutes, because the members of "
                            f"consumer group {group} have different subscriptions: run `trmq group show {shlex.quote(group)} --why`"
                        )
                        return {WAITING_FIELD: text}
        return {}

    # --- the claims

    def _find(self, group: str, topic: str) -> _Topic | None:
        topics = self._groups.get(group)
        return None if topics is None else topics.get(topic)

    def _topic(self, group: str, topic: str) -> _Topic:
        return self._find(group, topic) or self._groups.setdefault(group, {}).setdefault(topic, _Topic())

    def _present(self, group: str, topic: str) -> Collection[Interest]:
        online = self._clients.consumers.get(group)
        return () if online is None else online.variants.claims(topic)

    def _claims(self, group: str, topic: str) -> Claims:
        known = self._find(group, topic)
        return Claims(self._present(group, topic)) if known is None or known.claims is None else known.claims

    def _variant_changed(self, group: str, variant: Variant, parting: Parting | None) -> None:
        """Follow a variant that has got its first member, or has lost its last one by `parting`."""
        if not self.concerns(group):
            return
        for topic, interest in variant.claims.items():
            is_gone = interest not in self._present(group, topic)
            if parting in LINGER_S and is_gone and self.is_disputed(group, topic) and len(self._timed) < KEPT_TOPICS_MAX:
                known = self._topic(group, topic)
                kept = _kept(interest) if len(known.lingering) < KEPT_A_TOPIC_MAX else EVERYTHING
                is_newest = self._is_master and known.newest == _kept(interest)
                linger_s = NEWEST_LINGER_S[parting] if is_newest else LINGER_S[parting]
                known.lingering[kept] = max(known.lingering.get(kept, -inf), trio.current_time() + linger_s)
            self._refresh(group, topic)
        self._refresh(group, retry_topic(group))

    def _member_joined(self, group: str, client_id: str, variant: Variant) -> None:
        """Make a member's claims the newest, if its process has just started, or has changed its filter."""
        if group not in self._groups:
            return
        if group not in self._known_clients:
            others = (one for one in self._clients.consumers[group].members.values() if one.client_id != client_id)
            self._known_clients[group] = {one.client_id: one.variant.key for one in others if one.variant is not None}
        known_clients = self._known_clients[group]
        if known_clients.get(client_id) == variant.key:
            return
        if len(known_clients) < CLIENTS_MAX:
            known_clients[client_id] = variant.key
        for topic, interest in variant.claims.items():
            known = self._find(group, topic)
            # A new master hears the running members one by one. That is no start.
            if known is not None and known.newest != _kept(interest) and _kept(interest) not in known.inherited:
                known.newest = _kept(interest)
                latest = trio.current_time() + max(LINGER_S.values(), default=0)
                known.lingering = {one: min(end, latest) for one, end in known.lingering.items()}
                self._refresh(group, topic)

    def _inherit(self, name: str) -> None:
        """Let the claims of one entry of the table count, in place of those of its former value."""
        topic, _, group = name.rpartition("@")
        filters = self._table.table.get(name, ()) if trio.current_time() < self._inherited_until else ()
        known = self._topic(group, topic)
        known.inherited = frozenset(map(_interest_of, filters))
        known.newest = next((_interest_of(one) for one in filters if one.is_newest), None)
        self._refresh(group, topic)

    def _refresh(self, group: str, topic: str) -> None:
        """Put the claims on a topic together after any of them has changed, and wake its readers. A master also writes the table."""
        present = self._present(group, topic)
        if self._find(group, topic) is None and len(present) < 2:
            return
        known = self._topic(group, topic)
        known.lingering = {interest: end for interest, end in known.lingering.items() if interest not in present}
        interests = known.inherited.union(present, known.lingering)
        is_disputed = len(interests) > 1 or len(interests) > len(present)
        if not is_disputed or known.claims is None or known.claims.interests != interests:
            known.claims = Claims(interests) if is_disputed else None
            self._clients.changes += 1
            self._to_wake.update((topic, retry_topic(group)))
        if known.lingering or known.inherited:
            self._timed[group, topic] = known
        else:
            self._timed.pop((group, topic), None)
            if not is_disputed:
                self._forget(group, topic)
        if self._is_master:
            self._table.put(f"{topic}@{group}", _stored(interests, known.newest) if is_disputed else ())
        self._work.set()

    def _forget(self, group: str, topic: str) -> None:
        del self._groups[group][topic]
        if not self._groups[group]:
            del self._groups[group]
            self._known_clients.pop(group, None)

    # --- time

    def begin_round(self, *, is_master: bool) -> None:
        """Let the table's claims count for a while, because this broker may not have heard all members."""
        self._is_master = self.awaits_members = is_master
        self._unannounced.clear()
        self._inherited_until = trio.current_time() + INHERITED_S
        for name in list(self._table.table):
            self._inherit(name)

    async def run(self, follows_master: Callable[[], bool]) -> None:
        """End the claims whose time is over, and wake the readers after each change. Never returns."""
        while True:
            if follows_master():
                has_ended = self._inherited_until <= trio.current_time()
                self._inherited_until = trio.current_time() + INHERITED_S
                async for name in paced(list(self._table.table) if has_ended else ()):
                    self._inherit(name)
            if self.awaits_members and trio.current_time() >= self._inherited_until:
                self.awaits_members = False
                if self._unannounced:
                    self._unannounced.clear()
                    self._clients.changes += 1
            async for (group, topic), known in paced(list(self._timed.items())):
                self._expire(group, topic, known)
            topics = self._to_wake
            self._to_wake = set()
            async for key in paced(self._holds.holds.queues_of(topics) if topics else ()):
                self._holds.look_again(key)
            pause_s = LOOK_S if self._timed or (self._table.table and not self._is_master) else inf
            with trio.move_on_at(min(trio.current_time() + pause_s, self._inherited_until if self.awaits_members else inf)):
                await self._work.wait()

    def _expire(self, group: str, topic: str, known: _Topic) -> None:
        now = trio.current_time()
        lingering = {interest: end for interest, end in known.lingering.items() if now < end}
        inherited = known.inherited if now < self._inherited_until else frozenset()
        if self._is_master and known.newest is not None and known.newest in known.inherited - inherited:
            lingering.setdefault(known.newest, now + NEWEST_LINGER_S[Parting.LOST])  # `_refresh` drops it if a member has it
        is_unused = known.claims is None and all(wait.seen + WAIT_FRESH_S <= now for wait in known.waits.values())
        if is_unused or (lingering, inherited) != (known.lingering, known.inherited):
            known.lingering = lingering
            known.inherited = inherited
            self._refresh(group, topic)


def _kept(interest: Interest) -> Interest:
    """The interest, if it is small enough to be kept without a member."""
    is_small = len(interest.tags) <= KEPT_CHARS_MAX and len(interest.sql) + sum(map(len, interest.tags)) <= KEPT_CHARS_MAX
    return interest if is_small else EVERYTHING


def _stored(interests: Collection[Interest], newest: Interest | None) -> tuple[StoredFilter, ...]:
    kept: Iterable[Interest] = set(map(_kept, interests)) if len(interests) <= KEPT_A_TOPIC_MAX else [EVERYTHING]
    return tuple(sorted(StoredFilter(tuple(sorted(one.tags)), one.sql, one == newest) for one in kept))


def _interest_of(stored: StoredFilter) -> Interest:
    return Interest(frozenset(stored.tags), stored.sql)
