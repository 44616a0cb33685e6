"""`Batch`: messages for one queue, prepared for the log.

A batch is appended in one step, because its records are consecutive (P-LOG-6), and it may have 27,000 messages. So `add` first does all
work that does not depend on the log offset, in any number of steps. Fields are kept in columns, so `place` runs no Python line per message.
The layout is that of `trmq.common.record`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from itertools import accumulate, compress, count, repeat
from zlib import crc32

from trmq.common.record import CRC_MASK, MAGIC_V1, MAGIC_V2, V1_TOPIC_BYTES_MAX, record_size, with_host_bits
from trmq.errors import MessageIllegal
from trmq.host import Buffer
from trmq.log.base.config import StoreConfig
from trmq.log.base.dispatch import TIMED_TOPICS, UNINDEXED, UNQUEUED
from trmq.log.base.index_files import UNIT
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.limits import SHORT_BYTES, check_message
from trmq.log.index.key_index import Indexed
from trmq.message import TRANSACTION_MASK

BatchPart = tuple[int, Buffer, bytes, int, Sequence[str]]
"""One message: flag, body, properties, tags code, keys."""
_HEADS = {size: struct.Struct(f">IIIiiqq{size}si") for size in (48, 60, 72)}
"""The head of a record, by the size of the fields that all records of a batch share (sysFlag to preparedTransactionOffset)."""


class Batch:
    """The records of one batch, without the fields that depend on their position. `add` fills it for `Store.append_prepared`."""

    def __init__(
        self, config: StoreConfig, topic: str, queue_id: int, sys_flag: int, born_ms: int, born_host: bytes, reconsume_times: int
    ) -> None:
        assert topic not in TIMED_TOPICS
        self.topic = topic
        self.queue_id = queue_id
        self.queued = sys_flag & TRANSACTION_MASK not in UNQUEUED
        """Whether the records get queue units. Those of a prepared or rolled back transaction do not."""
        self.offsets: list[int] = []
        """After `place`: where each record begins in the log."""
        self._config = config
        self._indexed = sys_flag & TRANSACTION_MASK not in UNINDEXED
        name = topic.encode()
        self._magic, length_size = (MAGIC_V2, 2) if len(name) > V1_TOPIC_BYTES_MAX else (MAGIC_V1, 1)
        self._topic_field = len(name).to_bytes(length_size) + name
        self._fixed = record_size(0, len(name), 0, len(born_host), len(config.store_host))
        """The size of a record without its body and properties."""
        # The fields that all records share, before and after the store time.
        self._before_time = struct.pack(">iq", with_host_bits(sys_flag, born_host, config.store_host), born_ms) + born_host
        self._after_time = config.store_host + struct.pack(">iq", reconsume_times, 0)
        self._sizes: list[int] = []
        self._crcs: list[int] = []
        self._flags: list[int] = []
        self._bodies: list[Buffer] = []
        self._tails: list[bytes] = []
        """For each record, the bytes behind its body: topic and properties."""
        self._tags: list[int] = []
        self._keys: list[Sequence[str]] = []

    def __len__(self) -> int:
        return len(self._sizes)

    def add(self, parts: Iterable[BatchPart]) -> Batch:
        """Add messages; returns the batch. Raises `MessageIllegal`."""
        fixed = self._fixed
        topic_field = self._topic_field
        body_max = self._config.max_message_size
        for flag, body, properties, tags_code, keys in parts:
            body_size = len(body)
            properties_size = len(properties)
            if body_size > body_max or properties_size > SHORT_BYTES:
                check_message(body_size, body_max, properties)
            self._sizes.append(fixed + body_size + properties_size)
            self._crcs.append(crc32(body) & CRC_MASK)
            self._flags.append(flag)
            self._bodies.append(body)
            self._tails.append(topic_field + properties_size.to_bytes(2) + properties)
            self._tags.append(tags_code)
            self._keys.append(keys)
        return self

    def continue_in(self, queue_id: int, stored: int) -> None:
        """Drop the first `stored` messages, which an earlier attempt has stored in the queue `queue_id`.

        The rest goes to that queue too.
        """
        self.queue_id = queue_id
        for column in (self._sizes, self._crcs, self._flags, self._bodies, self._tails, self._tags, self._keys):
            del column[:stored]

    def place(self, log: CommitLog, queue_offset: int, store_ms: int) -> tuple[bytes, list[Indexed]]:
        """Add the records to the next write of `log`, all in one segment. Returns their queue units and keys.

        `queue_offset` is that of the first message. Raises the errors of `Store.append`.
        """
        sizes = self._sizes
        total = sum(self._sizes)
        if total > self._config.batch_bytes_max:
            raise MessageIllegal(f"a batch of {total} bytes is more than maxMessageSize {self._config.max_message_size}; send it in parts")
        offsets = self.offsets = list(accumulate(sizes, initial=log.place(total)))
        shared = self._before_time + struct.pack(">q", store_ms) + self._after_time
        heads = list(
            map(
                _HEADS[len(shared)].pack,
                sizes,
                repeat(self._magic),
                self._crcs,
                repeat(self.queue_id),
                self._flags,
                count(queue_offset) if self.queued else repeat(0),
                offsets,
                repeat(shared),
                map(len, self._bodies),
            )
        )
        # Interleave head, body and tail of each record. The product only makes a list of the right length.
        pieces = self._bodies * 3
        pieces[0::3] = heads
        pieces[1::3] = self._bodies
        pieces[2::3] = self._tails
        log.parts += pieces
        log.checks += map(crc32, self._tails, map(crc32, heads))
        log.next_phy = offsets.pop()
        units = b"".join(map(UNIT.pack, offsets, sizes, self._tags)) if self.queued else b""
        keyed = compress(zip(repeat(self.topic), self._keys, offsets, repeat(store_ms)), self._keys)
        return units, list(keyed) if self._indexed else []
