"""Pulls from a queue that has inner batches (`trmq.common.inner_batch`).

A batch of n messages has n equal units with the tags code `INNER_TAGS`. So a unit's number is still its queue offset, and truncation,
retention and the search by time need no code for batches.

A client that can unpack gets the whole record, if it asks for the batch's first offset and has no filter. Any other reader gets an ordinary
record for each message. So filters, pop and a pull from the middle of a batch see single messages.
"""

from __future__ import annotations

from trmq.common.inner_batch import InnerBatch, inner_count
from trmq.common.message_filter import FILTER_COST_MAX, Filter
from trmq.common.record import HEAD_V4, decode_record, properties_of
from trmq.errors import CorruptRecord, Unreadable
from trmq.host import NotInMemory
from trmq.log.base.dispatch import INNER_TAGS
from trmq.log.base.index_files import UNIT, UNIT_SIZE
from trmq.log.base.placeholder import GivenUp
from trmq.log.base.results import Pull, PullStatus
from trmq.log.carried.table import CarriedTable
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.consumequeue.queue_index import LostUnit, QueueIndex
from trmq.message import INNER_BATCH, TAGS, decode_properties, tags_code

MESSAGE_COST = 16
"""What each started KiB of a message adds to a filtered pull's cost, besides the filter's own cost. See `FILTER_COST_MAX`."""
KEPT_MAX = 4
"""How many batches stay decoded. A large batch takes many pulls, and each would otherwise check all its bytes again."""

DECODED_A_STEP = 2 << 20
"""A step that makes many pulls ends when `Unpacker.decoded` has grown by this much."""
BYTES_A_MESSAGE = 256
"""Finding one message in a batch costs as much as decoding this many bytes."""


class Unpacker:
    """Serves the pulls of one store that meet inner batches, and keeps the last decoded batches."""

    def __init__(self, log: CommitLog, carried: CarriedTable) -> None:
        self._carried = carried
        self._log = log
        self.decoded = 0
        """The work for all batches so far, in bytes."""
        self._kept: dict[bytes, InnerBatch] = {}
        """By the record's head. The log offset would not do as the key: after a truncation, another record has it."""

    def pull(
        self, index: QueueIndex, units: bytes, first: int, max_messages: int, max_bytes: int, wanted: Filter | None, unpacks: bool
    ) -> Pull:
        """Collect the messages of `units`, which begin at queue offset `first`, by the rules of `StoreReader.pull`.

        `unpacks` says that the client can unpack a batch itself.
        """
        found: list[memoryview] = []
        offset = first
        end = first + len(units) // UNIT_SIZE
        count = 0
        total = 0
        cost = 0
        last_phy = -1
        while offset < end and count < max_messages and cost < FILTER_COST_MAX:
            phy, size, code = UNIT.unpack_from(units, (offset - first) * UNIT_SIZE)
            try:
                record, messages = self._read(index, offset, phy, size, code, wanted, whole=unpacks and wanted is None)
            except GivenUp:
                record = None
                messages = 1
                cost += MESSAGE_COST * (1 + (size >> 10))
            except (NotInMemory, Unreadable):
                # After some progress, answer with that. The next pull begins at this unit, and handles the error.
                if offset == first:
                    raise
                break
            if record is None:
                if found and wanted is None:
                    break  # without a filter, the messages of an answer have consecutive offsets
                cost += 1
            else:
                if found and (count + messages > max_messages or total + len(record) > max_bytes):
                    break
                if wanted is not None:
                    cost += (MESSAGE_COST + wanted.cost) * (1 + (len(record) >> 10))
                if wanted is None or selects(wanted, record, None if code == INNER_TAGS else code):
                    found.append(record)
                    count = count + messages
                    total = total + len(record)
            offset = offset + messages
            last_phy = phy
        status = PullStatus.FOUND if found else PullStatus.NO_MATCHED_MESSAGE
        if not found and last_phy < self._log.min_phy:
            status = PullStatus.MESSAGE_WAS_REMOVING
        return Pull(
            status,
            next_offset=offset,
            min_offset=index.min_offset,
            max_offset=index.max_offset,
            slices=found,
            size=total,
            count=count,
            last_phy=last_phy,
            effort=cost / FILTER_COST_MAX,
        )

    def _read(
        self, index: QueueIndex, offset: int, phy: int, size: int, code: int, wanted: Filter | None, *, whole: bool
    ) -> tuple[memoryview | None, int]:
        """Return the record for the unit at `offset`, and the number of queue offsets that it covers.

        The record is None if the unit has none for this pull. With `whole`, a batch that begins at `offset` is returned as it is stored.
        """
        if not size:
            raise LostUnit(index.folder, offset)
        if phy < self._log.min_phy and self._carried.record(phy, size) is None:
            return None, 1
        if code != INNER_TAGS:
            unwanted = wanted is not None and wanted.codes is not None and code not in wanted.codes
            return None if unwanted else self._bytes(phy, size), 1
        # Unchecked: each branch below checks the record.
        front = self._log.read(phy, HEAD_V4.size) if phy >= self._log.min_phy else self._bytes(phy, size)[: HEAD_V4.size]
        head = bytes(front or b"").ljust(HEAD_V4.size)
        if whole and HEAD_V4.unpack_from(head)[5] == offset:
            record = self._bytes(phy, size)
            count = inner_count(INNER_BATCH, offset, properties_of([record])[0])
            if count and index.unit(offset + count - 1) == (phy, size, code):  # a damaged number must not skip other records
                return record, count
        batch = self._kept.get(head) or self._decode(head, phy, size)
        if batch is None or not 0 <= (number := offset - batch.stored.queue_offset) < batch.count:
            raise Unreadable(f"queue {index.folder}: the batch with message {offset} (log offset {phy}) is damaged; run `trmq store check`")
        return memoryview(batch.record(number)) if number < len(batch) else None, 1

    def _bytes(self, phy: int, size: int) -> memoryview:
        """Return the record at this log offset. Raises `Damaged`, and `CorruptRecord` if the log has no such record."""
        log = self._log
        if phy < log.min_phy and (carried := self._carried.record(phy, size)) is not None:
            return carried
        return log.blocks.records([phy], [size], size, log.max_phy)[0]

    def _decode(self, head: bytes, phy: int, size: int) -> InnerBatch | None:
        """Decode a batch, and keep it for later pulls. None if it is damaged."""
        try:
            batch = self._kept[head] = InnerBatch(decode_record(self._bytes(phy, size)))
        except GivenUp:
            raise
        # The batch must not be unpacked: its messages would each get a new CRC, which hides the damage.
        except CorruptRecord:
            return None
        self.decoded += size + BYTES_A_MESSAGE * batch.count
        if len(self._kept) > KEPT_MAX:
            del self._kept[next(iter(self._kept))]
        return batch


def selects(wanted: Filter, record: memoryview, code: int | None = None) -> bool:
    """Whether the filter selects this record: first by its tags code, then by its content.

    `code` is the tags code from the queue unit. With None, it is computed from the record.
    """
    if code is None and wanted.codes is not None:
        code = tags_code(decode_properties(properties_of([record])[0]).get(TAGS))
    if wanted.codes is not None and code not in wanted.codes:
        return False
    return wanted.accepts is None or all(wanted.accepts([record]))
