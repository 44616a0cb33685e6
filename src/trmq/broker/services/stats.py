"""Statistics for monitoring: rates over 10 s, 60 s and 600 s, totals since midnight, counts per topic and group, latencies.

The hot path only adds integers: two per stored message (`topic_puts`, `topic_bytes`), a few per pull answer or read batch.
Rates are computed from samples of these totals, taken every 10 s. When the broker has been idle for the longest window, sampling pauses
until the next activity.

Counts per topic and group (`VIEW_BROKER_STATS_DATA`) are kept for a minute, an hour and a day, each with its own step, and
forgotten a day after they last changed.

Displayed times are ms of the wall clock. Measured times are seconds of Trio's clock.
Source: `StoreStatsService`, `BrokerStatsManager`, `BrokerStats`; ref:protocol#11.6.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator
from datetime import datetime
from enum import IntEnum, auto
from itertools import islice
from typing import NamedTuple

import attrs
import trio

from trmq.broker.base.commit.pending_acks import Stored
from trmq.remoting.meter import NO_CODE, QUICK_MS, Histogram, RequestMeter, code_of
from trmq.runtime.signals import paced
from trmq.wire.names import is_system_topic

SAMPLE_S = 10.0
WINDOWS_S = (10, 60, 600)
LATENCY_STEPS_MS = (0, 10, 50, 100, 200, 500, 1000, 2000, 3000, 4000, 5000, 10_000)
"""Upper ends of the latency classes that Apache prints; one more class lies above."""
LATENCY_LABELS = "<=0ms 0~10ms 10~50ms 50~100ms 100~200ms 200~500ms 500ms~1s 1~2s 2~3s 3~4s 4~5s 5~10s 10s~"
"""rocketmq-exporter drops all runtime metrics of a broker that lacks one of these."""
FINE_STEPS_MS = tuple(sorted({*LATENCY_STEPS_MS, *(round(0.05 * 1.25**n, 3) for n in range(60))}))
"""Upper ends of the counted classes: 0.05 ms to 26 s, each 25 % above the last, plus Apache's classes."""
SERIES_MAX = 30_000
"""The most series that are kept. Further items are not counted."""
SERIES_SPARE = SERIES_MAX // 5
"""If there is room for fewer new series than this, those of groups without a consumer are dropped."""

TOPIC_PUT_NUMS = "TOPIC_PUT_NUMS"
TOPIC_PUT_SIZE = "TOPIC_PUT_SIZE"
BROKER_PUT_NUMS = "BROKER_PUT_NUMS"
BROKER_GET_NUMS = "BROKER_GET_NUMS"
USER_PUT_NUMS = "BROKER_PUT_NUMS_WITHOUT_SYSTEM_TOPIC"
USER_GET_NUMS = "BROKER_GET_NUMS_WITHOUT_SYSTEM_TOPIC"
TIMER_ENQUEUE_NUMS = "TIMER_ENQUEUE_NUMS"
TIMER_DEQUEUE_NUMS = "TIMER_DEQUEUE_NUMS"
GROUP_GET_NUMS = "GROUP_GET_NUMS"
GROUP_GET_SIZE = "GROUP_GET_SIZE"
SNDBCK_PUT_NUMS = "SNDBCK_PUT_NUMS"
POPPED_AGAIN_NUMS = "TRMQ_POPPED_AGAIN_NUMS"
DLQ_PUT_NUMS = "DLQ_PUT_NUMS"


class Event(IntEnum):
    """What metrics count for each topic."""

    COMMITTED = auto()
    ROLLED_BACK = auto()
    TIMER_SET = auto()
    TIMER_DUE = auto()


EVENT_BOUNDS_S = {Event.COMMITTED: (5, 60, 600, 3600, 43_200, 86_400), Event.TIMER_SET: (60, 600, 3600, 43_200, 86_400, 259_200)}
"""The upper ends of the classes for a transaction's duration and for a timer's delay. Other events are only counted."""
SIZE_BOUNDS = (1 << 10, 4 << 10, 512 << 10, 1 << 20, 2 << 20, 4 << 20)
"""The upper ends of the classes of message sizes, in bytes."""


