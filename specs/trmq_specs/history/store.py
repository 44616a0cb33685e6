"""Events of one broker's store."""

from __future__ import annotations

from dataclasses import dataclass, field

QueueName = tuple[str, int]
"""A topic and a queue id."""


@dataclass(frozen=True)
class PutAccepted:
    """The store accepted a message and gave it a position and a time. Nothing is promised yet.

    `batch` groups messages that were sent together. `keys` are its query keys. `store_ms` is its wall-clock store time.
    """

    id: str
    queue: QueueName
    queue_offset: int
    phy_offset: int
    size: int
    at: float = 0.0
    batch: int | None = None
    keys: tuple[str, ...] = ()
    store_ms: int = 0

    @property
    def end(self) -> int:
        return self.phy_offset + self.size


@dataclass(frozen=True)
class PutRefused:
    """The store refused a message. No part of it is stored, even if it already had a position."""

    id: str
    queue: QueueName
    why: str


@dataclass(frozen=True)
class PutAnswered:
    """The producer got an answer: OK, FLUSH_DISK_TIMEOUT, ..."""

    id: str
    status: str
    at: float = 0.0


@dataclass(frozen=True)
class LogDurable:
    """Observed on the disk: every log byte below `end` would now survive a power loss, and so would the file names."""

    end: int


@dataclass(frozen=True)
class FlushReported:
    """The store claims that every byte below `end` is durable."""

    end: int


@dataclass(frozen=True)
class SyncFailed:
    """An fsync of the log failed."""


@dataclass(frozen=True)
class RecordDelivered:
    """A consumer received this record. The broker reported `confirm`, `min_offset` and `max_offset` at that moment.

    `confirm` is the confirm offset. `digest`, `crc_holds` and `intact` are as in `DiskRecord`.
    """

    id: str
    queue: QueueName
    queue_offset: int
    phy_offset: int
    size: int
    confirm: int
    min_offset: int
    max_offset: int
    digest: int
    crc_holds: bool
    intact: bool

    @property
    def end(self) -> int:
        return self.phy_offset + self.size


@dataclass(frozen=True)
class MessageViewed:
    """A client looked up the position that an answer had named. `found` is the id there, or None."""

    id: str
    found: str | None


@dataclass(frozen=True)
class StoreIdle:
    """Nothing was sent for `seconds`. The fields give the flushed offset and the queue ends after that time."""

    seconds: float
    flushed: int
    queue_ends: dict[QueueName, int]
    at: float = 0.0
    sync_s: float = 0.0
    """How long an fsync of the log takes."""


@dataclass(frozen=True)
class RetentionRan:
    """One round of retention finished.

    `before` and `after` are the start offsets of the segments; `mins` are the queues' first offsets afterwards. `now_ms` is the wall
    clock, `keep_ms` the retention time. `due` is true in the hour for deleting. `used` is the disk usage (0 to 1): above `due_above`
    the store deletes at any hour, above `force_above` it deletes the oldest segments even before they expire, and above `refuse_above`
    it refuses puts. A round deletes at most `most` segments.
    """

    before: tuple[int, ...]
    after: tuple[int, ...]
    mins: dict[QueueName, int] = field(hash=False)
    now_ms: int
    keep_ms: int
    due: bool
    used: float
    due_above: float
    force_above: float
    refuse_above: float
    most: int = 10


@dataclass(frozen=True)
class KeyQueried:
    """A client queried by key for up to `most` messages stored from `begin_ms` to `end_ms`. `found` has the ids, in order."""

    topic: str
    key: str
    begin_ms: int
    end_ms: int
    most: int
    found: tuple[str, ...]


@dataclass(frozen=True)
class TimeSearched:
    """A client asked for the queue offset of a time. `boundary` is LOWER or UPPER. The last two fields are the queue's ends."""

    queue: QueueName
    ms: int
    boundary: str
    offset: int
    min_offset: int
    max_offset: int


@dataclass(frozen=True)
class StoreStopped:
    """The store stopped. `how` is close (clean), kill (process) or power (unsynced bytes and names may be lost)."""

    how: str


@dataclass(frozen=True)
class RecordCorrupted:
    """The record `id` was altered on disk without the store's knowledge. `proven`: the store had synced it and noted that."""

    id: str
    proven: bool


@dataclass(frozen=True)
class QueuesRemoved:
    """The consume queues and the key index were deleted while the broker was down."""


@dataclass(frozen=True)
class StartRefused:
    """The store did not start, and raised this error."""

    why: str


@dataclass(frozen=True)
class StoreLocked:
    """A process took the store's lock."""

    process: int


@dataclass(frozen=True)
class StoreUnlocked:
    """A process released the store's lock."""

    process: int


@dataclass(frozen=True)
class StoreModified:
    """A process changed something in the store's folder."""

    process: int


@dataclass(frozen=True)
class ConfigSaving:
    """A config file is about to be replaced."""

    content: str


@dataclass(frozen=True)
class ConfigSaved:
    """A config file was replaced."""

    content: str


@dataclass(frozen=True)
class ConfigLoaded:
    """A start loaded this content of a config file. None: it found no file."""

    content: str | None


@dataclass(frozen=True)
class DiskRecord:
    """A record as found on disk.

    `position` is its real log offset, `phy_offset` the offset in its header. `parts_size` is the sum of its parts. `crc_holds`: the CRC in
    its header fits its body. `intact`: it equals the sent message. `digest` is a checksum of all its bytes. `by_key`: a query by its id
    finds it.
    """

    id: str
    queue: QueueName
    queue_offset: int
    position: int
    phy_offset: int
    size: int
    parts_size: int
    crc_holds: bool
    intact: bool
    digest: int
    by_key: bool
    keys: tuple[str, ...] = ()
    store_ms: int = 0

    @property
    def end(self) -> int:
        return self.position + self.size


@dataclass(frozen=True)
class QueueEntry:
    """A consume queue entry, and whether its tags agree with its record."""

    queue_offset: int
    phy_offset: int
    size: int
    tags_agree: bool


@dataclass(frozen=True)
class QueueState:
    """A queue's ends as the broker reports them, and its entries as the files hold them."""

    min_offset: int
    max_offset: int
    units: tuple[QueueEntry, ...]


@dataclass(frozen=True)
class StoreSnapshot:
    """The whole store after a start, read from its files.

    `abort_marker_before`: the file that marks an unclean stop existed before the start. `final` is False for a trial start on a copy of the
    disk.
    """

    records: tuple[DiskRecord, ...]
    queues: dict[QueueName, QueueState]
    min_phy: int
    max_phy: int
    segment_size: int
    abort_marker_before: bool
    blanks: tuple[tuple[int, int], ...] = ()
    """(position, size) of each end-of-segment filler."""
    behind: tuple[str, ...] = ()
    """Data beyond the end of the log that still looks like whole records."""
    final: bool = True


StoreEvent = (
    PutAccepted
    | PutRefused
    | PutAnswered
    | LogDurable
    | FlushReported
    | SyncFailed
    | RecordDelivered
    | MessageViewed
    | StoreIdle
    | RetentionRan
    | KeyQueried
    | TimeSearched
    | StoreStopped
    | RecordCorrupted
    | QueuesRemoved
    | StartRefused
    | StoreLocked
    | StoreUnlocked
    | StoreModified
    | ConfigSaving
    | ConfigSaved
    | ConfigLoaded
    | StoreSnapshot
)
