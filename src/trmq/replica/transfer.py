"""Both ends of the default HA protocol, by which a slave copies its master's log. They are state machines without I/O.

The slave connects to the master's HA port. There is no handshake, and neither side identifies itself:

    slave -> master    offset 8                                     the end of the slave's log; the master begins at the first one
    master -> slave    offset 8 | size 4 | body (size bytes)        the log from `offset` on; size 0 is a heartbeat

All numbers are big-endian and signed. A frame begins where the previous one ended, and never crosses a segment boundary. Its body is raw
log bytes, so it may begin and end within a record. Between two trmq brokers, the slave's first word is a token. A token is negative, so it
is never an offset. The slave gets it over the remoting port when it joins (`trmq.replica.master_session`).

**Neither side trusts its peer.** The master drops a peer that reports an impossible offset. The slave drops a peer that sends invalid
records (`PeerRefused`). The slave buffers an incomplete record, so its log and its reports always end at a record's end.

Source: ref:ha#1; `DefaultHAConnection`, `DefaultHAClient`. Upholds P-HA-1 to P-HA-4, P-HA-7, P-HA-8.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable
from typing import NamedTuple

from trmq import kernel
from trmq.common.record import BLANK_SIZE_MIN, FIXED_SIZE, MAGIC_BLANK, MAGIC_V1, MAGIC_V2
from trmq.errors import RemoteProtocolError
from trmq.host import Buffer
from trmq.message import HOSTS_V6

REPORT = struct.Struct(">q")
HEADER = struct.Struct(">qi")
HEADER_SIZE = HEADER.size
APACHE_BATCH_BYTES = 32 * 1024
"""The largest frame body that Apache's master sends."""
BATCH_BYTES = 1 << 20
"""The largest frame body for a trmq slave."""
FRAME_BYTES_MAX = 64 << 20
"""The frame size is configurable, but no master sends more. A larger size shows that the peer speaks another protocol."""
UNIT_BYTES_MAX = 64 << 20
"""No record is larger, and no blank (the filler at the end of a segment). This limits the bytes that the slave must buffer."""
COPIED_BYTES_MAX = 64 << 10
"""The kernel needs a copy of the received bytes. For a larger record that costs more than it saves."""
SILENCE_SHARE_MIN = 0.9
"""Received bytes move a deadline only if less than this share of the silence limit is left, because moving a timer costs time."""
_FRONT = struct.Struct(">III16xqi44xi")  # size, magic, body CRC, own offset, flags, body size (where both hosts are IPv4)
_BODY_SIZE = struct.Struct(">i")
TOPICS_MAX = 10_000
"""The size of the cache of checked topic names."""
NEW_COPY = "a trmq slave copies everything again by itself; for Apache's, run `trmq store resync` on its data directory"
DAMAGED = (
    "the master's record at offset {} is damaged, {}: run `trmq store check` on the master's data directory; if it is damaged there, "
    "make an undamaged slave the master"
)
_crc32 = zlib.crc32
_PREFIX = struct.Struct(">II")
MAGICS = (MAGIC_V1, MAGIC_V2)


class PeerRefused(RemoteProtocolError):
    """The peer broke the protocol or cannot be served. The caller closes the connection, and logs and counts the refusal."""


def encode_report(offset: int) -> bytes:
    assert offset >= 0
    return REPORT.pack(offset)


def encode_header(offset: int, size: int) -> bytes:
    assert offset >= 0
    assert 0 <= size <= FRAME_BYTES_MAX
    return HEADER.pack(offset, size)


def beginning(requested: int, min_phy: int, max_phy: int, segment_size: int, last_segment: bool) -> int:
    """The first offset to send to a slave whose log ends at `requested`. A result below `min_phy` has expired on the master.

    pre: 0 <= min_phy <= max_phy <= 8192 and 0 <= requested <= max_phy and segment_size == 1024 and min_phy % segment_size == 0
    post: implies(requested > 0, __return__ == requested)
    post: implies(requested == 0, min_phy <= __return__ <= max_phy and __return__ % segment_size == 0)
    post: implies(requested == 0 and max_phy > min_phy, __return__ < max_phy)
    """
    if requested:
        return requested
    start = max_phy - max_phy % segment_size if last_segment else min_phy
    if start == max_phy and last_segment and max_phy > min_phy:
        start -= segment_size  # the log ends exactly at a segment boundary
    return max(start, min_phy)


