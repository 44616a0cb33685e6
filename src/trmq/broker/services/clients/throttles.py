"""The rate limits and pauses of consumer groups. A request that may not have messages now is held, and gets no error.

Such requests stand in one line for each group, and take turns. A turn is worth `TURN_S` of the rate. A request in the line is *parked*:
arrivals in its queue do not wake it, so a group that waits costs producers and other groups nothing. If its deadline comes before its turn,
the next request of that client for that queue gets its place. So no queue and no member starves, however long the line is.

A master also counts the messages that its slaves deliver (`RateReports`). The brokers then take turns: the next turn of each is due when
all messages are paid for that were counted up to its last turn. No report can stall a group: reports add at most `SLAVE_DEBT_MAX_S`
of debt, and the master goes on with `MASTER_SHARE_MIN` of the rate meanwhile.

Upholds P-RATE-1, P-RATE-2.
"""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from typing import NamedTuple, TypeAlias

import trio

from trmq.broker.tables.groups import GroupTable
from trmq.common.bucket import Bucket
from trmq.host import Address
from trmq.remoting import Connection
from trmq.wire.limits import NO_LIMIT, TURN_S, TURN_WAIT_S, GroupLimit

from .holds import Hold, HoldDriver, QueueKey

BURST_S = 0.25
"""An idle group saves up the messages of this time. That makes up for a late timer, or for a client that is slow to ask again."""
PLACE_KEPT_S = 60.0
"""How long a place in the line waits for its client's next request."""
RECHECK_S = 5.0
"""The longest time between two alarms of a line. A pause ends by the wall clock, which may step."""
SLAVE_DEBT_MAX_S = 5.0
"""The reports of slaves raise a group's debt to at most this time."""
MASTER_SHARE_MIN = 0.25
"""The part of a group's rate that the master may deliver while the messages of its slaves are not paid for."""
ANY_COUNT = 1 << 30
"""The allowance of a group without a rate."""
SWEEP_MIN = 64
"""Ended holds are swept out of a line only if it is longer than this."""

Reader: TypeAlias = tuple[Address, QueueKey]
"""A client's address, and the queue that it reads."""


class KeptPlace(NamedTuple):
    """A position in the line, reserved for a client's next request until the time `until`."""

    place: int
    until: float


