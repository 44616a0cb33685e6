"""`Leftovers`: decides when a master runs a `Sweep`, and warns of limits that are nearly full.

A sweep visits all groups, topics and offsets. So it runs only with a reason, and its pause grows with the tables.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager, suppress

import trio

from trmq.broker.serving.reports.capacity import offset_usage, topic_usage
from trmq.broker.state.round import Round
from trmq.common.usage import NEARLY_FULL, Usage, UsageLog
from trmq.wire.names import retry_topic

from .sweep import GRACE_S, Sweep
from .topic_removal import FAILURES

logger = logging.getLogger("trmq.broker")

PAUSE_MIN_S = 1.0
ENTRIES_A_SECOND = 2_000
"""The pause after a sweep has one second for so many entries. That keeps sweeps at about a hundredth of a core."""
INTERVAL_MAX_S = 3600.0
"""The longest time between two sweeps. A sweep without a reason finds what an earlier master or release has left."""
LOOKS_AN_EXPIRY = 10
"""The number of sweeps within idleGroupExpirySec."""


class Leftovers:
    """Starts the sweeps of one round, one at a time.

    `new_sweep` creates a sweep. It takes the groups that existed when the round began.
    """

    def __init__(
        self, round_: Round, usages: Callable[[], list[Usage]], may_sweep: Callable[[], bool], new_sweep: Callable[[Container[str]], Sweep]
    ) -> None:
        self._broker = round_.broker
        self._round = round_
        self._usages = usages
        self._may_sweep = may_sweep
        self._new_sweep = new_sweep
        self._log = UsageLog(logger)
        self._inherited = frozenset(round_.broker.groups.table)
        self._is_running = False
        self._is_wanted = False
        self._has_rest = False
        """The last sweep has left something that a later one may remove."""
        self._deleted: set[str] = set()
        """The groups that have left the table since the last scan."""
        self._swept_at = trio.current_time()
        self._swept_state: object = None

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Set the broker's callbacks to this object while the block runs. Use it inside the round's nursery."""
        self._connect(self._scan, self._topics_changed, self._group_removed)
        try:
            yield
        finally:
            self._connect(lambda: None, lambda: None, self._broker.stats.forget_group)

    def _connect(self, on_scan: Callable[[], None], on_topics: Callable[[], None], on_removed: Callable[[str], None]) -> None:
        self._broker.housekeeping.on_scan = on_scan
        self._broker.on_topics = on_topics
        self._broker.groups.on_removed = on_removed

    def _group_removed(self, group: str) -> None:
        if group not in self._broker.clients.consumers:
            self._broker.stats.forget_group(group)
            self._deleted.add(group)

    def _topics_changed(self) -> None:
        """Start a sweep at once if the topic table is nearly full. A burst of new groups must not wait for the next scan."""
        if not self._broker.config.is_slave:
            self._log.note([usage := topic_usage(self._broker.config, self._broker.topics)])
            if usage.share >= NEARLY_FULL:
                self._start()

    def _is_crowded(self) -> bool:
        return self._broker.groups.is_at_limit or topic_usage(self._broker.config, self._broker.topics).share >= NEARLY_FULL

    def _scan(self) -> None:
        """Log the limits that are nearly full. Start a sweep if one is due, or if it has a reason and `_state` has changed."""
        broker = self._broker
        self._log.note(self._usages())
        deleted = self._deleted
        self._deleted = set()
        if not self._may_sweep():
            return
        self._has_rest |= any(group not in broker.groups.table and retry_topic(group) in broker.topics for group in deleted)
        has_reason = self._has_rest or self._is_crowded() or offset_usage(broker.offsets).share >= NEARLY_FULL
        if (has_reason and self._state() != self._swept_state) or trio.current_time() >= self._swept_at + self._interval_s():
            self._start()

    def _state(self) -> object:
        """A value to compare with that of the last sweep. While it stays the same, another sweep would find nothing."""
        broker = self._broker
        is_new_master = trio.current_time() < broker.rounds.serves_since + GRACE_S
        tables = broker.groups.version, broker.topics.version, broker.clients.changes, broker.deleted.changes
        return self._round.opened.store.min_phy, tables, is_new_master

    def _interval_s(self) -> float:
        """The time after which a sweep runs without another reason."""
        if expiry_s := self._broker.config.idle_group_expiry_sec:
            return min(INTERVAL_MAX_S, expiry_s / LOOKS_AN_EXPIRY)
        return 0.0 if self._broker.groups.idle_since else INTERVAL_MAX_S

    def _start(self) -> None:
        self._is_wanted = True
        if not self._is_running:
            self._is_running = True
            self._round.nursery.start_soon(self._run)

    async def _run(self) -> None:
        """Run sweeps while one is wanted, with a pause after each."""
        broker = self._broker
        while self._is_wanted and self._may_sweep():
            self._is_wanted = False
            self._swept_at = trio.current_time()
            self._has_rest = True
            self._swept_state = None
            with suppress(*FAILURES):  # the next scan tries again
                state = self._state()
                self._has_rest = await self._new_sweep(self._inherited).run()
                self._swept_state = state
            entries = len(broker.topics.table) + len(broker.offsets.table) + len(broker.offsets.began)
            await trio.sleep(max(PAUSE_MIN_S, entries / ENTRIES_A_SECOND))
        self._is_running = False