class Handshake(NamedTuple):
    """What a slave says about itself in the auto-switch protocol (`epoch_transfer`).

    A learner copies the log, but never counts as a replica.
    """

    broker_id: int
    learner: bool = False
    from_last_file: bool = False


class MasterEnd:
    """The master's end of one connection: it decodes reports, and chooses the next part of the log to send."""

    __slots__ = ("_rest", "acked", "batch_bytes", "handshake", "next_offset", "reply", "requested", "token")

    def __init__(self, batch_bytes: int = APACHE_BATCH_BYTES) -> None:
        self.batch_bytes = batch_bytes
        self.token: int | None = None
        """The slave's token, if its first word was negative."""
        self.handshake: Handshake | None = None
        self.reply = b""
        """The answer to a handshake. The driver takes it, and sends it before any frame."""
        self.requested: int | None = None
        """The first offset the slave sent: where it wants to begin."""
        self.acked = -1
        """The last offset the slave reported (exclusive end of its log), -1 before the first."""
        self.next_offset = -1
        """Where the next frame begins, -1 before `begin`."""
        self._rest = b""

    def receive(self, data: Buffer, max_phy: int) -> bool:
        """Decode bytes from the slave. True if they complete a report or a token. `max_phy` is the end of the master's log.

        Raises `PeerRefused` for an impossible offset: one beyond the master's log, or lower than an earlier report.
        """
        if len(data) == REPORT.size and not self._rest and self.requested is not None:  # the usual case: one whole report
            self._report(REPORT.unpack(data)[0], max_phy)
            return True
        data = self._rest + bytes(data)
        count = len(data) // REPORT.size
        self._rest = data[count * REPORT.size :]
        for (word,) in REPORT.iter_unpack(data[: count * REPORT.size]):
            # A trmq slave sends its token before its first report. `_report` refuses any other negative word.
            if word < 0 and self.requested is None and self.token is None:
                self.token = word
            else:
                self._report(word, max_phy)
        return count > 0

    def _report(self, offset: int, max_phy: int) -> None:
        """Check one reported offset, and note it as acknowledged. The first report is also the offset where the slave wants to begin."""
        if offset < 0:
            raise PeerRefused(f"it sent {offset}, which is not an offset")
        if offset > max_phy:
            raise PeerRefused(
                f"it reports {offset} but this master's log ends at {max_phy}: its log is longer, so it is not a copy of this one; "
                "make it the master if it holds messages that this master lost, or run `trmq store resync` on it"
            )
        if offset < self.acked:
            raise PeerRefused(
                f"it reports {offset} after {self.acked} as the end of its log: a slave's log does not shrink while it is connected"
            )
        self.acked = offset
        if self.requested is None:
            self.requested = offset

    def begin(self, min_phy: int, max_phy: int, segment_size: int, *, last_segment: bool = False) -> int:
        """Choose and return the first offset to send: the end of the slave's log.

        An empty slave begins at the log's start. With `last_segment` it begins at the last segment, like Apache's. Raises `PeerRefused` if
        that offset has expired.
        """
        assert self.requested is not None
        start = beginning(self.requested, min_phy, max_phy, segment_size, last_segment)
        if start < min_phy:
            raise PeerRefused(
                f"it ends at {start} but this master's log begins at {min_phy}: the records between have expired here; {NEW_COPY}"
            )
        self.next_offset = start
        return start

    def next_slice(self, max_phy: int, segment_size: int) -> tuple[int, int] | None:
        """Return the (offset, size) of the next frame, and count it as sent. None before `begin`, and if the whole log is sent."""
        start = self.next_offset
        if not 0 <= start < max_phy:
            return None
        edge = start - start % segment_size + segment_size
        end = min(max_phy, edge, start + self.batch_bytes)
        self.next_offset = end
        return start, end - start

    def header(self, offset: int, size: int) -> bytes:
        return encode_header(offset, size)


