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
"""Of one read of a tail file."""

# Of one request that sends records again. A larger record goes alone.
PAGE_RECORDS = 128
PAGE_BYTES = 256 << 10

STORED = "stored"
PRESENT = "present"


class ForcedTail(Body):
    name: str
    start: int
    end: int
    messages: int


class ForcedTailList(Body):
    """Body of the answer to 31027."""

    tails: list[ForcedTail] = field(default_factory=list)


class ReadTail(Header):
    """31028. The answer has the next piece of the file."""

    name: str
    position: Int64


class SettleTail(Header):
    """31029: the tail counts no longer."""

    name: str
    given_up: bool


class ResendRecords(Header):
    """31033, to the master. The body has records. `queue_counts` has a number for each, with commas: the queues that its topic needs."""

    queue_counts: str
    dry_run: bool
    tail_start: int


class Verdicts(Body):
    """Body of the answer to 31033: `STORED`, `PRESENT` or the reason of a refusal, for the first records. The rest must be sent again."""

    verdicts: list[str] = field(default_factory=list)


class TailReader:
    """Cuts the bytes of a tail into messages. It skips the padding at a segment's end, and unpacks inner batches."""

    def __init__(self) -> None:
        self.position = 0
        """Of the next record in the file."""
        self._fed = 0
        self._buffer = bytearray()

    def feed(self, piece: bytes) -> Iterator[tuple[bytes, StoredMessage]]:
        """Each message that is complete now, as a record and decoded. Raises `CorruptRecord`."""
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
        """Raises `CorruptRecord`."""
        if self._buffer:
            raise CorruptRecord("the file ends inside a record")


def _unpacked(record: bytes) -> Iterator[tuple[bytes, StoredMessage]]:
    message = decode_record(record)
    if message.sys_flag & INNER_BATCH:
        batch = InnerBatch(message)
        yield from ((part, decode_record(part)) for part in map(batch.record, range(len(batch))))
    else:
        yield record, message
