"""Names who keeps the log, early enough for an operator to act. No I/O.

Every consumer is a little behind, and old dead letters are carried forward, so most debts are no news. A holder is named if it has left
messages for longer than the retention time, or if the disk will be full within `WARNING_MS` unless it moves.
"""

from __future__ import annotations

import attrs

from trmq.wire.retention import HOUR_MS, Holder

from .carrying import MESSAGES_MAX

WARNING_MS = 7 * 24 * HOUR_MS
PATIENCE_MS = HOUR_MS
"""A holder that is less far behind is not named, unless it keeps `LARGE_SHARE` of the space that the log can have."""
LARGE_SHARE = 0.25
SMALL_SHARE = 0.05
SMALL_COUNT = MESSAGES_MAX // 100
"""A debt below both limits can be carried forward, so it keeps no file. The share is of the log from its oldest message on."""


@attrs.define
class Hold:
    """The debts of one holder in all queues of a topic."""

    holder: Holder
    location: int
    first_phy: int
    kept_ms: int | None
    can_carry: bool
    messages: int = 0
    size: int = 0
    age_ms: int = 0
    """Of its oldest message."""


@attrs.frozen
class LogSpace:
    """The size of a log, and how far it can grow. All values are log offsets or bytes."""

    start: int
    end: int
    room: int
    """The bytes that the disk takes before it refuses sends."""

    def keeps_files(self, hold: Hold) -> bool:
        """Whether the log must stay from this hold's oldest message on."""
        return not hold.can_carry or hold.messages > SMALL_COUNT or hold.size > SMALL_SHARE * (self.end - hold.location)

    def is_named(self, hold: Hold, retention_ms: int) -> bool:
        if hold.holder.group and hold.kept_ms is None and hold.age_ms > max(retention_ms, PATIENCE_MS):
            return True
        if not self.keeps_files(hold):
            return False
        held = self.end - hold.location
        # The log may also grow by what lies before this hold, because retention can delete that.
        room = self.room + hold.location - self.start
        full_in_ms = hold.age_ms * room / max(held, 1)
        if hold.kept_ms is not None and hold.age_ms + full_in_ms > hold.kept_ms:  # its messages expire in time
            return False
        return held >= LARGE_SHARE * (held + room) or (hold.age_ms >= PATIENCE_MS and full_in_ms <= WARNING_MS)
