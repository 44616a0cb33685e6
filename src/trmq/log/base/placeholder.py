"""A *placeholder* is a valid record in the place of one that an operator has given up. No consumer and no feature gets it.

It has the lost record's size, topic, queue id and queue offset. So slaves copy across it, and a rebuilt queue has the same offsets. Its
body is zeros. Its store host is `MARK`, which no client can set.

It has the magic of version 2, although its topic may be short. The kernel leaves such a record to Python, so the usual pull needs no test
for placeholders.
"""

from __future__ import annotations

import zlib

from trmq.common.record import CRC_MASK, FIXED_SIZE, HEAD_V4, MAGIC_V2, SYS_FLAG_AT
from trmq.errors import CorruptRecord
from trmq.host import Buffer
from trmq.message import HOSTS_V6

MARK = bytes((255, 103, 117, 112, 0, 0, 0, 0))
"""A reserved IP address with port 0."""
_MARK_AT = 64
_MAGIC = MAGIC_V2.to_bytes(4, "big")


class GivenUp(CorruptRecord):
    """A read of messages has met the placeholder at log offset `phy`."""

    def __init__(self, phy: int) -> None:
        super().__init__(
            f"the record at log offset {phy} was damaged, and an operator has given it up (discarded it), so its message is lost"
        )
        self.phy = phy


def least_size(topic: str) -> int:
    """The size of a placeholder without a body and without properties."""
    return FIXED_SIZE + 1 + len(topic.encode())


def encode_placeholder(
    phy: int, size: int, store_ms: int, *, topic: str, queue_id: int = 0, queue_offset: int = 0, sys_flag: int = 0, properties: bytes = b""
) -> bytes:
    """A placeholder of exactly `size` bytes, for log offset `phy`."""
    name = topic.encode()
    body = bytes(size - least_size(topic) - len(properties))
    crc = zlib.crc32(body) & CRC_MASK
    head = HEAD_V4.pack(size, MAGIC_V2, crc, queue_id, 0, queue_offset, phy, sys_flag, store_ms, MARK, store_ms, MARK, 0, 0, len(body))
    return b"".join((head, body, len(name).to_bytes(2, "big"), name, len(properties).to_bytes(2, "big"), properties))


def is_placeholder(record: Buffer) -> bool:
    """Whether these bytes begin with a placeholder."""
    return record[4:8] == _MAGIC and record[_MARK_AT : _MARK_AT + len(MARK)] == MARK and not record[SYS_FLAG_AT + 3] & HOSTS_V6


def leading_placeholders_size(records: Buffer) -> int:
    """The size of the placeholders with which these adjacent records begin."""
    size = 0
    for placeholder in placeholders_in(records):
        if placeholder.start == size:
            size = placeholder.stop
    return size


def placeholders_in(records: Buffer) -> list[range]:
    """The positions of the placeholders among adjacent records."""
    view = memoryview(records)
    found = []
    at = 0
    while (size := int.from_bytes(view[at : at + 4], "big")) >= FIXED_SIZE and at + size <= len(view):
        if is_placeholder(view[at : at + size]):
            found.append(range(at, at + size))
        at += size
    return found
