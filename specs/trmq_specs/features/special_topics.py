"""# Static and batch topics

In an ordinary topic, a queue offset counts the records of one queue at one broker group. In static topics and batch topics, a queue offset
has another meaning. A queue of a *static topic* can move from one broker group to another (a *remapping*, which an operator starts with
`mqadmin remappingStaticTopic`), so the queue is a chain of parts that different broker groups store. A *batch topic* stores several
messages in one record. A consumer must not notice either difference. It receives each message at the offset that the broker reported to the
producer, and its committed offset stays valid wherever in the queue it points.

The clauses of this page are based on `TopicQueueMappingManager`, `MQAdminUtils#remappingStaticTopic` and `BatchConsumeQueue` in Apache
RocketMQ's source code, and on the description of Apache RocketMQ in ref:features#6.

**Not promised**:

- A producer may not learn the queue offset of a message that it sends during a remapping (the move of a static topic's queue to another
  broker group). The answer may contain the offset -1.
- Consumers may receive a message more than once around the time of a fault, or of a remapping (the move of a static topic's queue to
  another broker group).
- The clauses of this page promise nothing after an operator has made a slave the master with `trmq ha promote`, if that slave had not
  copied a finished step of a remapping (the move of a static topic's queue to another broker group).
"""

from __future__ import annotations

from trmq_specs.clause import FEATURE_MODES, Witnesses, clause
from trmq_specs.history import Event, History
from trmq_specs.history.event import FeatureEvent, event

SPECIAL = "ref:features#6"
Place = tuple[str, int, int]
"""Topic, queue id and queue offset."""


@event
class PlaceTold(FeatureEvent):
    """A send was answered with SEND_OK, and the answer named this place. An offset of -1 means that it named none."""

    at: float
    id: int
    tag: str
    place: Place


@event
class PlaceRead(FeatureEvent):
    """A consumer of this group has got the message at this place."""

    at: float
    group: str
    id: int
    place: Place


@event
class GroupReturned(FeatureEvent):
    """The faults are healed, and the group has had 60 s. Its consumer has closed cleanly, and a new one begins.

    The group reads the messages with `tag`, or all if that is None.
    """

    at: float
    group: str
    tag: str | None


class Places:
    """Model: the messages that each consumer group must receive, and the offsets at which the group received each message before its
    consumer was restarted."""

    def __init__(self, events: tuple[Event, ...]) -> None:
        told = [each for each in events if isinstance(each, PlaceTold)]
        self.due: list[tuple[str, PlaceTold]] = []  # each consumer group with each message that it must get
        self.read: dict[tuple[str, int], set[Place]] = {}  # (consumer group, id) → the places, before the group returned
        self.again: dict[str, list[PlaceRead]] = {}  # consumer group → what it got after it returned
        for each in events:
            if isinstance(each, GroupReturned):
                self.due += [(each.group, sent) for sent in told if each.tag in (None, sent.tag)]
                self.again[each.group] = []
            elif isinstance(each, PlaceRead) and each.group in self.again:
                self.again[each.group].append(each)
            elif isinstance(each, PlaceRead):
                self.read.setdefault((each.group, each.id), set()).add(each.place)


@clause(
    "P-SPT-1",
    "A consumer group receives every acknowledged message of a static topic or a batch topic that matches the group's filter, within 60 s "
    "after the last fault. A queue of a static topic can move between broker groups, and a batch topic stores several messages in one "
    "record. Exception: a consumer group need not receive a message that retention has deleted, or of which faults have destroyed every "
    "copy (P-LOSS-1). Exception: the promise does not apply after an operator has made a slave the master with `trmq ha promote`, if that "
    "slave had not copied a finished step of the move of a static topic's queue to another broker group.",
    source=SPECIAL,
    kind="eventually",
    mutants=("a_part_ends_one_message_early", "a_batch_has_the_tag_of_its_record"),
    upstream="a tag filter hides the messages of an inner batch (a batch that is stored as one record)",
    modes=FEATURE_MODES,
    visible="client",
)
def every_message(history: History) -> Witnesses:
    model = Places(history.events)
    return (((group, sent), (group, sent.id) in model.read) for group, sent in model.due)


@clause(
    "P-SPT-2",
    "If a consumer group receives a message of a static topic or a batch topic, it receives the message in the queue and at the offset "
    "that the broker reported in its answer to the send. A queue of a static topic can move between broker groups, and a batch topic "
    "stores several messages in one record. Exception: the promise does not apply if the answer to the send contained no offset, as can "
    "happen while a static topic's queue moves to another broker group (a remapping).",
    source=SPECIAL,
    mutants=("a_send_names_the_physical_offset",),
    modes=FEATURE_MODES,
    visible="client",
)
def at_the_told_place(history: History) -> Witnesses:
    model = Places(history.events)
    for group, sent in model.due:
        if sent.place[2] >= 0 and (places := model.read.get((group, sent.id))):
            yield (group, sent, places), sent.place in places


@clause(
    "P-SPT-3",
    "If a consumer group has consumed static topics and batch topics to their ends, and its consumer has shut down cleanly, the group "
    "receives no message a second time when a consumer starts again. A queue of a static topic can move between broker groups, and a "
    "batch topic stores several messages in one record.",
    source=SPECIAL,
    mutants=("the_oldest_part_has_the_groups_offset",),
    modes=FEATURE_MODES,
    visible="client",
)
def commits_hold(history: History) -> Witnesses:
    return (((group, again[:1]), not again) for group, again in Places(history.events).again.items())
