"""The metrics of a broker's store and its disk, with a forecast of when the disk will be full."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from contextlib import suppress
from functools import partial
from math import inf

import trio

from trmq.broker.base.reading_rule import unless_damaged
from trmq.broker.features.retention.owed import OwedMessages
from trmq.broker.services.cluster.replication import Replication
from trmq.common.store_layout import LAST_BACKUP
from trmq.errors import DiskFull, TrmqError
from trmq.host import Disk
from trmq.log import Store
from trmq.log.base.cold_reads import read_in_steps
from trmq.log.base.index_files import UNUSABLE
from trmq.metrics.family import Family, Points
from trmq.remoting import Wait
from trmq.runtime.durable_file import read_file

STORAGE = "storage_type storage_medium"
LOCAL = ("local", "disk")
SIZE = Family("gauge", "rocketmq_storage_size_bytes", "Used space of the log's disk", STORAGE)
UNFLUSHED = Family("gauge", "rocketmq_storage_flush_behind_bytes", "The part of the log that is not on the disk", STORAGE)
UNDISPATCHED = Family("gauge", "rocketmq_storage_dispatch_behind_bytes", "The part of the log that consumers cannot read yet", STORAGE)
RESERVE = Family("gauge", "rocketmq_storage_message_reserve_time_milliseconds", "The age of the oldest message", STORAGE)
LOG_SIZE = Family("gauge", "trmq_log_size_bytes", "The size of the commit log")
USED = Family("gauge", "trmq_disk_used_ratio", "The used share of the log's disk")
LIMIT = Family("gauge", "trmq_disk_limit_ratio", "The disk usage above which messages are deleted early, or sends are refused")
FULL_IN = Family(
    "gauge", "trmq_disk_full_seconds", "Time until the disk usage reaches trmq_disk_limit_ratio, at the growth of the last hour"
)
FREEABLE = Family(
    "gauge", "trmq_disk_freeable_ratio", "The share of the disk with finished messages, which the broker deletes when it needs room"
)
CARRIED = Family("gauge", "trmq_carried_messages", "Unfinished messages that were copied forward from deleted log files")
HELD = Family(
    "gauge",
    "trmq_retention_held_bytes",
    "The log that a forgotten consumer group or a topic keeps, if it is overdue or will fill the disk within a week",
    "topic consumer_group",
)
BACKED_UP = Family("gauge", "trmq_backup_last_success_timestamp_seconds", "When this machine's last good backup of the cluster began")
FORECAST_S = 3600.0


class DiskForecast:
    """Estimates when the disk's usage will reach a limit, from the samples of the last `FORECAST_S`.

    Each scrape gives a sample. Growth counts from the lowest sample, so a deletion does not hide the growth for an hour.
    """

    def __init__(self) -> None:
        self._lows: deque[tuple[float, float]] = deque()
        """The samples that no later one is below, as (time, usage). Both parts rise, so the first sample is the lowest."""

    def seconds_until(self, limit: float, usage: float, now: float, of_log: float = 0, kept_s: float = inf, age_s: float = 0) -> float:
        """Add the sample `usage`, and return the seconds until it reaches `limit`: 0 if it has, and infinity if it never will.

        `limit`, `usage` and `of_log` are shares of the disk. The log takes `of_log`. Its records expire after `kept_s`, and the oldest has
        the age `age_s`. The limit is never reached if the growth of `kept_s` fits below it, and records begin to expire in time.
        """
        lows = self._lows
        while lows and lows[-1][1] > usage:
            lows.pop()
        while lows and lows[0][0] < now - FORECAST_S:
            lows.popleft()
        if not lows or now >= lows[-1][0] + 1:
            lows.append((now, usage))
        then, low = lows[0]
        if usage >= limit:
            return 0
        rate = (usage - low) / max(1, now - then)
        return (limit - usage) / rate if rate and usage + rate * kept_s - min(of_log, rate * age_s) > limit else inf


def storage_points(store: Store, replication: Replication, owed: OwedMessages, forecast: DiskForecast) -> Points:
    config = store.config
    total, free = store.disk.space(config.commit_log_path)
    usage = store.disk.usage(config.commit_log_path)
    limit = config.disk_warn_ratio
    size = free / (1 - usage) if usage < 1 else total  # without the blocks that are reserved for root
    of_log = (store.max_phy - store.min_phy) / max(1, size)
    yield SIZE, LOCAL, round(size * usage)
    yield UNFLUSHED, LOCAL, store.max_phy - store.flushed
    replication.dispatch_deferred()
    yield UNDISPATCHED, LOCAL, store.max_phy - store.confirm
    oldest_ms = age_ms(store, (yield from read_number(store, lambda: store.time_at(store.min_phy))))
    yield RESERVE, LOCAL, oldest_ms
    yield LOG_SIZE, (), store.max_phy - store.min_phy
    yield USED, (), usage
    yield LIMIT, (), limit
    freeable = min(usage, owed.freeable_bytes / max(1, size))
    yield FREEABLE, (), freeable
    kept_s = inf if owed.held else config.reserve_ms / 1000
    yield FULL_IN, (), forecast.seconds_until(limit, usage - freeable, trio.current_time(), of_log - freeable, kept_s, oldest_ms / 1000)
    yield CARRIED, (), store.carried.count
    for holder, held in owed.most_held():
        yield HELD, holder, held


def backup_points(disk: Disk) -> Points:
    """The time that `trmq cluster backup` has noted in the store. It is 0 if there is none, so that the alert fires."""
    text = b""
    with suppress(TrmqError):
        text = read_file(disk, LAST_BACKUP) or b""
    yield BACKED_UP, (), int(text) // 1000 if text.isdigit() and len(text) < 20 else 0


def read_number(store: Store, read: Callable[[], int | None]) -> Generator[Wait, None, int | None]:
    """Return the result of `read`, and yield a wait for each cold read.

    Returns None if the disk is full, an index is unusable, or a record is damaged: one damaged queue must not cost the whole scrape.
    """
    try:
        return (yield from read_in_steps(store.disk, partial(unless_damaged, read)))
    except (DiskFull, *UNUSABLE):
        return None


def age_ms(store: Store, stored_ms: int | None) -> int:
    """The age of a record with this store time. 0 if the time is unknown or in the future."""
    return max(0, store.now_ms() - stored_ms) if stored_ms else 0