class SlaveEnd:
    """The slave's end of one connection: it takes the master's frames, and returns whole, checked records.

    `end` is the log offset behind the last returned record. It is None while the slave's log is empty and no data has arrived.
    """

    __slots__ = ("_body_left", "_decode_header", "_head", "_header_size", "_tail", "_topics", "end", "segment_size")

    def __init__(self, end: int | None, segment_size: int) -> None:
        self.end = end
        self.segment_size = segment_size
        self._header_size = HEADER_SIZE
        self._decode_header: Callable[..., tuple[int, int]] = HEADER.unpack_from
        self._head = b""  # the received part of an incomplete frame header
        self._body_left = 0  # the bytes of the current frame's body that have not arrived
        self._tail = bytearray()  # the incomplete record that begins at `end`
        self._topics: set[bytes] = set()  # names that are known to be UTF-8

    def feed(self, data: Buffer) -> tuple[int, memoryview] | None:
        """Decode bytes from the master. Returns the offset and bytes of the whole records to append, or None. `end` moves past them.

        Raises `PeerRefused` if the bytes do not continue the log. Then the caller must append none of them.
        """
        view = memoryview(data)
        at = 0
        size = len(view)
        header_size = self._header_size
        if not (self._tail or self._head or self._body_left) and size > header_size:
            offset, length = self._decode_header(view)
            if header_size + length == size:  # the usual case: one whole frame
                # The kernel checks all records of the frame in one call. If it stops early, the Python code below decides.
                if offset == self.end and kernel.compiled and type(data) is bytes and length < COPIED_BYTES_MAX:
                    edge = offset - offset % self.segment_size + self.segment_size
                    if kernel.native.sound_end(data, offset - header_size, edge - BLANK_SIZE_MIN, edge, offset) == offset + length:
                        self.end = offset + length
                        return offset, view[header_size:]
                self._begin_frame(offset, length, 0)
                self._body_left = 0
                return self._take(view[header_size:])
        # The general case: `data` may begin and end anywhere, and may have several frames. Collect their bodies without the headers.
        bodies: list[Buffer] = []
        gathered = len(self._tail)
        while at < size:
            if not self._body_left:
                if self._head or size - at < header_size:
                    taken = min(header_size - len(self._head), size - at)
                    self._head += bytes(view[at : at + taken])
                    at += taken
                    if len(self._head) < header_size:
                        break
                    offset, length = self._decode_header(self._head)
                    self._head = b""
                else:
                    offset, length = self._decode_header(view, at)
                    at += header_size
                self._begin_frame(offset, length, gathered)
                continue
            stop = min(size, at + self._body_left)
            bodies.append(view[at:stop])
            self._body_left -= stop - at
            gathered += stop - at
            at = stop
        if not bodies:
            return None
        run = bodies[0] if len(bodies) == 1 else b"".join(bodies)
        if self._tail:
            self._tail += run  # in place: a large record comes in hundreds of pieces
            run = self._tail
        return self._take(memoryview(run))

    def _take(self, run: memoryview) -> tuple[int, memoryview] | None:
        """Return the offset and bytes of the whole records that `run` begins with, or None. Keep the rest in `_tail`, and move `end`."""
        assert self.end is not None
        start = self.end
        whole = self._whole(run)
        # If `_tail` has bytes, `run` is `_tail` itself. While its record is incomplete, nothing needs to be copied.
        if whole or not self._tail:
            self._tail = bytearray(run[whole:])
        self.end += whole
        return (start, run[:whole]) if whole else None

    def _begin_frame(self, offset: int, length: int, gathered: int) -> None:
        """Check a frame's header, and expect its body. `gathered` counts the bytes behind `end` that have arrived already.

        The first frame with data tells an empty slave where its log begins. Raises `PeerRefused`.
        """
        if not 0 <= length <= FRAME_BYTES_MAX:
            raise PeerRefused(f"a frame of {length} bytes at offset {offset}: the peer is not the HA port of a RocketMQ master")
        if self.end is None:
            if length == 0:
                return  # the master's log is empty too, or the heartbeat names its start
            if offset < 0 or offset % self.segment_size:
                raise PeerRefused(
                    f"the master's log begins at {offset}, which is not a multiple of mappedFileSizeCommitLog={self.segment_size}: "
                    "set mappedFileSizeCommitLog to the master's value"
                )
            self.end = offset
        expected = self.end + gathered
        if offset != expected:
            raise PeerRefused(f"the master sends offset {offset} but this slave expects {expected}")
        self._body_left = length

    def _whole(self, run: memoryview) -> int:
        """Check the records in `run`, and return the number of leading bytes that are whole records, or blanks that close a segment.

        `run` begins at `end`. Raises `PeerRefused` for a damaged record, and for bytes that are no record.
        """
        assert self.end is not None
        at = 0
        size = len(run)
        data = b""
        base = self.end
        segment_size = self.segment_size
        edge = base - base % segment_size + segment_size
        unpack = _FRONT.unpack_from
        front_size = _FRONT.size
        crc32 = _crc32
        while size - at >= front_size:
            length, magic, crc, own, flags, body = unpack(run, at)
            room = edge - base - at
            if magic in MAGICS:
                if own != base + at or not FIXED_SIZE <= length <= room - BLANK_SIZE_MIN or length > UNIT_BYTES_MAX:
                    self._refuse(base + at, length, magic, own, room)
                if at + length > size:
                    return at
                # The kernel skips all the valid records from here on. If it accepts none, Python checks this one and words the error.
                if kernel.compiled and length < COPIED_BYTES_MAX:
                    data = data or bytes(run)
                    if (end := kernel.native.sound_end(data, base, edge - BLANK_SIZE_MIN, edge, base + at) - base) > at:
                        at = end
                        continue
                body_at = at + front_size
                if flags & HOSTS_V6:
                    body_at += 12 * (flags & HOSTS_V6).bit_count()  # each IPv6 address has 12 more bytes
                    if body_at > at + length:
                        raise PeerRefused(DAMAGED.format(base + at, "its parts do not add up to its size"))
                    (body,) = _BODY_SIZE.unpack_from(run, body_at - _BODY_SIZE.size)
                if body and crc32(run[body_at : body_at + body]) & 0x7FFFFFFF != crc:
                    raise PeerRefused(DAMAGED.format(base + at, "its body does not match its checksum"))
                end = at + length
                # Behind the body come the topic's length (`wide` bytes), the topic, the properties' length (2 bytes) and the properties.
                # The properties must end exactly where the record ends.
                wide = 1 if magic == MAGIC_V1 else 2
                topic_at = body_at + body + wide
                if body < 0 or topic_at + 2 > end:
                    raise PeerRefused(DAMAGED.format(base + at, "its parts do not add up to its size"))
                rest_at = topic_at + (run[topic_at - 1] if wide == 1 else run[topic_at - 2] << 8 | run[topic_at - 1]) + 2
                if rest_at > end or rest_at + (run[rest_at - 2] << 8 | run[rest_at - 1]) != end:
                    raise PeerRefused(DAMAGED.format(base + at, "its parts do not add up to its size"))
                if (topic := bytes(run[topic_at : rest_at - 2])) not in self._topics:
                    self._check_topic(topic, base + at)
                at = end
            elif magic == MAGIC_BLANK and length == room <= UNIT_BYTES_MAX:
                if at + length > size:
                    return at
                at += length
                edge += segment_size
            else:
                self._refuse(base + at, length, magic, own, room)
        if size - at >= _PREFIX.size:  # a blank may be shorter than a record's header
            length, magic = _PREFIX.unpack_from(run, at)
            if magic == MAGIC_BLANK and length == edge - (base + at) and at + length <= size:
                at += length
        return at

    def _check_topic(self, topic: bytes, phy: int) -> None:
        """Raise `PeerRefused` unless the topic of the record at `phy` is UTF-8. Remember a valid name, to skip its next check."""
        try:
            topic.decode()
        except UnicodeDecodeError:
            raise PeerRefused(DAMAGED.format(phy, "its topic is not UTF-8")) from None
        if len(self._topics) >= TOPICS_MAX:
            self._topics.clear()
        self._topics.add(topic)

    def _refuse(self, phy: int, length: int, magic: int, own: int, room: int) -> None:
        raise PeerRefused(
            f"the master's bytes at offset {phy} are not a record (size {length}, magic {magic:#010x}, own offset {own}, {room} bytes to "
            f"the segment's end): the logs differ, or mappedFileSizeCommitLog={self.segment_size} is not the master's"
        )
