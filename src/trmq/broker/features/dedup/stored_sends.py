"""Finds the records of a send that has come before, and answers it with their places. The window and the marked sends both do that here.

The answer waits like that of a new record at the log's end. That covers the first copy, and keeps the pending answers in the order of the
log. So a first copy that is not yet flushed, or not yet on a quorum, is not SEND_OK.

A failover may leave only the first messages of a batch. Storing all again would repeat those, and storing none would lose the rest. So the
rest follows them in their queue, and the producer gets one answer for the whole batch (`Copies`).

Source: ref:design#D6. Upholds P-ONCE-2, P-ACK-1, P-FLUSH-1.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping

import attrs

from trmq.broker.base.commit.ack_service import AckService
from trmq.broker.base.commit.pending_acks import SendAnswer
from trmq.broker.features.timers.admission import recall_field
from trmq.broker.features.transactions.service import Transactions
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.broker.tables.deletion import DeletedTopics
from trmq.common.key_window import ABSENT
from trmq.common.record import record_size
from trmq.errors import CorruptRecord, DiskFailed, DiskFull
from trmq.host import WouldBlock
from trmq.log import Store
from trmq.log.base.cold_reads import read_nowait
from trmq.log.base.dispatch import UNQUEUED
from trmq.log.base.index_files import UNUSABLE
from trmq.message import (
    DEAD_LETTER_ID,
    HALF_TOPIC,
    HOST_V6_SIZE,
    INNER_BATCH,
    INNER_NUM,
    PROPERTIES_BYTES_MAX,
    RETRY_PREFIX,
    RETRY_TOPIC_BYTES_MAX,
    TRANSACTION_MASK,
    UNIQ_KEY,
    StoredMessage,
    encode_host,
    message_id,
)
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command
from trmq.wire.fastjson import Steps
from trmq.wire.same_message import is_record_of_send, sent_to

from .log_end import record_at

PARTS_A_STEP = 50
BYTES_A_STEP = 64 << 10
BESIDE_BODY_MAX = record_size(0, RETRY_TOPIC_BYTES_MAX, PROPERTIES_BYTES_MAX, HOST_V6_SIZE, HOST_V6_SIZE)
"""A record with more bytes beside the request's body is not read. Otherwise each small request could cost a read of 4 MB."""


@attrs.define
class Copies:
    """The records that the log has already for one send: none, all, or the first ones of a batch that a failover has cut."""

    first: StoredMessage | None = None
    last: StoredMessage | None = None
    ids: list[str] = attrs.Factory(list)
    """The offset message ids that the first answer had. They name the master of that time."""
    missing: PutRequest | None = None
    """The first message that is not stored."""

    def add(self, stored: StoredMessage) -> None:
        self.first = self.first or stored
        self.last = stored
        self.ids.append(message_id(encode_host(stored.store_host), stored.phy_offset))

    def collect(self, messages: Iterable[PutRequest], find: Callable[[PutRequest, Copies], StoredMessage | None]) -> Steps[None]:
        """Add the record that `find` has for each message, until one is missing. The last step ends with that search."""
        size = 0
        for count, sent in enumerate(messages):
            if count and (not count % PARTS_A_STEP or size > BYTES_A_STEP):
                size = 0
                yield
            if (stored := find(sent, self)) is None:
                self.missing = sent
                return
            self.add(stored)
            size += stored.size

    def complete(self, rest: SendAnswer) -> SendAnswer:
        """Turn `rest`, the answer for the messages that were missing, into the answer for the whole send."""
        if self.first is not None:
            rest.message_id = ",".join([*self.ids, rest.message_id])
            rest.queue_offset = self.first.queue_offset
            rest.answer = rest.late(ResponseCode.SUCCESS)
        return rest


@attrs.frozen
class StoredSends:
    """Checks whether a record is the first copy of a send, and builds the answer from such records.

    There is one per round. `can_vouch_for` is that of `Replication`, and `stop` ends the broker after a failed disk.
    """

    _store: Store
    _deleted: DeletedTopics
    _transactions: Transactions
    _acks: AckService
    _can_vouch_for: Callable[[int], bool]
    _commit: Callable[[], Awaitable[None]]
    stop: Callable[[DiskFailed], None]
    _send_ok: Callable[..., bytes]
    _broker_name: str

    def record_of(self, sent: PutRequest, phy: int, *, same_try: bool) -> StoredMessage | None:
        """The record at `phy`, if it is that of `sent` (`is_record_of_send`) and consumers will get it.

        Raises `WouldBlock` while the record is not committed or not in memory."""
        store = self._store
        if phy == ABSENT or self._deleted.covers(sent.topic, phy) or not self._can_vouch_for(phy):
            return None
        # The record is appended but not yet written, so it cannot be read.
        if store.log.max_phy <= phy < store.log.next_phy:
            raise WouldBlock(self.commit_appended)
        stored = record_at(store, phy, len(sent.body) + BESIDE_BODY_MAX)
        if stored is None or not is_record_of_send(stored, sent, len(store.config.delay_levels_ms), same_try=same_try):
            return None
        # After a rollback, a producer may try its work again with the same message. That needs a new transaction.
        return stored if self._is_queued(stored) and (stored.topic != HALF_TOPIC or self._transactions.may_deliver(stored)) else None

    def _is_queued(self, stored: StoredMessage) -> bool:
        """Whether its queue points at this record. `log_end` can take a part of a body for a record, but only below `dispatched`."""
        if stored.phy_offset >= self._store.dispatched or stored.sys_flag & TRANSACTION_MASK in UNQUEUED:
            return True

        def is_named() -> bool:
            queue = self._store.queue(stored.topic, stored.queue_id)
            unit = None if queue is None else queue.unit(stored.queue_offset)
            return unit is not None and unit[0] == stored.phy_offset

        try:
            return read_nowait(self._store.disk, is_named)
        except (CorruptRecord, *UNUSABLE):
            return False

    async def commit_appended(self) -> None:
        """Write the appended records, so that they can be read."""
        try:
            if self._store.log.max_phy < self._store.log.next_phy:
                await self._commit()
        except DiskFull:
            pass  # the first copy is gone, so this send counts as new
        except DiskFailed as error:
            self.stop(error)

    def answer(self, command: Command, copies: Copies, *, is_batch: bool, waits: bool) -> SendAnswer:
        """The answer to a send of which all messages are stored."""
        first = copies.first
        ids = ",".join(copies.ids)
        assert first is not None
        assert copies.missing is None
        if first.topic == HALF_TOPIC:
            self._transactions.sent_again(first)
        queue_id = int(sent_to(first)[1] or 0)
        unique = "" if is_batch and not first.sys_flag & INNER_BATCH else first.properties.get(UNIQ_KEY, "")
        more = answer_fields(self._broker_name, first.topic, first.properties)
        frame = None if command.is_oneway else self._send_ok(command, 0, ids, queue_id, first.queue_offset, unique, more=more)
        end = self._acks.repeats_end = self._store.log.next_phy
        return SendAnswer(command, frame, end, waits, ids, queue_id, first.queue_offset, unique, self._send_ok, more)


def answer_fields(broker_name: str, topic: str, properties: Mapping[str, str]) -> dict[str, str] | None:
    """The rare fields in the answer to a message that is stored in this topic, with these properties."""
    if INNER_NUM in properties:
        return {"batchUniqId": properties[UNIQ_KEY]}
    if DEAD_LETTER_ID in properties and topic.startswith(RETRY_PREFIX):
        return {"trmqInRetryTopic": "true"}
    return recall_field(broker_name, topic, properties)
