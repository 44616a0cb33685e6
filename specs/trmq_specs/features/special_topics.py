"""# Static and batch topics

In these topics a queue offset is not the number of a record. A queue of a static topic is a chain of parts, and it moves between broker
groups. A batch topic stores several messages in one record. A consumer must notice neither: it gets each message at the offset that the
producer was told, and its commit holds wherever it points.

Sources: ref:features#6; `TopicQueueMappingManager`, `MQAdminUtils#remappingStaticTopic`, `BatchConsumeQueue`.

**Not promised**:

- An offset for a message that was sent during a remapping. Its answer may say -1.
- That no message comes twice around a fault or a remapping.
- Anything after an operator has promoted a slave that lacks a finished step of a remapping.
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
    """Model: what each group must read, and where it has read each message before it returned."""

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
    "A group gets every acknowledged message of a static or batch topic that its filter selects, within 60 s after the last fault.",
    source=SPECIAL,
    kind="eventually",
    mutants=("a_part_ends_one_message_early", "a_batch_has_the_tag_of_its_record"),
    upstream="a tag filter hides the messages of an inner batch",
    modes=FEATURE_MODES,
    visible="client",
)
def every_message(history: History) -> Witnesses:
    model = Places(history.events)
    return (((group, sent), (group, sent.id) in model.read) for group, sent in model.due)


@clause(
    "P-SPT-2",
    "A group that gets such a message gets it in the queue and at the offset that the answer to its send has named. Exception: that "
    "answer named no offset, as during a remapping.",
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
    "A group that has consumed these topics to their ends and has left in order gets no message again when it returns.",
    source=SPECIAL,
    mutants=("the_oldest_part_has_the_groups_offset",),
    modes=FEATURE_MODES,
    visible="client",
)
def commits_hold(history: History) -> Witnesses:
    return (((group, again[:1]), not again) for group, again in Places(history.events).again.items())
