"""Scenarios of an ageing store: retention by age and by disk usage, queries by key and by time."""

from __future__ import annotations

import random
from collections.abc import Iterator
from datetime import datetime
from typing import Any

import attrs
import trio

from chaos.store_faults.image import Sent, decode_delivered
from chaos.store_faults.lab import BORN_MS, SMALL, Op, StoreRig
from chaos.store_faults.scenarios import SCENARIOS, scenario
from trmq.log import PullStatus, StoreService
from trmq.log.base.config import HOUR_MS
from trmq_specs.history import History, KeyQueried, PullAnswered, RetentionRan, TimeSearched

CODES = {
    PullStatus.FOUND: "FOUND",
    PullStatus.OFFSET_TOO_SMALL: "MOVED",
    PullStatus.OFFSET_OVERFLOW_BADLY: "MOVED",
    PullStatus.MESSAGE_WAS_REMOVING: "MOVED",
}
TOPICS = ("Aa", "BB", "C")
"""The first two topics have the same hash, with any key appended."""
KEYS = ("Aa", "BB", "AaAa", "AaBB", "BBAa", "k")
MANY = 70
KEEPING = attrs.evolve(SMALL, index_entries=40)


class RetentionRig(StoreRig):
    """A store rig that also ages, fills its disk, and asks for messages by key and time; it records each round of retention."""

    def _note_marks(self, broker: StoreService) -> None:
        super()._note_marks(broker)
        clean, config = broker.cleaner.clean, self.config

        one_by_one = trio.Lock()  # rounds must not overlap, so that each is recorded alone

        async def noted(now_ms: int | None, *, at_once: bool = False, due: bool | None = None) -> int:
            async with one_by_one:
                return await note(self.now_ms if now_ms is None else now_ms, at_once, due)

        async def note(now_ms: int, at_once: bool, due: bool | None) -> int:
            before, used = self._segments(), self.disk.usage("commitlog")
            hour = datetime.fromtimestamp(now_ms / 1000).hour in config.delete_when if due is None else due
            gone = await clean(now_ms, at_once=at_once, due=due)
            store = broker.store
            mins = {queue: index.min_offset for queue in store.queues() if (index := store.queue(*queue)) is not None}
            self.events.append(
                RetentionRan(
                    before,
                    self._segments(),
                    mins,
                    now_ms,
                    config.reserve_ms,
                    at_once or hour,
                    used,
                    config.disk_max_ratio,
                    -1.0 if at_once else config.disk_force_ratio if config.clean_forcibly else 2.0,
                    config.disk_warn_ratio,
                    config.delete_batch_max,
                )
            )
            return gone

        broker.cleaner.clean = noted  # type: ignore[method-assign]

    def _segments(self) -> tuple[int, ...]:
        return tuple(sorted(int(name) for name in self.disk.names("commitlog")))

    async def _age(self, hours: float) -> None:
        self.now_ms += int(hours * HOUR_MS)
        assert self.service is not None
        await self.service.cleaner.note_clock()  # as its task would in these hours; after a kill they would else count as a stop

    async def _fill(self, ratio: float) -> None:
        """Set the used fraction of the disk."""
        self.disk.usage = lambda folder: ratio  # type: ignore[method-assign]
        await trio.lowlevel.checkpoint()

    async def _round(self) -> None:
        """Run one retention round at the current hour."""
        assert self.service is not None
        await self.service.flush()
        await self.service.cleaner.clean(self.now_ms)

    async def _keyed(self, topic: str, keys: str, count: int = 1) -> None:
        for _ in range(count):
            self.number += 1
            id = f"m{self.number}"
            properties = {"UNIQ_KEY": id, "KEYS": keys, "TAGS": f"t{self.number % 3}"}
            message = self.sent[id] = Sent(id, topic, self.number % 2, id.encode(), properties, 0, BORN_MS + self.number, 0)
            self._note_put(message, self._append(message))
            await self._commit([message], True)
            self.now_ms += self.number * 397 % 2500

    async def _poll(self) -> None:
        """Pull every queue at its original start, at its current start, and beyond its end."""
        assert self.service is not None
        store = self.service.store
        for queue in store.queues():
            index = store.queue(*queue)
            assert index is not None
            for asked in (0, index.min_offset, index.max_offset - 1, index.max_offset + 3):
                pull = store.pull(*queue, asked, 4, 4096)
                self.events.append(
                    PullAnswered(
                        "reader",
                        "lab",
                        queue,
                        "",
                        asked,
                        CODES.get(pull.status, "EMPTY"),
                        pull.next_offset,
                        0,
                        min_offset=pull.min_offset,
                        max_offset=pull.max_offset,
                    )
                )
        await trio.lowlevel.checkpoint()

    async def _query_all(self) -> None:
        """Query every topic and key, with various times and counts."""
        assert self.service is not None
        rng, first = random.Random(f"query/{self.seed}/{self.number}"), min((m for m in self._times()), default=self.now_ms)
        some = rng.sample(sorted(self.sent), min(6, len(self.sent)))
        self._query("C", "k", 100, 0, 1 << 60)
        for topic in TOPICS:
            for key in (*KEYS, "T#t1", *some):
                begin, end = first - 5000, self.now_ms + 5000
                if rng.random() < 0.4:
                    begin, end = sorted((rng.randrange(first, self.now_ms + 1), rng.randrange(first, self.now_ms + 1)))
                self._query(topic, key, rng.choice((1, 2, 5, 64, 100)), begin, end)
        await trio.lowlevel.checkpoint()

    def _times(self) -> list[int]:
        return [event.store_ms for event in self.events if getattr(event, "store_ms", 0)]

    def _query(self, topic: str, key: str, most: int, begin_ms: int, end_ms: int) -> None:
        assert self.service is not None
        views, _, _ = self.service.store.query(topic, key, most, begin_ms, end_ms)
        found = tuple(decode_delivered(view, self.sent)[0].id for view in views)
        self.events.append(KeyQueried(topic, key, begin_ms, end_ms, most, found))

    async def _search_all(self) -> None:
        """Search offsets by time: at each store time, just around it, and in the far past and future."""
        assert self.service is not None
        store = self.service.store
        times = sorted(set(self._times()))
        moments = sorted({at + off for at in times[:8] + times[-8:] for off in (-1, 0, 1)} | {0, self.now_ms + 9999})
        for queue in store.queues():
            index = store.queue(*queue)
            assert index is not None
            for ms in moments:
                for boundary in ("LOWER", "UPPER"):
                    place = store.offset_by_time(*queue, ms, boundary)  # type: ignore[arg-type]
                    self.events.append(TimeSearched(queue, ms, boundary, place, index.min_offset, index.max_offset))
        await trio.lowlevel.checkpoint()


