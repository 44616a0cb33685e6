"""Tail files: their reader, and the requests of `trmq ha resend`. trmq only."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import field

from trmq.common.inner_batch import InnerBatch
from trmq.common.record import BLANK_SIZE_MIN, MAGIC_BLANK, MAGIC_V1, MAGIC_V2, decode_record
from trmq.errors import CorruptRecord
from trmq.message import INNER_BATCH, StoredMessage
from trmq.wire.bodies.base import Body
from trmq.wire.headers.base import Header, Int64

PIECE_BYTES = 1 << 20
"""The size of one read of a tail file."""

PAGE_RECORDS = 128
"""The most records of one request that sends records again."""
PAGE_BYTES = 256 << 10
"""The most bytes of such a request. A larger record goes alone."""

STORED = "stored"
"""The verdict for a record that the master has stored, or would store without `dry_run`."""
PRESENT = "present"
"""The verdict for a record for which the master has nothing to store."""


class ForcedTail(Body):
    """A tail file with `messages` that a forced switch has lost. It has the records between the log offsets `start` and `end`."""

    name: str
    start: int
    end: int
    messages: int


class ForcedTailList(Body):
    """Body of the answer to TRMQ_LIST_TAILS (31027)."""

    tails: list[ForcedTail] = field(default_factory=list)


class ReadTail(Header):
    """TRMQ_READ_TAIL (31028). The answer has the piece of the file that begins at `position`."""

    name: str
    position: Int64


class SettleTail(Header):
    """TRMQ_SETTLE_TAIL (31029): the tail's messages were sent again or are `given_up`, so they count as lost no longer."""

    name: str
    given_up: bool


class ResendRecords(Header):
    """TRMQ_RESEND_RECORDS (31033), to the master. The body has records of a tail file."""

    queue_counts: str
    """One number for each record, with commas between them: the queues that its topic needs."""
    dry_run: bool
    tail_start: int
    """The log offset at which the tail begins."""


class Verdicts(Body):
    """Body of the answer to 31033: `STORED`, `PRESENT` or the reason of a refusal, for the first records. The rest must be sent again."""

    verdicts: list[str] = field(default_factory=list)


class TailReader:
    """Cuts the bytes of a tail into messages. It skips the padding at a segment's end, and unpacks inner batches."""

    def __init__(self) -> None:
        self.position = 0
        """The position of the next record in the file."""
        self._fed = 0
        self._buffer = bytearray()

    def feed(self, piece: bytes) -> Iterator[tuple[bytes, StoredMessage]]:
        """Take the next piece of the file, and yield each message that is complete, as a record and decoded. Raises `CorruptRecord`."""
        buffer = self._buffer
        buffer += piece[max(0, self.position - self._fed) :]  # padding may reach into this piece
        self._fed += len(piece)
        while len(buffer) >= BLANK_SIZE_MIN:
            size = int.from_bytes(buffer[:4])
            magic = int.from_bytes(buffer[4:8])
            if magic not in (MAGIC_V1, MAGIC_V2, MAGIC_BLANK) or size < BLANK_SIZE_MIN:
                raise CorruptRecord("no record begins there")
            if magic != MAGIC_BLANK:
                if size > len(buffer):
                    return
                yield from _unpacked(bytes(buffer[:size]))
            del buffer[:size]
            self.position += size

    def finish(self) -> None:
        """Check that the file has not ended inside a record. Raises `CorruptRecord`."""
        if self._buffer:
            raise CorruptRecord("the file ends inside a record")


def _unpacked(record: bytes) -> Iterator[tuple[bytes, StoredMessage]]:
    """Yield the messages of a record, each as a record and decoded. Only an inner batch has several."""
    message = decode_record(record)
    if message.sys_flag & INNER_BATCH:
        batch = InnerBatch(message)
        yield from ((part, decode_record(part)) for part in map(batch.record, range(len(batch))))
    else:
        yield record, message
