"""# Lite topics

A lite topic is a small, ordered stream of messages inside a parent topic. A consumer group subscribes to lite topics by name, or to all
lite topics of the parent topic. The consumer group has a position in each lite topic, and moves that position by acknowledging (*acking*)
messages. One receive request can get several consecutive messages of a lite topic. While a delivered message has no ack, later requests of
the consumer group get no further messages from that lite topic.

The clauses of this page are based on `PopLiteMessageProcessor` and `AckMessageProcessor#ackLite` in Apache RocketMQ's source code, and on
the description of Apache RocketMQ in ref:features#lite.

**Not promised**:

- A message of a lite topic that was delivered, and has no ack yet, may be delivered to the consumer group again when the master restarts or
  is replaced.
- A consumer's ack may be lost if the broker has not confirmed it, or if it came before the ack of an earlier message of the same lite topic
  (a small, ordered stream of messages inside a parent topic).
- trmq promises nothing about a lite topic (a small, ordered stream of messages inside a parent topic) that has expired. Nor does it promise
  anything about a lite topic to which a consumer has subscribed with a start position, such as the beginning or the end. That moves the
  consumer group to this position, so the group may skip messages or get them again.
"""

from __future__ import annotations

from collections.abc import Iterator

from trmq_specs.clause import FEATURE_MODES, Witnesses, clause
from trmq_specs.history import Event, History
from trmq_specs.history.event import FeatureEvent, event

LITE = "ref:features#lite"


@event
class LineSent(FeatureEvent):
    """A send to the lite topic `name` was answered SEND_OK. The ids rise in the order of the sends."""

    at: float
    name: str
    id: int


@event
class LineReceived(FeatureEvent):
    """A consumer has got a message of the lite topic `name`.

    `offset` counts within the lite topic. A message whose send was repeated may have two offsets.
    """

    at: float
    group: str
    name: str
    id: int
    offset: int


@event
class LineDone(FeatureEvent):
    """The consumer has done the work, and sends the ack."""

    at: float
    group: str
    id: int


@event
class LineAcked(FeatureEvent):
    """The broker has confirmed the ack."""

    at: float
    group: str
    id: int
    offset: int


@event
class LinesEnded(FeatureEvent):
    """The faults were healed 20 s ago. The group has subscribed to all lite topics."""

    at: float
    group: str


class Lines:
    """Model: the messages of each lite topic, and which of them each consumer group has processed and acknowledged."""

    def __init__(self) -> None:
        self.sent: dict[str, list[int]] = {}  # lite topic → the ids of its messages
        self.done: set[tuple[str, int]] = set()  # (consumer group, id)
        self.acked: set[tuple[str, int, int]] = set()  # (consumer group, id, offset)

    def step(self, event: Event) -> None:
        match event:
            case LineSent(name=name, id=id):
                self.sent.setdefault(name, []).append(id)
            case LineDone(group=group, id=id):
                self.done.add((group, id))
            case LineAcked(group=group, id=id, offset=offset):
                self.acked.add((group, id, offset))

    def waiting(self, group: str, name: str) -> list[int]:
        """The ids of the lite topic's messages on which this group has not worked yet."""
        return [id for id in self.sent.get(name, ()) if (group, id) not in self.done]


def steps(history: History) -> Iterator[tuple[Event, Lines]]:
    """Each event, with the model before it."""
    lines = Lines()
    for one in history.events:
        yield one, lines
        lines.step(one)


@clause(
    "P-LITE-1",
    "If a consumer group subscribes to a lite topic (a small, ordered stream of messages inside a parent topic), the group processes each "
    "message of that lite topic whose send was answered with SEND_OK. If there were faults (such as a broker's crash or a network cut), "
    "the group has processed the messages sent so far within 20 s after the last fault has ended. Exception: a consumer group need not "
    "get a message that retention has deleted. Exception: a consumer group need not get a message of which faults have destroyed every "
    "copy that SEND_OK promised (P-LOSS-1).",
    source=LITE,
    kind="eventually",
    mutants=("a_client_lists_its_lite_topics_only_once",),
    modes=FEATURE_MODES,
    visible="client",
)
def no_message_of_a_lite_topic_stays_unseen(history: History) -> Witnesses:
    for end, lines in steps(history):
        if isinstance(end, LinesEnded):
            yield from (((end, name, lines.waiting(end.group, name)), not lines.waiting(end.group, name)) for name in lines.sent)


@clause(
    "P-LITE-2",
    "A consumer group receives a message of a lite topic (a small, ordered stream of messages inside a parent topic) only after it has "
    "processed all earlier messages of that lite topic. The tests verify this only for the earlier messages whose send was answered with "
    "SEND_OK, because they cannot know whether any other message was stored. Exception: a consumer that asks for several messages in one "
    "request may receive several consecutive messages of a lite topic together, in their order.",
    source=LITE,
    mutants=("a_lite_pop_passes_a_message_without_an_ack",),
    modes=FEATURE_MODES,
    visible="client",
)
def a_lite_topic_keeps_its_order(history: History) -> Witnesses:
    for one, lines in steps(history):
        if isinstance(one, LineReceived):
            yield one, all(id >= one.id for id in lines.waiting(one.group, one.name))


@clause(
    "P-LITE-3",
    "After the broker has confirmed a consumer group's ack for a message of a lite topic (a small, ordered stream of messages inside a "
    "parent topic), that message is not delivered to the group again, not even by a restarted or a new master. Exception: an ack may be "
    "lost if faults destroy every copy of its record in the commit log, as for a message (P-LOSS-1).",
    source=LITE,
    mutants=("a_master_finds_no_lite_position_in_the_log",),
    modes=FEATURE_MODES,
    visible="client",
)
def a_confirmed_lite_ack_is_final(history: History) -> Witnesses:
    for one, lines in steps(history):
        if isinstance(one, LineReceived) and lines.acked:
            yield one, (one.group, one.id, one.offset) not in lines.acked
