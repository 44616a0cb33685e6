"""The metrics of consumer lag: how far each consumer group is behind in each topic, online or not, and whether it is stuck."""

from __future__ import annotations

from collections.abc import Callable

import attrs

from trmq.broker.features.retention.subscribers import is_kept_for
from trmq.broker.services.clients.registry import Clients
from trmq.broker.serving.reports.group_state import StateReader
from trmq.broker.serving.reports.lag import known_topics
from trmq.broker.tables.groups import GroupTable
from trmq.broker.tables.offsets import OffsetTable
from trmq.broker.tables.topics import TopicTable
from trmq.cluster_ops.survey.causes import ONE_OFF_PREFIX, Group, findings
from trmq.message import RETRY_PREFIX
from trmq.metrics.family import WORD, Family, Points
from trmq.remoting import Connection
from trmq.wire.group_state import UNKNOWN, GroupState, TopicState
from trmq.wire.names import is_system_group, is_system_topic, retry_topic

LABELS = "topic consumer_group is_retry is_system"
LAG = Family("gauge", "rocketmq_consumer_lag_messages", "Messages that the group has not finished", LABELS)
LAG_AGE = Family("gauge", "rocketmq_consumer_lag_latency_milliseconds", "The age of the oldest unfinished message", LABELS)
IN_FLIGHT = Family("gauge", "rocketmq_consumer_inflight_messages", "Unfinished messages that a consumer has fetched", LABELS)
READY = Family("gauge", "rocketmq_consumer_ready_messages", "Messages that wait for a consumer", LABELS)
READY_AGE = Family("gauge", "rocketmq_consumer_queueing_latency_milliseconds", "The age of the oldest message never fetched", LABELS)
STUCK = Family("gauge", "trmq_consumer_group_stuck", "1 for each cause that blocks a consumer group", "consumer_group cause")


@attrs.define
class Lag:
    """Yields the lag metrics of a broker's consumer groups. `BrokerSource` makes a new one for each round."""

    _clients: Clients[Connection]
    _groups: GroupTable
    _offsets: OffsetTable
    _topics: TopicTable
    _new_reader: Callable[[], StateReader]
    _first: str = ""
    """The first group whose message ages the last scrape could not read, or "". The next scrape begins there, within each rank."""

    def points(self) -> Points:
        """Yield the points of all consumer groups, in the order of `_rank`.

        One scrape may read only a limited number of message ages from the store. So the groups of one rank take turns at being first.
        """
        known = yield from known_topics(self._offsets, self._topics)
        reader = self._new_reader()
        first = self._first
        self._first = ""
        turns: dict[tuple[int, bool], list[str]] = {}
        for name in [*known, *(name for name in self._clients.consumers if name not in known)]:
            if (rank := self._rank(name, known.get(name, []))) is not None:
                turns.setdefault((rank, name < first), []).append(name)
            yield None
        for name in (name for turn in sorted(turns) for name in sorted(turns[turn])):
            if not reader.may_read and not self._first:
                self._first = name
            yield from _of_group((yield from reader.group(name, known.get(name, ()))))

    def _rank(self, group: str, topics: list[str]) -> int | None:
        """Return the group's place in the order of a scrape. A metric with too many series leaves out the highest ranks.

        Rank 0 has the online groups. Rank 2 has the automatic ones (`GroupTable.is_automatic`), and rank 3 the removed ones that still have
        offsets. Rank 1 has all others, and each offline group for which a topic keeps its messages. Returns None for a removed group that
        has no offsets.
        """
        if group in self._clients.consumers:
            return 0
        if any(is_kept_for(self._topics, group, topic) for topic in topics):
            return 1
        if group in self._groups.table:
            return 2 if self._groups.is_automatic(group) else 1
        return 3 if any(self._offsets.queues_of(group, topic) for topic in topics) else None


def _of_group(state: GroupState) -> Points:
    """Yield one group's points for each of its topics, and the causes for which it is stuck."""
    is_system = is_system_group(state.group) or state.group.startswith(ONE_OFF_PREFIX)
    topics = {topic.topic: topic for topic in state.topics}
    retries = retry_topic(state.group)
    if state.waiting_retries:
        topics.setdefault(retries, TopicState(retries, 0))
    for name, topic in topics.items():
        labels = name, state.group, WORD[name.startswith(RETRY_PREFIX)], WORD[is_system or is_system_topic(name)]
        yield from _of_topic(topic, labels, state.waiting_retries if name == retries else 0)
    if not is_system:
        for cause in dict.fromkeys(finding.cause for finding in findings(Group([state])) if finding.stuck):
            yield STUCK, (state.group, str(cause)), 1


def _of_topic(topic: TopicState, labels: tuple[str, ...], waiting_retries: int) -> Points:
    """Yield one group's points for one topic, over all its queues. `waiting_retries` count as lag, but are neither ready nor in flight."""
    in_flight = sum(queue.in_flight for queue in topic.queues)
    ready = sum(queue.ready for queue in topic.queues)
    yield LAG, labels, in_flight + ready + waiting_retries
    yield IN_FLIGHT, labels, in_flight
    yield READY, labels, ready
    for family, ages in (LAG_AGE, [queue.age_ms for queue in topic.queues]), (READY_AGE, [queue.ready_age_ms for queue in topic.queues]):
        if (age_ms := max(ages, default=0)) != UNKNOWN:
            yield family, labels, age_ms
