"""The limits of a broker that clients can fill, and how full each is."""

from __future__ import annotations

from collections.abc import Iterator
from operator import itemgetter

from trmq.broker.base.turns import clock_ms
from trmq.broker.features.lite import search as lite
from trmq.broker.features.pop import modes
from trmq.broker.features.pop import search as pop
from trmq.broker.features.transactions import service as transactions
from trmq.broker.services.clients import registry
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.broker.tables import locks, offsets
from trmq.broker.tables.offsets import OffsetTable
from trmq.broker.tables.topics import TopicTable
from trmq.common.usage import FULL_FIELD, NEARLY_FULL, NEARLY_FULL_FIELD, Usage
from trmq.config import BrokerConfig

DELETE_GROUPS = "delete unused consumer groups, or set idleGroupExpirySec"
SPREAD = "spread the topics over more broker groups"


def topic_usage(config: BrokerConfig, topics: TopicTable) -> Usage:
    advice = "new topics and the retries of new groups are refused: delete unused topics, or raise autoCreateTopicMax"
    return Usage("topics", len(topics.table), config.auto_create_topic_max, advice)


def offset_usage(offsets: OffsetTable) -> Usage:
    return Usage("offsets", offsets.count(), offsets.quota.count_max, f"new consumer groups cannot save their progress: {DELETE_GROUPS}")


def usages(round_: Round) -> list[Usage]:
    """How full each limit of this broker is. Empty for a slave, because its tables are its master's."""
    return [] if round_.broker.config.is_slave else [*_of_tables(round_.broker), *_of_clients(round_), *_of_messages(round_.opened)]


def _of_tables(broker: BrokerProcess) -> Iterator[Usage]:
    yield topic_usage(broker.config, broker.topics)
    yield offset_usage(broker.offsets)
    advice = f"a new consumer group may skip messages in queues without a commit: {DELETE_GROUPS}"
    yield Usage("start_times", len(broker.offsets.began), offsets.BEGAN_MAX, advice)
    advice = (
        "no further consumer group can be switched between pull and pop for a topic: set defaultMessageRequestMode for all groups instead"
    )
    yield Usage("request_modes", sum(map(len, broker.modes.table.values())), modes.MODES_MAX, advice)


def _of_clients(round_: Round) -> Iterator[Usage]:
    broker = round_.broker
    config = broker.config
    clients = broker.clients
    # Only running groups count. An automatic group without members is removed when a new one needs room.
    running = sum(map(broker.groups.is_automatic, clients.consumers))
    advice = "new consumer groups are refused: raise autoCreateSubscriptionGroupMax"
    yield Usage("running_automatic_groups", running, config.auto_create_subscription_group_max, advice)
    yield Usage("group_members", clients.member_count, registry.MEMBERS_MAX, f"new group members are refused: {SPREAD}")
    yield Usage("subscription_units", clients.weight, registry.WEIGHT_MAX, f"new topics and tags of consumers are refused: {SPREAD}")
    yield Usage("queue_locks", round_.locks.count(clock_ms()), locks.LOCKS_MAX, f"orderly consumers get no new queue: {SPREAD}")
    yield Usage("held_pulls", broker.holds.holds.weight, config.holds_max, "further pulls cannot wait for messages: raise holdsMax")
    advice = "new subscriptions are refused: raise maxLiteSubscriptionCount"
    yield Usage("lite_subscriptions", round_.opened.lite.subscribers.count, config.max_lite_subscription_count, advice)


def _of_messages(opened: OpenStore) -> Iterator[Usage]:
    advice = f"pops get no new messages: acknowledge the popped messages, {DELETE_GROUPS}"
    yield Usage("popped_messages", opened.pops.table.leased, pop.LEASES_MAX, advice)
    yield Usage(
        "popped_lite_messages", opened.lite.loans.leased, lite.LEASES_MAX, "pops get no new messages: acknowledge the popped messages"
    )
    if (ledger := opened.transactions.ledger) is not None:
        group, count = max(ledger.agenda.counts.items(), key=itemgetter(1), default=("", 0))
        advice = f"producer group {group!r:.255} can begin no transaction: start its producers, and look at their checker"
        # The limit of a group is the number of free places, so each of its new transactions brings it two steps nearer.
        yield Usage("open_transactions", count, max(1, (count + transactions.OPEN_MAX - len(ledger)) // 2), advice)
    timers = 0 if opened.timers.pending is None else sum(map(len, opened.timers.pending.timers.values()))
    yield Usage(
        "pending_timers", timers, opened.broker.config.timer_pending_max, "new scheduled messages are refused: raise timerPendingMax"
    )


def report(round_: Round) -> dict[str, str]:
    """The keys of GET_BROKER_RUNTIME_INFO that name the full and the nearly full limits."""
    texts: dict[str, list[str]] = {}
    for usage in usages(round_):
        if usage.share >= NEARLY_FULL:
            texts.setdefault(FULL_FIELD if usage.share >= 1 else NEARLY_FULL_FIELD, []).append(str(usage))
    return {key: ". ".join(some) for key, some in texts.items()}
