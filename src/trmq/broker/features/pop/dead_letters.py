"""`DeadLetters`: copies the popped messages that have no attempts left to their group's dead-letter topic, and then finishes them."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import NamedTuple

import msgspec
import trio

from trmq.broker.base.master_work import wait_for_disk
from trmq.broker.features.feature import BrokerServices
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.common.record import decode_record
from trmq.errors import CorruptRecord, DiskFull, MessageIllegal
from trmq.host import WouldBlock
from trmq.log.base.cold_reads import read_nowait
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.log.consumequeue.unpacking import DECODED_A_STEP
from trmq.log.durability.flush_schedule import SPACE_RETRY_S
from trmq.log.index.key_index import QUERY_MAX
from trmq.message import ORIGIN_MESSAGE_ID, RETRY_TOPIC, UNIQ_KEY, StoredMessage, encode_host, message_id
from trmq.runtime.signals import Signal
from trmq.wire.names import dlq_topic, retry_topic
from trmq.wire.pop import asked_topic
from trmq.wire.retry_policy import with_reason

from .journal import UNUSABLE_PAUSE_S, Span, record_at
from .journal_writer import JournalWriter
from .progress import Lease, Progress
from .states import PopStates

logger = logging.getLogger("trmq.broker")

# The limits of one step.
DEAD_LETTERS_A_STEP = 32
DEAD_LETTER_BYTES = 256 << 10


class Exhausted(NamedTuple):
    """A message without attempts left: its group's state in its queue, its queue offset, and its last lease."""

    progress: Progress
    offset: int
    lease: Lease


