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
"""A table with up to this many offsets is always written whole, because that costs no more than its fsync."""
CHANGED_KEYS_MAX = 2_000
"""The most keys in the file of changes. The file is encoded in one step, so it must be small."""
TABLE_AGE_MAX_MS = 600_000
"""After this time, a changed table is written whole again. So its own file is at most this far behind."""
LOG_AHEAD_BYTES = 16 << 20
"""A slave saves its log end again when the log has grown by this much. A start reads the log from there on."""


class _Changes(OffsetsAndResets):
    """The content of the file of changes."""

    keys: list[str] = msgspec.field(default_factory=list)
    """The changed keys. The file replaces all entries of these keys, so a key without entries here is removed."""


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
    """Tracks the changed keys of the offset table, and encodes and loads their file. It is the `Supplement` of the table's file.

    While the table is `dirty`, it has a change that the file of changes cannot take.
    """

    path = CHANGES_PATH

    def __init__(self, offsets: SavedOffsets, now_ms: Callable[[], int]) -> None:
        self._offsets = offsets
        self._now_ms = now_ms
        self.log_end: Callable[[], int] | None = None
        """On a slave: gives the log end that its offsets are valid for."""
        self.in_use = False
        """The file of changes may be written: this process has encoded the table, and the table was large."""
        self.has_jumps = False
        """A jump was noted since the whole table was last encoded."""
        self._keys: dict[str, None] = {}
        """The keys that have changed since the whole table was last encoded."""
        self._has_news = False
        """A key has changed since either file was last encoded."""
        self._serial = 0
        """The highest serial number that either file may have."""
        self._table_ms = 0
        self._keys_written = 0
        """The keys in all writes of this file since the table's last write.

        When they have cost as much as the table, that is written instead.
        """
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
        """Whether the saved log end needs a write: the slave's log has grown far beyond it, or this broker has stopped being a slave."""
        if self._saved_log_end is None:
            return False
        return self.in_use if self.log_end is None else self.log_end() >= self._saved_log_end + LOG_AHEAD_BYTES

    def suffices(self) -> bool:
        """Whether the next write may be the file of changes, instead of the whole table."""
        offsets = self._offsets
        count = len(self._keys)
        is_cheaper = count <= CHANGED_KEYS_MAX and self._keys_written + count < len(offsets.table)
        return self.in_use and is_cheaper and not (offsets.dirty or offsets.unwritten or self._is_table_old())

    def begin_anew(self, count: int) -> int | None:
        """Forget the changes, because the whole table is encoded now, with `count` offsets.

        Returns the table's new serial number, or None for a small table.
        """
        self._keys = {}
        self._keys_written = 0
        self._has_news = self.has_jumps = False
        self._saved_log_end = None if self.log_end is None else self.log_end()
        self.in_use = count > SMALL_TABLE
        if not self.in_use:
            return None
        self._table_ms = self._now_ms()
        # The time is used, so that a table that is restored from a replica has another serial number.
        self._serial = max(self._serial + 1, self._table_ms)
        return self._serial

    def encode(self) -> Iterator[bytes]:
        """The text of the file: the present entries of all changed keys."""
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
        """Apply the file's text to the loaded table, if both have the same serial number. None means that there is no file.

        Call this after `table_loaded`. Raises `RemoteProtocolError` if the text is invalid.
        """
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
