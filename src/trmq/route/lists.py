"""The name server's operations on all topics of all brokers. They work in steps, because there may be millions of topics."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from heapq import merge
from typing import TypeVar

import msgspec

from trmq.errors import RemoteProtocolError
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.route import QueueData, TopicList
from trmq.wire.codes import ResponseCode
from trmq.wire.fastjson import Steps
from trmq.wire.frame import FRAME_BYTES_MAX
from trmq.wire.visible_names import ALL_NAMES, VisibleNames

T = TypeVar("T")
NAMES_A_STEP = 2_000
TOPICS_A_STEP = 10_000
BROKERS_A_STEP = 100
BINDING_PREFIX_CHARS = 30


def by_flags(topics: Mapping[str, Mapping[str, QueueData]], wanted: Callable[[list[int]], bool]) -> Steps[TopicList]:
    """The topics for which `wanted` accepts the list of flags, one from each broker."""
    found = []
    pace = Pace()
    for topic in list(topics):
        flags = [queue.topic_sys_flag for queue in topics.get(topic, {}).values()]
        if flags and wanted(flags):
            found.append(topic)
        if pace.due():
            yield
    return TopicList(found)


def only_visible(found: TopicList, names: VisibleNames) -> Steps[TopicList]:
    """The topics that a user may see.

    kombu_trmq stores each binding as the name of a topic, `PREFIX||...`. A sender that missed one would skip its queue without an error.
    So these are shown to each user who sees a queue or an exchange with that prefix: `PREFIX-...` or `PREFIX|...`.
    """
    if names == ALL_NAMES:
        return found
    shown = []
    bindings = []
    prefixes = set()
    pace = Pace()
    for topic in found.topic_list:
        if names.shows_topic(topic):
            shown.append(topic)
            prefixes.add(_binding_prefix(topic))
        elif "||" in topic:
            bindings.append(topic)
        if pace.due():
            yield
    for topic in bindings:
        if _binding_prefix(topic) in prefixes:
            shown.append(topic)
        if pace.due():
            yield
    return TopicList(shown, found.broker_addr)


def _binding_prefix(topic: str) -> tuple[str, str]:
    """A topic's namespace, and the beginning of its name as a binding of kombu_trmq has it."""
    namespace, _, name = topic.rpartition("%")
    return namespace, name.partition("-")[0].partition("|")[0][:BINDING_PREFIX_CHARS]


def add_sorted(found: dict[str, None], topics: list[str]) -> Steps[None]:
    """Append to the ordered set `found` those `topics` that it lacks, in sorted order.

    One sort of all would block the event loop. So each step sorts a part, and the parts are then merged.
    """
    runs = []
    for first in range(0, len(topics), TOPICS_A_STEP):
        runs.append(sorted([topic for topic in topics[first : first + TOPICS_A_STEP] if topic not in found]))
        yield
    for number, topic in enumerate(merge(*runs), 1):
        found[topic] = None
        if not number % TOPICS_A_STEP:
            yield


def encode_list(found: TopicList, frame_bytes_max: int = FRAME_BYTES_MAX) -> Steps[bytes]:
    """Encode a topic list in steps. Raises `RemoteProtocolError` if it exceeds both `frame_bytes_max` and the default frame limit."""
    pieces = [encode_body(TopicList([], found.broker_addr)).removesuffix(b"]}")]
    size = 0
    for first in range(0, len(found.topic_list), NAMES_A_STEP):
        if first:
            pieces.append(b",")
            yield
        pieces.append(msgspec.json.encode(found.topic_list[first : first + NAMES_A_STEP])[1:-1])
        size += len(pieces[-1])
        if size > max(frame_bytes_max, FRAME_BYTES_MAX):
            raise RemoteProtocolError(
                f"the names of {len(found.topic_list)} topics exceed the size limit of one response", ResponseCode.SYSTEM_ERROR
            )
    return b"".join((*pieces, b"]}"))


def first_brokers(brokers: Iterable[T], topics: Callable[[T], int]) -> list[T]:
    """Take the first of `brokers`, as many as one step can remove in a few milliseconds. `topics` gives a broker's number of topics."""
    found = []
    count = 0
    for broker in brokers:
        found.append(broker)
        count += topics(broker)
        if count >= TOPICS_A_STEP or len(found) == BROKERS_A_STEP:
            break
    return found