def keepers(seed: str, patient: bool, **changes: Any) -> Iterator[RetentionRig]:
    for sync_flush in (True, False):
        yield RetentionRig(seed, sync_flush=sync_flush, config=attrs.evolve(KEEPING, **changes), patient=patient)


@scenario
def days_go_by(seed: str, patient: bool) -> Iterator[History]:
    """A few messages a day and a retention round every hour. Segments are deleted after three days, at a fixed hour."""
    day: tuple[Op, ...] = (("send", 4), ("poll",), *(("age", 1), ("round",)) * 25)
    for lab in keepers(seed, patient):
        lab.live((*day * 6, ("poll",), ("send", 2), ("poll",)))
        lab.live((*day[:20], ("poll",), ("pull_all",)), end="leave")
        lab.crash("kill")
        lab.live((*day, ("send", 1), ("poll",)))
        yield lab.history("days")


@scenario
def disk_fills_up(seed: str, patient: bool) -> Iterator[History]:
    """As the disk fills, retention deletes expired segments at any hour, then the oldest. Then puts are refused until there is space."""
    for lab in keepers(seed, patient, delete_when=()):
        grow: tuple[Op, ...] = (("send", 5), ("age", 20), ("send", 5), ("age", 20), ("send", 5), ("poll",))
        lab.live(
            (
                *grow,
                *grow,
                *grow,
                ("round",),
                ("fill", 0.8),
                ("round",),
                ("poll",),
                ("send", 2),
                ("fill", 0.87),
                ("round",),
                ("poll",),
                ("send", 4),
                ("fill", 0.95),
                ("round",),
                ("send", 2),
                ("poll",),
                ("pull_all",),
                ("round",),
                ("send", 1),
                ("poll",),
                ("fill", 0.5),
                ("round",),
                ("send", 4),
                ("poll",),
            )
        )
        lab.live((("poll",), ("send", 6), ("fill", 0.95), ("sleep", 11), ("send", 1), ("poll",), ("fill", 0.1), ("sleep", 11), ("send", 1)))
        yield lab.history("disk fills up")


@scenario
def full_but_patient(seed: str, patient: bool) -> Iterator[History]:
    """With cleanFileForciblyEnable off, even a full disk deletes no segment before it expires."""
    for lab in keepers(seed, patient, delete_when=(), clean_forcibly=False):
        lab.live(
            (
                ("send", 9),
                ("fill", 0.95),
                ("round",),
                ("send", 1),
                ("poll",),
                ("age", 80),
                ("round",),
                ("fill", 0.2),
                ("round",),
                ("send", 2),
            )
        )
        yield lab.history("full but patient")


@scenario
def asked_by_key(seed: str, patient: bool) -> Iterator[History]:
    """Colliding hashes, and many messages with one key. The queries run before a restart, and after each kind of stop."""
    for lab in keepers(seed, patient):
        some: list[Op] = [("keyed", topic, keys) for keys in ("Aa k", "BB", "AaAa BBAa", "AaBB", "BB k") for topic in TOPICS]
        lab.live((*some, ("query_all",), ("keyed", "C", "k", MANY if lab.config.sync_flush else 3), ("query_all",), ("search_all",)))
        for stop in ("power", "kill", ""):
            lab.live((("query_all",), *some[:4], ("checkpoint",), *some[4:9], ("query_all",)), end="leave" if stop else "close")
            if stop:
                lab.crash(stop, variant=stop)  # type: ignore[arg-type]
            lab.live((("query_all",),))
        lab.live((("clean",), ("query_all",), ("poll",), ("search_all",)))
        lab.live((("query_all",),))
        yield lab.history("by key")


__all__ = ["SCENARIOS"]