class Window(NamedTuple):
    """The sum in one window, its rate per second, and its average per call."""

    sum: int
    tps: float
    average: float


class Sample(NamedTuple):
    """The broker's totals at the time `at`, in seconds of Trio's clock. `BrokerStats` explains them under the same names."""

    at: float
    puts: int
    found: int
    missed: int
    transferred: int
    user_puts: int
    user_gets: int


class Series:
    """The history of one count. `value` is its total. `times` counts the events behind it, such as answers, for the average.

    It has three tiers of samples (time, value, times): every 10 s for a minute, every 10 min for an hour, and every hour for a day.
    """

    __slots__ = ("_tiers", "changed_at", "times", "value")

    def __init__(self, now: float) -> None:
        self.value = 0
        self.times = 0
        self.changed_at = now
        self._tiers: tuple[deque[tuple[float, int, int]], ...] = tuple(deque([(now, 0, 0)], maxlen=size) for size in (7, 7, 25))

    def sample(self, now: float, *, as_before: bool = False) -> None:
        """Add a sample to each tier that is due. `as_before` repeats the last sample, after an idle period."""
        for tier, step in zip(self._tiers, (SAMPLE_S, 600.0, 3600.0), strict=True):
            if now - tier[-1][0] >= step - 0.5:
                value, times = tier[-1][1:] if as_before else (self.value, self.times)
                if value != tier[-1][1]:
                    self.changed_at = now
                tier.append((now, value, times))

    def window(self, which: int, now: float) -> Window:
        """The growth of the count in the last minute (`which` is 0), hour (1) or day (2)."""
        at, value, times = self._tiers[which][0]
        for step in reversed(self._tiers[which]):
            if now - step[0] >= (60, 3600, 86_400)[which] - 0.5:
                at, value, times = step
                break
        total = self.value - value
        return Window(total, total / max(now - at, 1.0), total / max(self.times - times, 1))


@attrs.frozen
class Latencies:
    """Store latencies in ms: 99th and 99.9th percentile, maximum, and a histogram in Apache's format."""

    p99_ms: float
    p999_ms: float
    max_ms: float
    classes: str


