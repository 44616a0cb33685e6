"""The metrics of a broker's traffic, as `BrokerStats` has counted it, and the sizes of its tables and features."""

from __future__ import annotations

from trmq.broker.base.commit.ack_service import AckService
from trmq.broker.base.commit.batcher import WriteBatcher
from trmq.broker.features.timers.service import TimerService
from trmq.broker.features.transactions.service import Transactions
from trmq.broker.services import stats
from trmq.broker.services.stats import BrokerStats
from trmq.broker.tables.groups import GroupTable
from trmq.broker.tables.topics import TopicTable
from trmq.config import BrokerConfig
from trmq.message import HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC
from trmq.metrics.family import WORD, Family, Points
from trmq.remoting.meter import Histogram, RequestMeter
from trmq.wire.codes import RequestCode
from trmq.wire.names import is_system_group, is_system_topic

from .storage import LOCAL, STORAGE

IN = "topic message_type is_system"
OUT = "topic consumer_group is_system"
STORED = f"topic {STORAGE}"
MESSAGES_IN = Family("counter", "rocketmq_messages_in_total", "Stored messages", IN)
BYTES_IN = Family("counter", "rocketmq_throughput_in_total", "Bytes of stored messages", IN)
SIZES = Family("histogram", "rocketmq_message_size", "Bytes of a message; those stored together count with their mean", IN)
COUNTED = {
    stats.GROUP_GET_NUMS: Family("counter", "rocketmq_messages_out_total", "Delivered messages", OUT),
    stats.GROUP_GET_SIZE: Family("counter", "rocketmq_throughput_out_total", "Bytes of delivered messages", OUT),
    stats.DLQ_PUT_NUMS: Family("counter", "rocketmq_send_to_dlq_messages_total", "Dead letters", OUT),
}
DEAD_LETTERS = Family("counter", "trmq_dead_letters_total", "Dead letters of all groups; it begins at 0, so an alert sees the first")
CORRECTIONS = Family("counter", "trmq_offset_corrections_total", "Pulls and commits whose offset may have been of a lost log or topic")
COMMITS = Family("counter", "rocketmq_commit_messages_total", "Committed transactions", "topic")
COMMIT_TIMES = Family("histogram", "rocketmq_finish_message_latency_milliseconds", "Seconds, as in Apache, until a commit", "topic")
ROLLBACKS = Family("counter", "rocketmq_rollback_messages_total", "Transactions that were rolled back", "topic")
HALF = Family("gauge", "rocketmq_half_messages", "Open transactions of all topics")
OLDEST_HALF = Family("gauge", "trmq_undecided_transaction_age_seconds", "The age of the oldest transaction that waits for a checker")
TIMERS_IN = Family("counter", "rocketmq_timer_enqueue_total", "Scheduled messages that were accepted", STORED)
DELAYS = Family("histogram", "rocketmq_delay_message_latency_seconds", "The delays of scheduled messages", STORED)
TIMERS_OUT = Family("counter", "rocketmq_timer_dequeue_total", "Scheduled messages that were delivered", STORED)
TIMERS = Family("gauge", "rocketmq_timing_messages", "Pending scheduled messages of all topics", STORAGE)
UNSCANNED = Family("gauge", "rocketmq_timer_enqueue_lag", "Scheduled messages that are stored, but not yet indexed for delivery", STORAGE)
OVERDUE = Family("gauge", "rocketmq_timer_dequeue_latency_milliseconds", "How long the next scheduled message is overdue", STORAGE)
WAITING = Family("gauge", "rocketmq_processor_watermark", "Batches that wait for their write, or for flush and slaves", "processor")
PERMISSION = Family("gauge", "rocketmq_broker_permission", "brokerPermission")
TOPICS = Family("gauge", "rocketmq_topic_number", "Topics")
GROUPS = Family("gauge", "rocketmq_consumer_group_number", "Consumer groups")
NEW_TOPIC = Family(
    "histogram", "rocketmq_topic_create_execution_time_milliseconds", "Time to create a topic", "invocation_status is_system"
)
NEW_GROUP = Family("histogram", "rocketmq_consumer_group_create_execution_time_milliseconds", "Time to create a group", "invocation_status")
CREATIONS: dict[int, tuple[Family, tuple[str, ...]]] = {
    RequestCode.UPDATE_AND_CREATE_TOPIC: (NEW_TOPIC, ("false",)),
    RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP: (NEW_GROUP, ()),
}
"""By request code: the histogram of that creation, and the values of its labels behind `invocation_status`."""
WAITING_TYPES = {HALF_TOPIC: "TRANSACTION", TIMER_TOPIC: "DELAY", SCHEDULE_TOPIC: "DELAY"}
"""The label `message_type` of the system topics in which messages wait."""
CREATION_BOUNDS_MS = (10, 100, 1000, 3000, 5000)
OBSERVED = {
    stats.Event.COMMITTED: (COMMITS, COMMIT_TIMES, ()),
    stats.Event.ROLLED_BACK: (ROLLBACKS, None, ()),
    stats.Event.TIMER_SET: (TIMERS_IN, DELAYS, LOCAL),
    stats.Event.TIMER_DUE: (TIMERS_OUT, None, LOCAL),
}
"""By event: its counter, the histogram of its seconds if it has one, and the values of the labels behind the topic."""