class Throttle:
    """The rate limit and the pause of one group, with its line of waiting requests.

    A handler asks for the request's `allowance`. If that is 0, it holds the request and calls `line_up`. Otherwise it reports the delivered
    messages with `took`.

    Here a *place* is a position in the line. A lower number comes first. `delivered(rate, messages)` is told of each delivery under a rate.
    """

    def __init__(
        self, driver: HoldDriver[Connection], now_ms: Callable[[], int], places: Iterator[int], delivered: Callable[[int, int], None]
    ) -> None:
        self._delivered = delivered
        self._driver = driver
        self._now_ms = now_ms
        self._places = places
        self.limit = NO_LIMIT
        self.waits = 0
        """The requests that had to wait for a turn, or for the end of a pause."""
        self._bucket: Bucket | None = None
        self._turn_by = math.inf
        """At a master: its next turn is due by this time, although slaves have added to the bucket's debt since its last turn."""
        self._slaves_paid_at = -math.inf
        """At a master: the time at which the messages of the last report are paid for."""
        self._no_turn_before = -math.inf
        """At a slave: the time of its next turn, according to its master."""
        self._line: list[tuple[int, int, Hold[Connection]]] = []
        """A heap by place. It may have holds that have ended, also with the same place as their client's next request."""
        self._sweep_at = SWEEP_MIN
        self._kept: OrderedDict[Reader, KeptPlace] = OrderedDict()
        self._alarm_at = math.inf

    def set_limit(self, limit: GroupLimit) -> None:
        self.limit = limit
        self._turn_by = math.inf
        self._no_turn_before = -math.inf
        if not limit.rate:
            self._bucket = None
        elif self._bucket is None:
            self._bucket = Bucket(limit.rate, BURST_S)
        else:
            self._bucket.set_rate(limit.rate, trio.current_time())
        self._set_alarm()

    @property
    def is_paused(self) -> bool:
        return self.limit.paused_until_ms > 0 and self.limit.paused_until_ms > self._now_ms()

    @property
    def share(self) -> int:
        """The messages of one turn."""
        return max(1, int(self.limit.rate * TURN_S)) if self.limit.rate else ANY_COUNT

    def wait_ms(self, asked_ms: int) -> int:
        """How long a request stays in the line, if it has asked to wait `asked_ms` for messages."""
        return asked_ms if self.is_paused else max(asked_ms, int(TURN_WAIT_S * 1000))

    def allowance(self, conn: Connection, key: QueueKey, hold: Hold[Connection] | None = None) -> int:
        """The messages that this request may get now. `hold` is the request, if it is held."""
        if self._opens_at() > trio.current_time():
            return 0
        if (first := self._first()) is None:
            return self.share
        kept = self._kept.get((conn.peer, key))
        place = hold.place if hold is not None and hold.place else kept.place if kept is not None else math.inf
        return self.share if place <= first.place else 0

    def took(self, conn: Connection, key: QueueKey, messages: int) -> None:
        """Charge delivered messages to the rate. The client has had its turn, so its kept place ends."""
        self._kept.pop((conn.peer, key), None)
        if self._bucket is not None:
            now = trio.current_time()
            self._bucket.take(messages, now)
            self._turn_by = math.inf
            if now < self._slaves_paid_at:
                self._turn_by = now + messages / (self.limit.rate * MASTER_SHARE_MIN)
            self._delivered(self.limit.rate, messages)

    def slave_took(self, messages: int) -> float:
        """Charge the messages that a slave has delivered. Returns the seconds until that slave's next turn. The group must have a rate."""
        assert self._bucket is not None
        now = trio.current_time()
        self._turn_by = min(self._turn_by, self._bucket.open_at)  # otherwise two busy slaves would leave the master no turn
        latest = max(self._bucket.open_at, now + SLAVE_DEBT_MAX_S)
        self._bucket.take(messages, now)
        self._bucket.open_at = min(self._bucket.open_at, latest)
        self._slaves_paid_at = min(self._bucket.open_at, now + SLAVE_DEBT_MAX_S)
        return max(0.0, self._bucket.open_at - now)

    def delay_turn(self, wait_s: float) -> None:
        """At a slave: give the group no turn for this long, because other brokers have used its rate."""
        self._no_turn_before = trio.current_time() + wait_s

    def line_up(self, hold: Hold[Connection]) -> None:
        """Park a held request in the line, at its client's kept place or else at the end. At its turn, its `look` is called."""
        if hold.parked:
            return
        if not hold.place:
            kept = self._kept.pop((hold.conn.peer, hold.key), None)
            hold.place = next(self._places) if kept is None else kept.place
            self.waits += 1
        self._driver.holds.park(hold)
        heapq.heappush(self._line, (hold.place, next(self._places), hold))
        # No request leaves the front of a paused group's line, so ended holds would pile up in it.
        if len(self._line) > self._sweep_at:
            self._line = sorted(entry for entry in self._line if entry[2].alive)
            self._sweep_at = SWEEP_MIN + 2 * len(self._line)
        self._set_alarm()

    def hold_back(self, hold: Hold[Connection], *, final: bool) -> None:
        """Handle a held request that has no allowance: put it into the line.

        With `final`, its deadline has come before its turn. It is answered without messages, and its client keeps the place.
        """
        if final:
            self._keep_place(hold)
        else:
            self.line_up(hold)

    def _keep_place(self, hold: Hold[Connection]) -> None:
        reader = (hold.conn.peer, hold.key)
        now = trio.current_time()
        while self._kept and next(iter(self._kept.values())).until < now:
            self._kept.popitem(last=False)
        if hold.place and reader not in self._kept:
            self._kept[reader] = KeptPlace(hold.place, now + PLACE_KEPT_S)

    def _first(self) -> Hold[Connection] | None:
        """The first hold in the line that has not ended. Ended ones before it are removed."""
        while self._line and not self._line[0][2].alive:
            heapq.heappop(self._line)
        return self._line[0][2] if self._line else None

    def _opens_at(self) -> float:
        """The Trio time from which the group may have messages again."""
        if self.is_paused:
            return trio.current_time() + (self.limit.paused_until_ms - self._now_ms() + 1) / 1000
        if self._bucket is None:
            return -math.inf
        return max(self._no_turn_before, min(self._bucket.open_at, self._turn_by))

    def _set_alarm(self) -> None:
        """Have `_ring` called when the next turn is due, unless an earlier alarm is set."""
        if not self._line:
            return
        now = trio.current_time()
        if (at := min(max(self._opens_at(), now), now + RECHECK_S)) < self._alarm_at:
            self._alarm_at = at
            self._driver.set_alarm(at, self._ring)

    def _ring(self, at: float) -> None:
        """Give one turn, if it is time."""
        if at != self._alarm_at:  # an earlier alarm has replaced this one
            return
        self._alarm_at = math.inf
        if (hold := self._first()) is not None and self._opens_at() <= trio.current_time():
            heapq.heappop(self._line)
            self._driver.release(hold)
        self._set_alarm()


