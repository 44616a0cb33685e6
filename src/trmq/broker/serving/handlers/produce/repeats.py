"""Looks for a producer's retry in the window of recent keys. The retry gets the offsets of its first copy, and nothing is stored.

`wire.same_message` says what a retry is. The window has a batch under the UNIQ_KEY of its first message. A batch may be *cut*: the log has
only its first messages. If a retry has stored the rest, the window has that rest under the key of its own first message.

Source: ref:design#D6. Upholds P-ONCE-1, P-ONCE-2.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import attrs
import trio

from trmq.broker.base.commit.pending_acks import SendAnswer
from trmq.broker.features.dedup.duplicates import Duplicates
from trmq.broker.features.dedup.recent_keys import key_hash
from trmq.broker.features.dedup.stored_sends import Copies, StoredSends
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.broker.tables.deletion import DeletedTopics
from trmq.broker.tables.topics import TopicTable
from trmq.common.key_window import ABSENT
from trmq.log import Store
from trmq.message import TRANSACTION_MASK, UNIQ_KEY, WAIT, StoredMessage
from trmq.replica.standing.assignment import Failover
from trmq.wire.command import Command
from trmq.wire.fastjson import Steps


def repeated(sends: StoredSends, duplicates: Duplicates, command: Command, request: PutRequest, hashed: int) -> SendAnswer | None:
    """The answer if `request` repeats the message that the window has under `hashed`. Otherwise None, and the hash is free for `request`.

    Raises `WouldBlock` while the first copy is not committed or not in memory.
    """
    if (first := sends.record_of(request, _candidate(duplicates, hashed), same_try=False)) is None:
        duplicates.window.remove(hashed)
        return None
    duplicates.answered += 1
    copies = Copies()
    copies.add(first)
    return sends.answer(command, copies, is_batch=False, waits=request.properties.get(WAIT) != "false")


def _candidate(duplicates: Duplicates, hashed: int) -> int:
    """The log offset that the window has under this hash, or `ABSENT`. Expired entries are dropped first."""
    duplicates.window.expire(trio.current_time())
    return duplicates.window.find(hashed)


@attrs.frozen
class BatchSearch:
    """Finds the stored messages of a batch that a producer sends again."""

    _sends: StoredSends
    _duplicates: Duplicates
    _store: Store
    _topics: TopicTable
    _deleted: DeletedTopics
    _failover: Failover | None

    def copies(self, messages: Callable[[], Iterator[PutRequest]], hashed: int, asked_queue: int) -> Steps[Copies]:
        """Find the messages of the batch that are stored already. The caller must append the others in the step that gets the result.

        The result is empty if none is stored, or if the rest cannot be appended behind the stored ones.
        """
        compared = ABSENT
        while (phy := _candidate(self._duplicates, hashed)) != compared:  # another connection may store the batch between two steps
            compared = phy
            copies = Copies()
            yield from copies.collect(messages(), partial(self._next_part, phy))
            if copies.missing is None or self._can_go_on(copies.last, copies.missing, asked_queue):
                self._duplicates.answered += 1
                return copies
        return Copies()

    def _next_part(self, first_phy: int, sent: PutRequest, copies: Copies) -> StoredMessage | None:
        """The record of `sent`, if it continues the batch after `copies`."""
        if UNIQ_KEY not in sent.properties:
            return None
        if (last := copies.last) is None:
            return self._sends.record_of(sent, first_phy, same_try=False)
        # An earlier retry may have stored the rest elsewhere in the log.
        for phy in last.phy_offset + last.size, self._duplicates.window.find(key_hash((sent.topic, sent.properties[UNIQ_KEY]))):
            stored = self._sends.record_of(sent, phy, same_try=False)
            if stored is not None and stored.queue_id == last.queue_id and self._continues(last, stored.queue_offset):
                return stored
        return None

    def _can_go_on(self, last: StoredMessage | None, missing: PutRequest, asked_queue: int) -> bool:
        """Whether the rest of a partly stored batch may be appended to the queue of `last`, its last stored message."""
        if last is None or UNIQ_KEY not in missing.properties:
            return False
        config = self._topics.get(last.topic)
        if config is None or last.queue_id >= config.read_queue_nums or last.sys_flag & TRANSACTION_MASK:
            return False
        if (mapping := self._topics.mappings.get(last.topic)) is not None and last.queue_id not in mapping.led().values():
            return False  # the queue has moved, and consumers may have left this part
        # A retry may name another queue than the first try. Overrule it only if an election has cut the batch just after `last`.
        if last.queue_id != asked_queue and not self._ends_epoch(last):
            return False
        end = self._store.open_queue_nowait(last.topic, last.queue_id).next_offset
        return not self._deleted.covers(last.topic, last.phy_offset) and self._continues(last, end)

    def _continues(self, last: StoredMessage, queue_offset: int) -> bool:
        """Whether the message after `last` in a batch may have this queue offset.

        A batch has consecutive queue offsets, except where an election has cut it.
        """
        return queue_offset == last.queue_offset + 1 or (queue_offset > last.queue_offset and self._ends_epoch(last))

    def _ends_epoch(self, stored: StoredMessage) -> bool:
        """Whether a new epoch begins right behind this record."""
        end = stored.phy_offset + stored.size
        return self._failover is not None and self._failover.epochs.at(end).start == end