def traffic_points(topics: TopicTable, counts: BrokerStats) -> Points:
    """Yield the counts of stored and delivered messages, dead letters, transactions and timers."""
    yield DEAD_LETTERS, (), counts.dead_letters
    yield CORRECTIONS, (), counts.offset_corrections
    for topic, by_size in counts.topic_sizes.copy().items():
        sizes = Histogram(stats.SIZE_BOUNDS)
        sizes.counts = list(by_size)
        sizes.sum = counts.topic_bytes.get(topic, 0)
        config = topics.get(topic)
        kind = WAITING_TYPES.get(topic) or ("NORMAL" if config is None else config.attributes.get("message.type", "NORMAL"))
        labels = topic, "normal" if kind in ("UNSPECIFIED", "MIXED") else kind.lower(), WORD[is_system_topic(topic)]
        yield MESSAGES_IN, labels, counts.topic_puts.get(topic, 0)
        yield BYTES_IN, labels, counts.topic_bytes.get(topic, 0)
        yield SIZES, labels, sizes
    for name, key, total in counts.items():
        topic, _, group = key.rpartition("@")
        yield (COUNTED[name], (topic, group, WORD[is_system_topic(topic) or is_system_group(group)]), total) if name in COUNTED else None
    for (event, topic), seconds in counts.events.copy().items():
        counter, histogram, more = OBSERVED[event]
        yield counter, (topic, *more), sum(seconds.counts)
        if histogram is not None:
            yield histogram, (topic, *more), seconds


def table_points(config: BrokerConfig, groups: GroupTable, topics: TopicTable, meter: RequestMeter) -> Points:
    """Yield the broker's permission, its numbers of topics and consumer groups, and the times that their creation took."""
    yield PERMISSION, (), config.broker_permission
    yield TOPICS, (), len(topics.table)
    yield GROUPS, (), len(groups.table)
    found: dict[tuple[Family, tuple[str, ...]], Histogram] = {}
    for (request, response), times in meter.items():
        if request in CREATIONS:
            family, more = CREATIONS[request]
            found.setdefault((family, ("failure" if response > 0 else "success", *more)), Histogram(CREATION_BOUNDS_MS)).absorb(times)
    yield from ((*series, times) for series, times in found.items())


def feature_points(acks: AckService, batcher: WriteBatcher, timers: TimerService, transactions: Transactions) -> Points:
    """Yield how many timers, open transactions and sends wait in a master."""
    report = timers.report()
    yield TIMERS, LOCAL, int(report["timerCongestNum"])
    yield UNSCANNED, LOCAL, int(report["timerOffsetBehind"])
    yield OVERDUE, LOCAL, int(report["timerReadBehind"]) * 1000
    yield HALF, (), len(transactions.ledger or ())
    yield OLDEST_HALF, (), transactions.oldest_age_ms / 1000
    yield WAITING, ("send",), len(batcher)
    yield WAITING, ("async_put",), len(acks.pending)
