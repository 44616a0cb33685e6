"""Counts what a broker group still holds for applications, such as lag, timers and open transactions. A drain waits for these.

Apache's brokers do not count them, so there they follow from offsets in system queues.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import attrs

from trmq.client.core.parallel import ask_together
from trmq.message import DLQ_PREFIX, HALF_TOPIC, RETRY_PREFIX, REVIVE_TOPIC_PREFIX, SCHEDULE_TOPIC, TAGS, TIMER_TOPIC
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.group import DelayOffsetWrapper
from trmq.wire.codes import RequestCode
from trmq.wire.names import REVIVE_GROUP, TRANSACTION_GROUP
from trmq.wire.waiting import WAITING_TOPICS, WaitingCounts

from .broker_group import BrokerGroup, Spans
from .readers import lags_of

LAG = "lag"
RETRIES = "retries"
DELAYS = "delays"
TIMERS = "timers"
TRANSACTIONS = "transactions"
POPPED = "popped"
DEAD_LETTERS = "dead letters"
BROADCASTS = "broadcasts"
KINDS = LAG, BROADCASTS, RETRIES, DELAYS, TIMERS, TRANSACTIONS, POPPED, DEAD_LETTERS
POP_RECORD = "ck"
"""The tag of a pop in Apache's revive topic."""


@attrs.define
class Remains:
    """The numbers of messages that a broker group still holds.

    `counts` is by the kinds in `KINDS`. `by_reader` has the lag, the retries and the popped messages again, by consumer group and topic.
    """

    counts: Counter[str] = attrs.Factory(Counter)
    by_reader: Counter[tuple[str, str]] = attrs.Factory(Counter)

    def __add__(self, other: Remains) -> Remains:
        return Remains(self.counts + other.counts, self.by_reader + other.by_reader)

    def __str__(self) -> str:
        text = ", ".join(f"{kind} {self.counts[kind]:,}" for kind in KINDS if self.counts[kind])
        return text + "".join(f" (most: group {group} in {topic})" for (group, topic), _ in self.by_reader.most_common(1))


async def watched_queues(broker: BrokerGroup) -> Spans:
    """Return the offsets of all queues through which an application's message passes. Nothing moves in the group while none grows."""
    made_by_clients = [topic for topic in broker.topics if topic.startswith((RETRY_PREFIX, DLQ_PREFIX))]
    spans = await broker.spans([*broker.users_topics, *made_by_clients, REVIVE_TOPIC_PREFIX + broker.cluster, *WAITING_TOPICS])

    async def add(place: tuple[str, int]) -> None:
        spans[place] = await broker.span(*place)

    levels = max([len(broker.config.get("messageDelayLevel", "").split()), *(await _delay_progress(broker)).offset_table])
    waiting = [(HALF_TOPIC, 0), (TIMER_TOPIC, 0), *((SCHEDULE_TOPIC, queue_id) for queue_id in range(levels))]
    await ask_together([place for place in waiting if place not in spans], add)  # the table of topics has only 18 delay levels
    return spans


async def remains_of(broker: BrokerGroup, spans: Spans, timers: Mapping[str, int], *, force: bool = False) -> Remains:
    """Count what the broker group holds, except for dead letters and the lag of broadcasting members.

    `spans` is the result of `watched_queues`, and `timers` has the pending timers by topic. With `force`, a lag that may be stale does not
    count.
    """
    found = Remains()
    for lag in await lags_of(broker, spans):
        if force and lag.may_be_stale:
            continue
        found.counts[RETRIES if lag.topic.startswith(RETRY_PREFIX) else LAG] += lag.size - lag.popped
        found.counts[POPPED] += lag.popped
        found.by_reader[lag.group, lag.topic] += lag.size
    for topic, count in timers.items():
        if topic.startswith(REVIVE_TOPIC_PREFIX):  # Apache's broker keeps each pop and each ack as a timer
            found.counts[POPPED] += count
        elif topic in broker.topics:
            found.counts[RETRIES if topic.startswith(RETRY_PREFIX) else TIMERS] += count
    delays = await _delay_progress(broker)
    found.counts[DELAYS] = _behind(spans, SCHEDULE_TOPIC, {level - 1: offset for level, offset in delays.offset_table.items()})
    if broker.separates_routes:
        waiting = decode_body((await broker.ask(RequestCode.TRMQ_COUNT_WAITING)).body, WaitingCounts)
        found.counts[TRANSACTIONS] = sum(waiting.transactions.values())
        # The broker's own count also has the messages that it could not deliver at their time.
        unseen = sum(waiting.timers.values()) + waiting.uncounted - sum(timers.values()) - found.counts[DELAYS]
        found.counts[TIMERS] += max(0, unseen)
    else:
        offsets = await broker.tables.offsets()
        revive_topic = REVIVE_TOPIC_PREFIX + broker.cluster
        found.counts[TRANSACTIONS] = _behind(spans, HALF_TOPIC, offsets.get((HALF_TOPIC, TRANSACTION_GROUP), {}))
        found.counts[POPPED] += await _unrevived(broker, spans, offsets.get((revive_topic, REVIVE_GROUP), {}))
    return found


async def _delay_progress(broker: BrokerGroup) -> DelayOffsetWrapper:
    return decode_body((await broker.ask(RequestCode.GET_ALL_DELAY_OFFSET)).body, DelayOffsetWrapper)


async def _unrevived(broker: BrokerGroup, spans: Spans, handled: Mapping[int, int]) -> int:
    """Count the records in Apache's revive topic, from the first pop on that the broker has not matched with acks yet.

    `handled` has, for each queue, the offset of the last pop that the broker has matched. That offset never passes the acks behind that
    pop, so these acks do not count.
    """
    count = 0
    topic = REVIVE_TOPIC_PREFIX + broker.cluster
    for queue_id, span in ((place[1], span) for place, span in spans.items() if place[0] == topic):
        offset = max(span.start, handled.get(queue_id, -1) + 1)
        while offset < span.stop:
            page, offset = await broker.records(topic, queue_id, offset)
            if pops := [record.queue_offset for record in page if record.properties.get(TAGS) == POP_RECORD]:
                count += max(1, span.stop - pops[0])
                break
    return count


def _behind(spans: Spans, topic: str, offsets: Mapping[int, int]) -> int:
    """Count the messages of `topic` from `offsets` on, which are by queue id."""
    return sum(len(range(max(span.start, offsets.get(place[1], 0)), span.stop)) for place, span in spans.items() if place[0] == topic)
