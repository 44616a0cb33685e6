"""Events of one broker group that elects its master. Its messages go to one queue, and the body of each begins with its `id`."""

from __future__ import annotations

from dataclasses import field

from .event import event


@event
class GroupFormed:
    """A broker group was set up. This is the first event of a history. `mode` is "vote" (Raft mode) or "controller"."""

    mode: str
    brokers: tuple[str, ...]
    sync_flush: bool


@event
class GroupWhole:
    """The group is whole: no fault is in force, one broker is the master, and all others follow it and have caught up.

    In controller mode, all brokers are also in the SyncStateSet.
    """

    at: float = 0.0


@event
class MasterBegan:
    """A broker opened its ports as the master. `saved` is the last epoch that its disk would keep in a power cut."""

    node: str
    epoch: int
    saved: int
    at: float = 0.0


@event
class SyncStateSetChanged:
    """The controller committed this state. `logs` has the log of each member; under SYNC_FLUSH, its durable bytes."""

    master: str | None
    master_epoch: int
    set_epoch: int
    members: tuple[str, ...]
    logs: tuple[bytes, ...] = field(repr=False)
    at: float = 0.0


@event
class SendAcknowledged:
    """A client got a success code for a send that it began at `began`. `node` is "" if the client does not know who answered.

    `holders` are the brokers that have the record at this moment; under SYNC_FLUSH, durably. `repeats`: the broker's window recognised
    a retry, so the offsets are those of the first copy.
    """

    id: str
    node: str
    queue_offset: int
    log_offset: int
    holders: frozenset[str]
    began: float
    at: float = 0.0
    repeats: bool = False


@event
class RecordRead:
    """A client got this record in the answer to a pull that it began at `began`."""

    id: str
    node: str
    queue_offset: int
    log_offset: int
    began: float
    at: float = 0.0


@event
class EpochsSeen:
    """The log of a running broker, and its epochs as (number, start)."""

    node: str
    epochs: tuple[tuple[int, int], ...]
    data: bytes = field(repr=False)
    at: float = 0.0


@event
class QueueListed:
    """The run has ended, and a client has read the whole queue from one broker: (id, log offset) for each queue offset."""

    node: str
    records: tuple[tuple[str, int], ...] = field(repr=False)
    at: float = 0.0


@event
class EntryChanged:
    """A client asked a broker to give an entry of its tables this value.

    If a success code comes, the event is recorded a second time, with `answered` set.
    """

    entry: str
    value: int
    answered: bool
    began: float
    at: float = 0.0


@event
class EntryRead:
    """The master of `epoch` gave this value of a table entry to a client that asked at `began`."""

    entry: str
    value: int
    node: str
    epoch: int
    began: float
    at: float = 0.0


ElectionEvent = GroupFormed | GroupWhole | MasterBegan | SyncStateSetChanged | SendAcknowledged | RecordRead | EpochsSeen | QueueListed
TableEvent = EntryChanged | EntryRead
