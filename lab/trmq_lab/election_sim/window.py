"""A broker's window over UNIQ_KEY: the shipped `Duplicates` and `repeated`, on a log in memory."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import cache
from types import SimpleNamespace
from typing import Any, cast

from trmq.broker.base import turns
from trmq.broker.base.commit.pending_acks import SendAnswer
from trmq.broker.features.dedup import duplicates, recent_keys
from trmq.broker.features.dedup.stored_sends import StoredSends
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.broker.serving.handlers.produce import repeats
from trmq.config import BrokerConfig
from trmq.message import UNIQ_KEY
from trmq.wire.command import Command, send_ok
from trmq_lab.election_sim.store import TOPIC, MemoryLog
from trmq_lab.election_sim.world import sleep

REQUEST = Command(0, 0)
USE_TRIO = (duplicates, recent_keys, repeats, turns)
NOTHING_DELETED = SimpleNamespace(covers=lambda topic, phy: False)


async def _go_on() -> None:
    """A checkpoint lets no other task run."""


@contextmanager
def without_trio(clock: Callable[[], float]) -> Iterator[None]:
    """In this block the window's modules use this clock, and sleep on the event queue."""
    real = [vars(module)["trio"] for module in USE_TRIO]
    simulated = SimpleNamespace(current_time=clock, sleep=sleep, lowlevel=SimpleNamespace(checkpoint=_go_on))
    for module in USE_TRIO:
        vars(module)["trio"] = simulated
    try:
        yield
    finally:
        for module, trio in zip(USE_TRIO, real, strict=True):
            vars(module)["trio"] = trio


@cache
def window_config(keys: int, ms: int = 120_000) -> BrokerConfig:
    return BrokerConfig(duplicate_window_keys=keys, duplicate_window_ms=ms)


@cache
def _put_request(id: str) -> PutRequest:
    return PutRequest(TOPIC, 0, id.encode(), {UNIQ_KEY: id})


def first_offset(answer: SendAnswer) -> int:
    """The log offset that the answer names."""
    return int(answer.message_id[-16:], 16)


class Window:
    """One for each process. It stands for those members of `AckService`, `StoreService` and `Watermark` that the window uses."""

    def __init__(self, config: BrokerConfig, log: MemoryLog) -> None:
        self.store = log
        self.written = self
        self.can_vouch_for: Callable[[int], bool] = lambda phy: True
        self.duplicates = duplicates.Duplicates(config, cast(Any, self))
        unused: Any = None
        # Each master replaces `can_vouch_for`.
        parts: Any = log, NOTHING_DELETED, unused, self, lambda phy: self.can_vouch_for(phy), unused, unused, send_ok, config.broker_name
        self._sends = StoredSends(*parts)

    @property
    def value(self) -> int:
        return self.store.max_phy

    def reach(self, _end: int) -> Awaitable[None]:
        self.store.grown.clear()
        return self.store.grown.wait()

    def repeated(self, id: str) -> SendAnswer | None:
        """The answer to a retry. After None, append the record. These are the calls of the send handler."""
        window = self.duplicates.window
        hashed = recent_keys.key_hash((TOPIC, id))
        phy = self.store.max_phy
        if not window.add(hashed, phy):
            if (again := repeats.repeated(self._sends, self.duplicates, REQUEST, _put_request(id), hashed)) is not None:
                return again
            window.add(hashed, phy)
        return None