class BrokerStats:
    """All counts of one broker. `run` takes the samples.

    An *item* is a count with a `Series`. It has a name, such as `TOPIC_PUT_NUMS`, and a key: a topic, `topic@group` or the cluster.
    """

    def __init__(self, wall_ms: Callable[[], int], cluster: str = "", online: Container[str] = ()) -> None:
        """`online` has the groups with a consumer."""
        self._online = online
        self._wall_ms = wall_ms
        self.boot_ms = wall_ms()
        self.topic_puts: defaultdict[str, int] = defaultdict(int)
        """Messages stored per topic since the start."""
        self.topic_bytes: defaultdict[str, int] = defaultdict(int)
        """The sizes of their records."""
        self.requests: RequestMeter | None = None
        """The latencies of requests. None without metrics; `topic_sizes` and `events` then stay empty."""
        self.topic_sizes: defaultdict[str, list[int]] = defaultdict(lambda: Histogram(SIZE_BOUNDS).counts)
        """For each topic, the number of messages in each class of `SIZE_BOUNDS`."""
        self.events: dict[tuple[Event, str], Histogram] = {}
        self.totals: dict[tuple[str, str], Callable[[], int]] = {
            (BROKER_PUT_NUMS, cluster): lambda: self.puts,
            (BROKER_GET_NUMS, cluster): lambda: self.transferred,
            (USER_PUT_NUMS, cluster): lambda: self.user_puts,
            (USER_GET_NUMS, cluster): lambda: self.user_gets,
        }
        """Items that are read at each sample: (name, key) -> the total so far. They exist from the start."""
        self.kernel_puts = 0
        """How many of the stored messages the kernel has encoded."""
        self._of_deleted = 0
        """The number of stored messages whose topics were deleted since."""
        self._system_topics: set[str] = set()
        self._classified = 0
        """`_system_topics` has those among the first `_classified` keys of `topic_puts`."""
        self._system_gets = 0
        """The part of `transferred` that is from system topics."""
        self.put_failed = self.dead_letters = 0
        self.found = 0
        """The answers to pulls and pops that had messages."""
        self.missed = 0
        """The answers to pulls that had none."""
        self.offset_corrections = 0
        """The pulls and commits whose offset may have been of a lost log or a deleted topic, and was not accepted."""
        self.transferred = 0
        """The messages that consumers were given."""
        self.catch_up: Callable[[], None] | None = None
        """Set while the kernel has answered pulls that `found`, `transferred` and the series lack. It adds them."""
        self.is_idle = False
        """No samples are taken until something is counted."""
        self.get_max_ms = 0.0
        """The longest time that the store took to read a pull."""
        self._samples: deque[Sample] = deque(maxlen=WINDOWS_S[-1] // int(SAMPLE_S) + 2)
        self._series: dict[tuple[str, str], Series] = {}
        self._by_owner: dict[str, set[tuple[str, str]]] = {}
        """The keys of `_series`, by each of their `_owners`."""
        self._of_pulls: dict[str, tuple[Series, Series]] = {}
        """By `topic@group`, the two series that each pull changes. So a pull needs only one lookup."""
        self._fine = [0] * (len(FINE_STEPS_MS) + 1)
        """The number of requests that stored records, in each latency class of `FINE_STEPS_MS`, since the start."""
        self._put_max_ms = 0.0
        self._seen: dict[tuple[str, str], int] = {}
        """For items that are read from a total: the total at the last `_count`."""
        self._fine_before: deque[list[int]] = deque(maxlen=int(60 / SAMPLE_S) + 1)
        """Copies of `_fine` at the samples of the last minute."""
        self._active: trio.Event | None = None
        """Exists while the sampling pauses. Setting it ends the pause."""
        self._day = self._today()
        self._morning = {"put": (0, 0), "get": (0, 0)}  # (yesterday's, today's) totals at midnight

    # --- counting

    def put(self, topic: str, count: int, size: int) -> None:
        """Count `count` messages that were appended, in `size` bytes together."""
        self.topic_puts[topic] += count
        self.topic_bytes[topic] += size
        if self.requests is not None and count:
            self.topic_sizes[topic][bisect_left(SIZE_BOUNDS, size // count)] += count

    def note(self, event: Event, topic: str, at_ms: int = 0, count: int = 1) -> None:
        """Count an event for the metrics. Its histogram gets the seconds between now and the wall time `at_ms`, or 0 without `at_ms`."""
        if self.requests is not None:
            if (seconds := self.events.get((event, topic))) is None:
                seconds = self.events[event, topic] = Histogram(EVENT_BOUNDS_S.get(event, ()))
            seconds.add(at_ms and abs(self._wall_ms() - at_ms) / 1000, count)

    def dead_letter(self, group: str, topic: str) -> None:
        self.dead_letters += 1
        self._add(DLQ_PUT_NUMS, f"{topic}@{group}", 1)

    def stored(self, answers: list[Stored], ms: float, frames: list[bytes] | None) -> None:
        """Count requests that stored records, and were answered `ms` after their batch was read. It is a `pending_acks.Count`.

        `frames` are the answers that they got. None stands for their answers of success.
        """
        meter = self.requests
        total = 0
        # Some requests did not get their answer of success. So each is counted under the response code of its own frame.
        if meter is not None and frames is not None and frames != [one.answer for one in answers]:
            _count_each(meter, answers, ms, frames)
            meter = None
        for one in answers:
            total += (count := one.requests)
            if meter is None:
                continue
            # A short cut for the usual case: a success in the fastest class.
            if ms <= QUICK_MS and one.answer is not None and (times := meter.successes.get(one.request.code)) is not None:
                times.counts[0] += count
                times.sum += ms * count
            else:
                meter[one.request.code, 0 if one.answer else NO_CODE].add(ms, count)
        self._fine[bisect_left(FINE_STEPS_MS, ms)] += total
        if ms > self._put_max_ms:
            self._put_max_ms = ms
        if self._active is not None:
            self._active.set()

    def refused(self, answers: list[Stored], ms: float, code: int) -> None:
        """Count requests whose records the disk did not take. They were answered with `code` after `ms`."""
        for one in answers:
            self.put_failed += one.requests
            if self.requests is not None:
                self.requests[one.request.code, code if one.answer else NO_CODE].add(ms, one.requests)

    def pulled(self, key: str, count: int, size: int, answers: int = 1) -> None:
        """Count `answers` answers to pulls, which had `count` messages and `size` bytes together. `key` is `topic@group`."""
        self.found += answers
        self.transferred += count
        if (both := self._of_pulls.get(key)) is not None:
            counts, sizes = both
            counts.value += count
            sizes.value += size
            counts.times += answers
            sizes.times += answers
        else:
            self._add(GROUP_GET_NUMS, key, count, answers)
            self._add(GROUP_GET_SIZE, key, size, answers)
            # A system topic never enters `_of_pulls`, so each of its pulls is counted here.
            if is_system_topic(key.rpartition("@")[0]):
                self._system_gets += count
            elif (GROUP_GET_NUMS, key) in self._series and (GROUP_GET_SIZE, key) in self._series:
                self._of_pulls[key] = self._series[GROUP_GET_NUMS, key], self._series[GROUP_GET_SIZE, key]
        if self._active is not None:
            self._active.set()

    def popped_again(self, key: str) -> None:
        """A pop delivers a message that was not acknowledged. `key` is `topic@group`."""
        self._add(POPPED_AGAIN_NUMS, key, 1)

    def sent_back(self, group: str, topic: str) -> None:
        """A consumer gave a message back."""
        self._add(SNDBCK_PUT_NUMS, f"{topic}@{group}", 1)

    def _add(self, name: str, key: str, count: int, times: int = 1) -> None:
        """Add to an item, and create its series if it has none. At `SERIES_MAX`, a new item is not counted unless it is in `totals`.

        A new series begins at the last sample. Its first count may hold all that came since, and would otherwise give too high a rate.
        """
        series = self._series.get((name, key))
        if series is None:
            if len(self._series) >= SERIES_MAX and (name, key) not in self.totals:
                return
            series = self._series[name, key] = Series(self._samples[-1].at if self._samples else trio.current_time())
            for owner in _owners(key):
                self._by_owner.setdefault(owner, set()).add((name, key))
        series.value += count
        series.times += times

    def _catch_up(self) -> None:
        """Add the pulls that the kernel has answered to the counts. Call this before the counts of pulls are read or dropped."""
        if self.catch_up is not None:
            self.catch_up()

    # --- showing

    @property
    def puts(self) -> int:
        """The messages stored since the start, also those of deleted topics."""
        return self._of_deleted + sum(self.topic_puts.values())

    @property
    def user_puts(self) -> int:
        """`puts` as Apache counts them: without dead letters and system topics. So a delayed message counts once, when it is due."""
        self._classify_topics()
        return self.puts - self.dead_letters - sum(self.topic_puts.get(topic, 0) for topic in self._system_topics)

    @property
    def user_gets(self) -> int:
        """`transferred` without the messages of system topics."""
        self._catch_up()
        return self.transferred - self._system_gets

    def _classify_topics(self) -> None:
        """Bring `_system_topics` up to date.

        It looks only at the topics that are new since the last call: the last keys of `topic_puts`.
        """
        self._system_topics.update(filter(is_system_topic, islice(reversed(self.topic_puts), len(self.topic_puts) - self._classified)))
        self._classified = len(self.topic_puts)

    def items(self) -> Iterator[tuple[str, str, int]]:
        """Name, key and total of each item. Those of groups without a consumer come last. The caller may `await` between two items."""
        self._catch_up()
        later = []
        for (name, key), series in self._series.copy().items():
            if self._is_offline(key):
                later.append((name, key, series.value))
            else:
                yield name, key, series.value
        yield from later

    def _is_offline(self, key: str) -> bool:
        """Whether this key names a group that has no consumer."""
        _, at, group = key.rpartition("@")
        return bool(at) and group not in self._online

    def rate(self, what: str, window_s: int, now: Sample | None = None) -> float:
        """The growth per second of the field `what` of `Sample`, over the last `window_s` or since the start."""
        now = now or self._sample()
        base = now
        for sample in reversed(self._samples):
            base = sample
            if now.at - sample.at >= window_s:
                break
        elapsed = now.at - base.at
        return float(getattr(now, what) - getattr(base, what)) / elapsed if elapsed > 0 else 0.0

    def triple(self, what: str) -> str:
        """The rates over 10 s, 60 s and 600 s, as tools read them; `total` is found and missed together."""
        names = ("found", "missed") if what == "total" else (what,)
        now = self._sample()  # it looks at all topics
        return " ".join(str(sum(self.rate(name, window, now) for name in names)) for window in WINDOWS_S)

    def windows(self, name: str, key: str) -> tuple[Window, Window, Window] | None:
        """(minute, hour, day) of one item, None if it was never counted."""
        self._catch_up()
        self._count_topic(key)
        if (total := self.totals.get((name, key))) is not None:
            self._count(name, key, total())
        series = self._series.get((name, key))
        if series is None:
            return None
        now = trio.current_time()
        return series.window(0, now), series.window(1, now), series.window(2, now)

    def minute_rate(self, name: str, key: str) -> float:
        found = self.windows(name, key)
        return 0.0 if found is None else found[0].tps

    def latencies(self) -> Latencies:
        """The latencies of the requests that stored records in the last minute, as Apache's. Only the maximum is since the start."""
        fine = [now - before for now, before in zip(self._fine, self._fine_before[0], strict=True)] if self._fine_before else self._fine
        counts = [0] * (len(LATENCY_STEPS_MS) + 1)
        for step, count in zip((*FINE_STEPS_MS, math.inf), fine, strict=True):
            counts[bisect_left(LATENCY_STEPS_MS, step)] += count
        classes = " ".join(f"[{label}]:{count}" for label, count in zip(LATENCY_LABELS.split(), counts, strict=True))
        return Latencies(self._percentile(fine, 0.99), self._percentile(fine, 0.999), self._put_max_ms, classes)

    def mornings(self) -> dict[str, tuple[int, int, int]]:
        """Totals of "put" and "get" without system topics: at yesterday's midnight, at today's, now. Midnight is local time."""
        self._roll_day()
        return {"put": (*self._morning["put"], self.user_puts), "get": (*self._morning["get"], self.user_gets)}

    def counted_of(self, topics: Iterable[str]) -> list[str]:
        """Those of `topics` for which there are counts."""
        self._catch_up()
        return [topic for topic in topics if topic in self.topic_puts or topic in self._by_owner]

    def forget(self, topic: str) -> None:
        """Drop the counts of a deleted topic. The broker's totals do not change."""
        self._classify_topics()
        self._of_deleted += self.topic_puts.pop(topic, 0)
        self._classified = len(self.topic_puts)
        self.topic_bytes.pop(topic, None)
        self.topic_sizes.pop(topic, None)
        for event in Event:
            self.events.pop((event, topic), None)
        for name in TOPIC_PUT_NUMS, TOPIC_PUT_SIZE:
            self._seen.pop((name, topic), None)
        self._drop_all(topic)

    def forget_group(self, group: str) -> None:
        self._drop_all(f"@{group}")

    def _drop_all(self, owner: str) -> None:
        """Drop the series of a topic, or of a group if `owner` is `@group`. The items of `totals` stay."""
        self._catch_up()
        for item in self._by_owner.get(owner, set()).difference(self.totals):
            self._drop(*item)

    def _drop(self, name: str, key: str) -> None:
        if self._series.pop((name, key), None) is None:
            return
        for owner in _owners(key):
            self._by_owner[owner].remove((name, key))
            if not self._by_owner[owner]:
                del self._by_owner[owner]
        self._of_pulls.pop(key, None)

    # --- sampling

    async def run(self) -> None:
        """Take samples until cancelled. Sleeps while the broker is idle."""
        quiet = 0
        await self._take()
        while True:
            await trio.sleep(SAMPLE_S)
            quiet = 0 if await self._take() else quiet + 1
            if quiet > WINDOWS_S[-1] / SAMPLE_S + 1:
                self._active = trio.Event()
                self.is_idle = True
                await self._active.wait()
                self._active = None
                self.is_idle = False
                await self._resume()
                quiet = 0

    async def _take(self) -> bool:
        """Sample all counts, in steps. Returns False if nothing changed since the last sample."""
        self._roll_day()
        async for topic in paced(list(self.topic_puts)):
            self._count_topic(topic)
        self._catch_up()
        for item, total in self.totals.items():
            self._count(*item, total())
        self._fine_before.append(list(self._fine))
        now = self._sample()
        moved = not self._samples or self._samples[-1][1:] != now[1:]
        self._samples.append(now)
        async for key, series in paced(list(self._series.items())):
            series.sample(now.at)
            gives_way = len(self._series) > SERIES_MAX - SERIES_SPARE and self._is_offline(key[1])
            if gives_way or now.at - series.changed_at > 86_400:
                self._drop(*key)
        return moved

    async def _resume(self) -> None:
        """End an idle period: repeat the last samples with the current time."""
        self._roll_day()
        now = trio.current_time()
        self._samples.append(self._samples[-1]._replace(at=now))
        async for series in paced(list(self._series.values())):
            series.sample(now, as_before=True)

    def _sample(self) -> Sample:
        self._catch_up()
        return Sample(trio.current_time(), self.puts, self.found, self.missed, self.transferred, self.user_puts, self.user_gets)

    def _count_topic(self, topic: str) -> None:
        """Bring the topic's two series of stored messages up to date. `put` only adds to the plain totals."""
        if new := self.topic_puts.get(topic, 0) - self._seen.get((TOPIC_PUT_NUMS, topic), 0):
            self._count(TOPIC_PUT_NUMS, topic, self.topic_puts[topic], new)
            self._count(TOPIC_PUT_SIZE, topic, self.topic_bytes[topic], new)

    def _count(self, name: str, key: str, total: int, times: int = 1) -> None:
        """Add to an item what `total` has grown by since the last call.

        A total that has fallen adds nothing. That happens when it begins again, with a reopened store.
        """
        self._add(name, key, max(0, total - self._seen.get((name, key), 0)), times)
        self._seen[name, key] = total

    def _percentile(self, fine: list[int], share: float) -> float:
        """The latency in ms that `share` of the requests in `fine` did not exceed: the upper end of its class, or the maximum if lower."""
        rest = (1 - share) * sum(fine)
        for at in range(len(fine) - 1, -1, -1):
            rest -= fine[at]
            if rest < 0:
                return min(FINE_STEPS_MS[at], self._put_max_ms) if at < len(FINE_STEPS_MS) else self._put_max_ms
        return 0.0

    def _today(self) -> int:
        return datetime.fromtimestamp(self._wall_ms() / 1000).toordinal()

    def _roll_day(self) -> None:
        """Start a new day if midnight has passed. The last sample gives the totals at midnight."""
        today = self._today()
        if today != self._day:
            put, get = (self._samples[-1].user_puts, self._samples[-1].user_gets) if self._samples else (0, 0)
            old = self._morning if today == self._day + 1 else {"put": (put, put), "get": (get, get)}  # a whole day had no sample
            self._morning = {"put": (old["put"][1], put), "get": (old["get"][1], get)}
            self._day = today


def _owners(key: str) -> set[str]:
    """The names under which `_by_owner` lists an item: its topic, and `@group` if its key has a group."""
    topic, at, group = key.rpartition("@")
    return {topic, at + group} if at else {key}


def _count_each(meter: RequestMeter, answers: list[Stored], ms: float, frames: list[bytes]) -> None:
    """Count each request under the response code of its frame.

    Call it only if not all are plain successes. Only then does each request have a frame of its own.
    """
    for request, frame in zip((one.request for one in answers for _ in range(one.requests)), frames, strict=False):
        meter[request.code, code_of(frame) if frame else NO_CODE].add(ms)
