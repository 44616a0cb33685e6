"""`GroupRetries`: knows where the retries of a consumer group are, and its retry policy. Plain code.

    %RETRY%GROUP          its own retry topic. Remoting consumers subscribe to it. The property RETRY_TOPIC names each message's topic.
    %RETRY%GROUP+TOPIC    each pop of TOPIC reads it, unless it is orderly. Resent dead letters go there.
    %RETRY%GROUP_TOPIC    Apache's older name for the same. It is also the name of the own retry topic of a group GROUP_TOPIC.

A group reads the last two only where it has an offset.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from itertools import islice

import attrs

from trmq.broker.tables.groups import GroupTable
from trmq.broker.tables.offset_keys import of_any
from trmq.broker.tables.offsets import OffsetTable
from trmq.broker.tables.topics import TopicTable
from trmq.message import RETRY_PREFIX
from trmq.runtime.pacing import Pace
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import VERSION_MAX_RECONSUME_TIMES
from trmq.wire.fastjson import Steps
from trmq.wire.names import retry_topic
from trmq.wire.pop import RETRY_V1, RETRY_V2, real_topic
from trmq.wire.retry_policy import grpc_delay_ms

from .progress import Place

QUEUES_MAX = 1_024
"""The most queues of one retry topic that a pop looks through."""
NAMES_A_STEP = 5_000


@attrs.frozen
class GroupRetries:
    """Answers questions about retries from the broker's tables. It has no state of its own."""

    _topics: TopicTable
    _groups: GroupTable
    _offsets: OffsetTable

    # --- the policy

    def retries_max(self, group: str, asked: int | None = None, version: int = 0) -> int:
        """The retries before a message becomes a dead letter. The limit that a client has `asked` for wins, unless its `version` is old."""
        if asked is not None and version >= VERSION_MAX_RECONSUME_TIMES:
            return asked
        return (self._groups.get(group) or SubscriptionGroupConfig(group)).retry_max_times

    def times_max(self, group: str) -> int:
        """The deliveries before a popped message becomes a dead letter."""
        return self.retries_max(group) + 1

    def push_delay_ms(self, group: str, retries: int) -> int:
        """The least wait of a message that has failed in a gRPC push consumer."""
        config = self._groups.get(group)
        return 0 if config is None else grpc_delay_ms(config.group_retry_policy, retries)

    # --- for readers

    def own_queues(self, group: str) -> list[Place]:
        """The queues of the group's own retry topic."""
        config = self._topics.get(retry_topic(group))
        return [] if config is None else [Place(group, config.topic_name, queue_id) for queue_id in range(config.read_queue_nums)]

    def pop_queues(self, group: str, topic: str) -> list[Place]:
        """The queues that a pop of the topic reads besides the topic's own."""
        places: list[Place] = []
        for flag in RETRY_V1, RETRY_V2:
            if (name := real_topic(topic, group, flag)) in self._topics.table:
                places += [Place(group, name, queue_id) for queue_id in islice(self._offsets.queues_of(group, name), QUEUES_MAX)]
        return places

    def has_pop_topic(self, group: str, topic: str) -> bool:
        """Whether a retry topic for the group's pops of `topic` exists. Without one, `pop_queues` is empty until the topics change."""
        return real_topic(topic, group, RETRY_V1) in self._topics.table or real_topic(topic, group, RETRY_V2) in self._topics.table

    def is_own_topic(self, name: str) -> bool:
        """Whether this is the own retry topic of some group."""
        return name.removeprefix(RETRY_PREFIX) in self._groups.table

    # --- for purges and deletions

    def of_topics(self, topics: Container[str]) -> Steps[list[str]]:
        """The retry topics that have only messages of these topics.

        A group's own retry topic has messages of other topics too. So it stays, and its readers leave out the messages of a deleted or
        purged topic (`DeletedTopics.drops_retry`).
        """
        return (yield from self._pop_topics(lambda group, topic: topic in topics))

    def of_groups(self, groups: Container[str]) -> Steps[list[str]]:
        """The retry topics of these groups' pops. Ask while the groups still have their offsets."""
        return (yield from self._pop_topics(lambda group, topic: group in groups))

    def _pop_topics(self, is_wanted: Callable[[str, str], bool]) -> Steps[list[str]]:
        """The retry topics for pops whose group and topic are wanted."""
        found: list[str] = []
        older: set[str] = set()
        names = list(self._topics.table)
        for first in range(0, len(names), NAMES_A_STEP):
            if first:
                yield
            for name in names[first : first + NAMES_A_STEP]:
                if name.startswith(RETRY_PREFIX):
                    group, joint, topic = name.removeprefix(RETRY_PREFIX).partition("+")
                    if joint and is_wanted(group, topic):
                        found.append(name)
                    elif not joint and "_" in name and not self.is_own_topic(name):
                        older.add(name)
        if older:
            found += yield from self._by_readers(older, is_wanted)
        return found

    def _by_readers(self, names: set[str], is_wanted: Callable[[str, str], bool]) -> Steps[list[str]]:
        """Of these names in the older form, those that are wanted for each group that has an offset there.

        `%RETRY%a_b_c` may belong to group `a` or to group `a_b`. Only the offsets tell which.
        """
        wanted = dict[str, bool]()
        pace = Pace()
        for key in (yield from self._offsets.select_keys(of_any(names))):
            name, _, group = key.rpartition("@")
            prefix = real_topic("", group, RETRY_V1)
            wanted[name] = wanted.get(name, True) and name.startswith(prefix) and is_wanted(group, name.removeprefix(prefix))
            if pace.due():
                yield
        return [name for name, counts in wanted.items() if counts]