class Throttles:
    """The throttles of all groups. It updates them when a group's attributes change.

    `table` has the groups with a rate or a pause. Without such a group it is empty, and nothing here runs for a message.
    """

    def __init__(self, groups: GroupTable, driver: HoldDriver[Connection], now_ms: Callable[[], int]) -> None:
        self._groups = groups
        self._driver = driver
        self._now_ms = now_ms
        self.table: dict[str, Throttle] = {}
        self._changed_ms: dict[str, int] = {}
        self._places = count(1)
        self.on_delivered: Callable[[str, int, int], None] | None = None
        """At a slave: gets the consumer group, its rate and the number of messages, for each delivery under a rate."""
        groups.on_attributes = self._follow

    def get(self, group: str) -> Throttle | None:
        """The group's throttle, or None if the group has neither a rate nor a pause now."""
        throttle = self.table.get(group)
        if throttle is not None and not throttle.limit.rate and not throttle.is_paused:
            # The pause has ended. The throttle's alarm still releases the requests in its line.
            self.table.pop(group).set_limit(NO_LIMIT)
            return None
        return throttle

    def with_rate(self, group: str, rate: int) -> Throttle | None:
        """The group's throttle if the group has this rate, or else None. A slave learns of a new rate later than its master."""
        throttle = self.table.get(group)
        return throttle if throttle is not None and rate > 0 and throttle.limit.rate == rate else None

    def limit_of(self, group: str) -> GroupLimit:
        return NO_LIMIT if (throttle := self.table.get(group)) is None else throttle.limit.at(self._now_ms())

    def unchanged_ms(self, group: str) -> float:
        """For how long the group has had its present rate, and no pause. A standstill before that is not the consumers' fault."""
        if (changed_ms := self._changed_ms.get(group)) is None:
            return math.inf
        return max(0, self._now_ms() - changed_ms)

    def _delivered(self, group: str, rate: int, messages: int) -> None:
        if self.on_delivered is not None:
            self.on_delivered(group, rate, messages)

    def _follow(self, group: str) -> None:
        """Create, update or remove the group's throttle, after its attributes may have changed."""
        config = self._groups.get(group)
        throttle = self.table.get(group)
        limit = NO_LIMIT if config is None else GroupLimit.of(config.attributes)
        if throttle is None and limit.at(self._now_ms()) != NO_LIMIT:
            throttle = self.table[group] = Throttle(self._driver, self._now_ms, self._places, partial(self._delivered, group))
        if throttle is not None and limit != throttle.limit:
            throttle.set_limit(limit)
            self._changed_ms[group] = max(self._now_ms(), limit.paused_until_ms)
            if limit == NO_LIMIT:
                del self.table[group]
        if config is None:
            self._changed_ms.pop(group, None)
