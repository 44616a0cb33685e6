"""Queries by key, in steps: reads the records that the key index proposes, and keeps those that have the key."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from trmq.common.record import decode_record
from trmq.errors import CorruptRecord
from trmq.host import NotInMemory
from trmq.log.base.dispatch import TAGS_KEY_PREFIX
from trmq.message import KEY_SEPARATOR, KEYS, TAGS, UNIQ_KEY
from trmq.runtime.pacing import Pace

CANDIDATES_MAX = 64
"""Records that a query reads in one step."""
STEP_BYTES = 256 << 10
"""A query's step also ends after this many bytes."""
FOUND_BYTES_MAX = (16 << 20) - 4096
"""The size limit of a query result with several records. No client accepts a frame above 16 MiB."""


class Records(Protocol):
    """The part of `StoreReader` that a search uses."""

    def stored(self, phy: int, /) -> memoryview | None: ...


class KeySearch:
    """A query by key. It runs in steps, because a frequent key, or another one with its hash, may have millions of entries.

    The index stores only hashes, so every candidate is read and compared. A collision never changes the result."""

    def __init__(
        self, reader: Records, candidates: Iterator[int | NotInMemory | None], topic: str, key: str, wanted: int, from_phy: int = 0
    ) -> None:
        self.found: list[memoryview] = []
        self.is_cut = wanted <= 0
        """The search has ended at a limit, so further records may have the key."""
        self._again: int | None = None  # a candidate that was not in memory
        self._reader = reader
        self._candidates = candidates
        self._topic = topic
        self._key = key
        self._wanted = wanted
        self._from_phy = from_phy

    def step(self) -> bool:
        """Check a few more candidates. Returns True when `found` is complete. With `Disk.memory_only` it may raise `NotInMemory`, and the
        next step continues there."""
        read = 0
        for _ in range(CANDIDATES_MAX):
            phy = next(self._candidates, -1) if self._again is None else self._again
            if isinstance(phy, NotInMemory):
                raise phy
            if phy is None:
                return False
            # The newest candidate comes first, so all others are below the limit too. The end of the candidates (-1) also stops here.
            if phy < self._from_phy:
                return True
            # If the read raises `NotInMemory`, the next step repeats this candidate.
            self._again = phy
            view = self._reader.stored(phy)
            self._again = None
            if view is None:
                continue
            if _has_key(view, self._topic, self._key):
                if self.found and sum(map(len, self.found)) + len(view) > FOUND_BYTES_MAX:
                    self.is_cut = True
                    return True
                self.found.append(view)
                if len(self.found) == self._wanted:
                    self.is_cut = True
                    return True
            read += len(view)
            if read >= STEP_BYTES:
                break
        return False


class KeysSearch:
    """Runs the searches for several keys, one after the other. It ends before the first key whose records do not all fit into the result.

    So `found` has all records of the first `searched` keys, and no others.
    """

    def __init__(self, searches: Iterator[KeySearch]) -> None:
        self.found: list[memoryview] = []
        self.searched = 0
        self._size = 0
        self._searches = searches
        self._current = next(searches, None)

    def step(self) -> bool:
        """Search for the time of one step. Returns True at the end. Raises like `KeySearch.step`."""
        pace = Pace()
        while (search := self._current) is not None:
            if not search.step():
                return False
            self._size += sum(map(len, search.found))
            if search.is_cut or self._size > FOUND_BYTES_MAX:
                return True
            self.found += search.found
            self.searched += 1
            self._current = next(self._searches, None)
            if pace.due():
                return False
        return True


def _has_key(record: memoryview, topic: str, key: str) -> bool:
    try:
        message = decode_record(record, check_crc=False)
    except CorruptRecord:
        return False
    if message.topic != topic:
        return False
    properties = message.properties
    if properties.get(UNIQ_KEY) == key or key in properties.get(KEYS, "").split(KEY_SEPARATOR):
        return True
    return key.startswith(TAGS_KEY_PREFIX) and properties.get(TAGS) == key[len(TAGS_KEY_PREFIX) :]
