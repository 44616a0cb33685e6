"""`trmq/offset-changes.json`: the keys of a large offset table that have changed since config/consumerOffset.json was written. No Trio.

It applies only to the table with the same serial number. Each write of a large table has a new one, and other brokers leave it out.

**A broker that ignores this file repeats messages, but skips none.** An earlier release does that after a crash; a clean stop writes the
whole table. So the file alone may have only commits that move an offset forward. Any other change is a *jump*, such as a first offset or a
move back, and needs the whole table. Under elections that write can wait, because the log has the jump, and `ChangeReader` saves no
position beyond it meanwhile. That helps only a broker that applies the log: Apache's needs a clean stop, as for topics.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Protocol

import msgspec

from trmq.wire.bodies import decode_body
from trmq.wire.bodies.group import OffsetsAndResets

from .offset_text import Offsets

CHANGES_PATH = "trmq/offset-changes.json"
SMALL_TABLE = 2_000
"""A table of so many offsets costs no more than its fsync."""
CHANGED_KEYS_MAX = 2_000
"""One step encodes the file."""
TABLE_AGE_MAX_MS = 600_000
"""The table's own file is at most so far behind."""
LOG_AHEAD_BYTES = 16 << 20
"""A slave saves its log end again when the log has grown by this much. A start reads the log from there on."""


class _Changes(OffsetsAndResets):
    keys: list[str] = msgspec.field(default_factory=list)
    """Each has the entries that this file gives it, and no others."""


class SavedOffsets(Protocol):
    """The part of `OffsetTable` that this module uses."""

    table: Offsets
    resets: Offsets
    owed: Offsets
    provisional: Offsets
    began: dict[str, int]
    rewound: dict[str, int]
    log_end: int | None
    unwritten: set[str]
    dirty: bool


class OffsetChanges:
    """The `Supplement` of the table's file. While the table is `dirty`, it has a change that this file cannot take."""

    path = CHANGES_PATH

    def __init__(self, offsets: SavedOffsets, now_ms: Callable[[], int]) -> None:
        self._offsets = offsets
        self._now_ms = now_ms
        self.log_end: Callable[[], int] | None = None
        """On a slave: gives the log end that its offsets are valid for."""
        self.in_use = False
        """This process has encoded the table, and it was large."""
        self.has_jumps = False
        self._keys: dict[str, None] = {}
        self._has_news = False
        self._serial = 0
        """The highest number that either file may have."""
        self._table_ms = 0
        self._keys_written = 0
        """By all writes of this file since that of the table. When they have cost as much as the table, that is written instead."""
        self._saved_log_end: int | None = None

    def note(self, key: str, *, is_jump: bool) -> None:
        self._keys[key] = None
        self._has_news = True
        self.has_jumps |= is_jump

    def is_due(self) -> bool:
        """Whether one of the two files should be written."""
        return self._offsets.dirty or self._has_news or self._is_table_old() or self._is_log_end_old()

    def _is_table_old(self) -> bool:
        return bool(self._keys) and abs(self._now_ms() - self._table_ms) >= TABLE_AGE_MAX_MS

    def _is_log_end_old(self) -> bool:
        if self._saved_log_end is None:
            return False
        return self.in_use if self.log_end is None else self.log_end() >= self._saved_log_end + LOG_AHEAD_BYTES

    def suffices(self) -> bool:
        offsets = self._offsets
        count = len(self._keys)
        is_cheaper = count <= CHANGED_KEYS_MAX and self._keys_written + count < len(offsets.table)
        return self.in_use and is_cheaper and not (offsets.dirty or offsets.unwritten or self._is_table_old())

    def begin_anew(self, count: int) -> int | None:
        """The whole table is encoded now, with this number of offsets. Returns its serial number, or None for a small one."""
        self._keys = {}
        self._keys_written = 0
        self._has_news = self.has_jumps = False
        self._saved_log_end = None if self.log_end is None else self.log_end()
        self.in_use = count > SMALL_TABLE
        if not self.in_use:
            return None
        self._table_ms = self._now_ms()
        self._serial = max(self._serial + 1, self._table_ms)  # a table that is restored from a replica has another one
        return self._serial

    def encode(self) -> Iterator[bytes]:
        # A topic may have been deleted since `suffices`. A newer log end would vouch for its offsets in the table's file.
        if not self._offsets.dirty:
            self._saved_log_end = None if self.log_end is None else self.log_end()
        changes = _Changes(keys=list(self._keys), log_end=self._saved_log_end, trmq_serial=self._serial)
        for own, saved in self._pairs(changes):
            saved.update({key: own[key] for key in self._keys if key in own})
        self._keys_written += len(self._keys)
        self._has_news = False
        yield msgspec.json.encode(changes)

    def table_loaded(self, serial: int | None) -> None:
        self._serial = serial or 0
        self.in_use = False

    def load(self, text: bytes | None) -> None:
        """Call this after `table_loaded`. Raises `RemoteProtocolError` if the text is invalid."""
        if text is None:
            return
        changes = decode_body(text, _Changes)
        if changes.trmq_serial == self._serial:
            for own, saved in self._pairs(changes):
                for key in changes.keys:
                    own.pop(key, None)
                own.update(saved)
            self._offsets.log_end = changes.log_end
            self._offsets.dirty = True
        self._serial = max(self._serial, changes.trmq_serial or 0)

    def _pairs(self, changes: _Changes) -> list[tuple[dict[str, Any], dict[str, Any]]]:
        """Each dictionary of the table, with that of the file."""
        offsets = self._offsets
        return [
            (offsets.table, changes.offset_table),
            (offsets.resets, changes.resets),
            (offsets.owed, changes.owed),
            (offsets.provisional, changes.provisional),
            (offsets.began, changes.began),
            (offsets.rewound, changes.rewound),
        ]
