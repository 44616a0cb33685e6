"""Finds the records of a message in the system topics in which it waits, and judges whether it still waits there."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial

import trio
from msgspec.structs import replace

from trmq.broker.base.census import recall_mark
from trmq.broker.base.turns import Work
from trmq.broker.features.transactions import half
from trmq.broker.features.transactions.ledger import State
from trmq.broker.state.open_store import OpenStore
from trmq.broker.tables.deletion import DeletedTopics
from trmq.common.record import decode_record
from trmq.errors import CorruptRecord
from trmq.host import NotInMemory
from trmq.log import Store
from trmq.log.base.damage import Damaged
from trmq.log.base.dispatch import delivery_ms
from trmq.log.base.timer_code import KIND_BITS, timer_code
from trmq.log.index.key_search import KeySearch, KeysSearch
from trmq.message import (
    CHECK_MAX_TOPIC,
    HALF_TOPIC,
    PRODUCER_GROUP,
    SCHEDULE_TOPIC,
    TIMER_DEL_UNIQKEY,
    TIMER_TOPIC,
    StoredMessage,
    encode_host,
    message_id,
)
from trmq.remoting import Wait
from trmq.wire.fate import Detour, DetourState
from trmq.wire.recall import clock_ahead_ms, first_offset

FOR_EVER = (1 << 63) - 1
LOOKED_MAX = 5_000
"""The records with one key that a search looks at, newest first."""


def search_waits(store: Store, search: KeySearch | KeysSearch) -> Iterator[Wait]:
    """Run a search. Between two steps, yield a checkpoint or a disk load for the caller to await."""
    disk = store.disk
    missing = ""
    again = False
    while True:
        disk.memory_only = not again  # data that was evicted right after its load is read on the event loop
        wait: Wait = trio.lowlevel.checkpoint
        try:
            if search.step():
                return
            missing = ""
            again = False
        except NotInMemory as error:
            if isinstance(error, Damaged) and error.is_lasting:
                raise
            again = str(error) == missing
            missing = str(error)
            wait = partial(error.load, disk)
        finally:
            disk.memory_only = False
        yield wait


def with_key(
    store: Store,
    deleted: DeletedTopics,
    topic: str,
    key: str,
    wanted: Callable[[StoredMessage], bool],
    times_ms: tuple[int, int] = (0, FOR_EVER),
) -> Work[list[StoredMessage]]:
    """The `wanted` records of a topic with this key, newest first and without their bodies."""
    found = list[StoredMessage]()
    looked = 0
    if store.index is None:
        return found
    search = KeySearch(store, store.index.candidates(topic, key, *times_ms), topic, key, LOOKED_MAX)
    waits = search_waits(store, search)
    while True:
        wait = next(waits, None)
        for view in search.found:
            with suppress(CorruptRecord):
                message = decode_record(view, check_crc=False)
                if wanted(message) and not deleted.covers(topic, message.phy_offset):
                    found.append(replace(message, body=b""))
        looked += len(search.found)
        search.found.clear()
        if wait is None or looked >= LOOKED_MAX:
            return found
        yield wait


def due_ms(store: Store, message: StoredMessage) -> int:
    """The time at which a record of the schedule topic or the timer topic is due, by the present clock."""
    if message.topic == SCHEDULE_TOPIC:
        named_ms = delivery_ms(message.properties, message.store_ms, store.config.delay_levels_ms) or message.store_ms
    else:
        named_ms = ((timer_code(message.properties, message.store_ms) or 0) >> KIND_BITS) - clock_ahead_ms(message)
    return store.corrected(message.phy_offset, named_ms)


def is_unfinished(opened: OpenStore, message: StoredMessage) -> bool:
    """Whether the broker has yet to handle this record of a system topic. A slave judges a timer by its time, and knows no transaction."""
    offset = message.queue_offset
    if message.topic == SCHEDULE_TOPIC:
        return offset >= opened.delay.level(message.queue_id + 1).offset
    if message.topic == TIMER_TOPIC:
        pending = opened.timers.pending
        is_timer = TIMER_DEL_UNIQKEY not in message.properties
        return is_timer and (due_ms(opened.store, message) > opened.store.now_ms() if pending is None else pending.has(offset))
    ledger = opened.transactions.ledger
    return message.topic == HALF_TOPIC and ledger is not None and ledger.state(offset) == State.OPEN


def is_recalled(timer: StoredMessage, others: Sequence[StoredMessage]) -> bool:
    """Whether one of `others` cancels the timer. A message that is sent again after its recall is delivered."""
    recalls = (one for one in others if TIMER_DEL_UNIQKEY in one.properties and one.topic == timer.topic == TIMER_TOPIC)
    own = (one for one in recalls if recall_mark(one.properties) == recall_mark(timer.properties))
    return any((first_offset(timer) or 0) < (first_offset(one) or FOR_EVER) for one in own)


def detour_of(opened: OpenStore, records: Sequence[StoredMessage]) -> Detour | None:
    """What has become of a message that is not in its topic. `records` are its records in the system topics, newest first."""
    last = next((one for one in records if TIMER_DEL_UNIQKEY not in one.properties), None)
    if last is None:
        return None
    if last.topic in (SCHEDULE_TOPIC, TIMER_TOPIC):
        state: DetourState = "recalled" if is_recalled(last, records) else "timer" if is_unfinished(opened, last) else "ended"
        return Detour(state, due_ms(opened.store, last))
    ledger = opened.transactions.ledger
    outcome = None if ledger is None or last.topic != HALF_TOPIC else ledger.state(last.queue_offset)
    if last.topic == CHECK_MAX_TOPIC:
        state = "discarded"
    else:
        state = "transaction" if outcome == State.OPEN else "rolled_back" if _has_rolled_back(opened.store, outcome) else "ended"
    own_id = message_id(encode_host(last.store_host), last.phy_offset)
    return Detour(state, records[-1].store_ms, last.properties.get(PRODUCER_GROUP, ""), half.checks_of(last), own_id)


def _has_rolled_back(store: Store, outcome: int | None) -> bool:
    """Whether the transaction of a message that is not in its topic was rolled back.

    A new master knows only that the transaction has ended. But a commit would lie later in the log, and the key index shows none.
    """
    return outcome == State.ROLLED_BACK or (outcome == State.ENDED and store.index is not None)