class DeadLetters:
    """The master's task that writes the dead letters, with the messages that wait for it.

    Invariants:

    * A message is finished only when its dead letter is visible. Otherwise a fault could keep the consumer offset and lose the dead letter.
    * A message keeps its last lease while it waits. If that lease ends or changes, as by a late ack or a reset, the message is left alone.
    """

    def __init__(self, broker: BrokerServices, states: PopStates, writer: JournalWriter) -> None:
        self._broker = broker
        self._store = broker.store
        self._states = states
        self._writer = writer
        self.inherited_ms = 0
        """The store time at which the log ended when the journal was read. Earlier masters wrote the records up to then."""
        self._waiting: deque[Exhausted] = deque()
        self._has_work = Signal()

    def add(self, progress: Progress, offsets: Iterable[int]) -> None:
        """Queue these messages, whose last leases have run out."""
        self._waiting.extend(Exhausted(progress, offset, progress.leases[offset]) for offset in dict.fromkeys(offsets))
        self._has_work.set()

    def clear(self) -> None:
        """Forget the waiting messages. The next master finds their leases in the journal."""
        self._waiting.clear()

    async def run(self) -> None:
        """Turn the waiting messages into dead letters, some in each step. Never returns."""
        while True:
            if self._waiting:
                self._has_work.set()
            await self._has_work.wait()
            appended, wait = self._append_some()
            # The disk was full, so these dead letters are not stored. Write them again later.
            if appended and not await self._commit_and_finish(appended):
                self._waiting.extend(appended)
                wait = partial(trio.sleep, SPACE_RETRY_S)
            if wait is not None:
                await wait()

    def _append_some(self) -> tuple[list[Exhausted], Callable[[], Awaitable[None]] | None]:
        """Append the dead letters of the first waiting messages, as many as fit into a step.

        Returns those messages. If the disk has stopped the work, it also returns the function that waits for the disk.
        """
        log = self._store.log
        unpacker = self._store.unpacker
        end_max = log.next_phy + DEAD_LETTER_BYTES
        decoded_max = unpacker.decoded + DECODED_A_STEP
        appended: list[Exhausted] = []
        try:
            while self._waiting and len(appended) < DEAD_LETTERS_A_STEP and log.next_phy < end_max:
                self._append(self._waiting[0])
                appended.append(self._waiting.popleft())
                # Messages of inner batches are costly to read, however small their dead letters are.
                if unpacker.decoded > decoded_max:
                    break
        except (WouldBlock, DiskFull) as error:
            return appended, partial(wait_for_disk, error)
        except (CorruptRecord, Damaged, MessageIllegal, *UNUSABLE) as error:
            # This message cannot be read or copied. It must not hold up the others.
            self._postpone(self._waiting.popleft(), error)
        return appended, None

    def _append(self, exhausted: Exhausted) -> None:
        """Append a copy of the message to the group's dead-letter topic.

        It appends nothing if the lease has changed or ended, if the message has expired, or if an earlier master has stored the copy.
        """
        broker = self._broker
        progress, offset, lease = exhausted
        if not self._states.is_current(progress) or progress.leases.get(offset) is not lease:
            return
        group, topic, queue_id = progress.place
        record = read_nowait(self._store.disk, partial(record_at, self._store, topic, queue_id, offset))
        if record is None:
            return
        message = decode_record(record)
        own_properties = broker.put_hooks.without(message.properties)
        phy = max(0, message.phy_offset)  # no CRC covers this field
        properties = {ORIGIN_MESSAGE_ID: message_id(encode_host(message.store_host), phy)} | own_properties
        # RETRY_TOPIC names the topic that the consumer knows. A message in the group's own retry topic has that name already.
        if topic != retry_topic(group) or RETRY_TOPIC not in properties:
            properties[RETRY_TOPIC] = asked_topic(topic, group)
        if self._is_stored_already(dlq_topic(group), message, properties, lease):
            return
        properties = with_reason(properties, lease.failure)
        broker.topics.create(dlq_topic(group), 1)
        request = PutRequest.copy_of(message, dlq_topic(group), 0, properties, reconsume_times=message.reconsume_times + lease.counted)
        try:
            broker.put(request)
        except MessageIllegal:  # the properties have no room for those that were added
            broker.put(msgspec.structs.replace(request, properties=own_properties))

    def _is_stored_already(self, topic: str, message: StoredMessage, properties: dict[str, str], lease: Lease) -> bool:
        """Whether an earlier master has stored this dead letter, and died before the journal said so. Raises `WouldBlock`.

        It makes only one step of a search in the key index, so False proves nothing.
        """
        if lease.pop_ms > self.inherited_ms or UNIQ_KEY not in properties:
            return False
        search = self._store.search(
            topic, key=properties[UNIQ_KEY], max_count=QUERY_MAX, begin_ms=0, end_ms=1 << 62, from_phy=max(0, message.phy_offset + 1)
        )
        read_nowait(self._store.disk, search.step)
        for view in search.found:
            dead = decode_record(view, check_crc=False)
            # An older dead letter is from before a reset of the group. One of a deleted topic is in no queue.
            is_of_this_lease = lease.pop_ms <= dead.store_ms <= self.inherited_ms
            if not is_of_this_lease or self._broker.deleted.covers(topic, dead.phy_offset):
                continue
            if dead.body == message.body and properties.items() <= dead.properties.items():
                return True
        return False

    async def _commit_and_finish(self, appended: list[Exhausted]) -> bool:
        """Commit the appended dead letters, wait until they are visible, and finish their messages. Returns False if the disk was full."""
        spans = [Span(one.progress.place, one.offset, one.offset + 1) for one in appended if self._has_same_lease(one)]
        try:
            await self._writer.settle(spans)
        except DiskFull:
            return False
        for one in appended:
            if self._has_same_lease(one):
                self._states.finish(one.progress, (one.offset,))
                self._states.wake(one.progress.place)
        return True

    def _has_same_lease(self, exhausted: Exhausted) -> bool:
        """Whether the message's `Progress` is still in the table, and the message still has this very lease."""
        progress, offset, lease = exhausted
        return self._states.table.get(progress.place) is progress and progress.leases.get(offset) is lease

    def _postpone(self, exhausted: Exhausted, error: Exception) -> None:
        """Log that a dead letter has failed, and extend the lease by `UNUSABLE_PAUSE_S`. When it ends, the dead letter is tried again."""
        progress, offset, lease = exhausted
        group, topic, queue_id = progress.place
        logger.error(
            "message %d in queue %d of %s cannot become a dead letter of %s now, so the broker tries again later: %s",
            offset,
            queue_id,
            topic,
            group,
            error,
        )
        if self._has_same_lease(exhausted):
            extended = msgspec.structs.replace(lease, until=trio.current_time() + UNUSABLE_PAUSE_S)
            self._states.table.lend(progress, (offset,), extended)
