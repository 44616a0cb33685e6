"""Put hooks: some messages wait in a system topic before they reach their own topic.

`Appender.put` offers each `PutRequest` to the hooks of the features. The first hook that returns another one decides where the
message is stored. Its feature reads it there, and `RealTopics` puts it into its own topic. The usual half messages and timers
skip the hooks (`handlers.produce.fast_paths`).

Source: `HookUtils#handleScheduleMessage`, `SendMessageProcessor#sendMessage`; ref:features#1.1, #2.1.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TypeAlias

import attrs
import msgspec
from msgspec.structs import replace

from trmq.broker.tables.deletion import DeletedTopics
from trmq.broker.tables.topics import TopicTable
from trmq.host import Buffer
from trmq.message import (
    CHECK_MAX_TOPIC,
    CLUSTER,
    DELAY,
    HALF_TOPIC,
    INNER_NUM,
    LITE_QUEUE,
    LITE_SINCE,
    LITE_TOPIC,
    MSG_REGION,
    POP_CK,
    PRIORITY,
    REAL_QID,
    REAL_TOPIC,
    RETRY_PREFIX,
    RETRY_TOPIC,
    TIMER_OUT_MS,
    TRACE_ON,
    TRAN_MSG,
    StoredMessage,
    encode_host,
)

RECONSUME_TIMES_MAX = (1 << 31) - 1
"""A record holds no higher retry count. A producer may send this one, and then a copy cannot add to it."""


class PutRequest(msgspec.Struct, frozen=True):
    """A message that is about to be stored. Without `born_ms` and `born_host` it was born now, at this broker."""

    topic: str
    queue_id: int
    body: Buffer
    properties: Mapping[str, str]
    flag: int = 0
    sys_flag: int = 0
    born_ms: int | None = None
    born_host: bytes | None = None
    reconsume_times: int = 0
    prepared_offset: int = 0
    again: bool = False
    """The message was accepted before, so it may be larger than is allowed now."""

    @classmethod
    def copy_of(cls, message: StoredMessage, topic: str, queue_id: int, properties: Mapping[str, str], **changes: int) -> PutRequest:
        """Build the request that copies a stored message to another queue.

        The copy keeps the body, flags, born time and host, and retry count, unless `changes` name them.
        """
        times = min(changes.pop("reconsume_times", message.reconsume_times), RECONSUME_TIMES_MAX)
        kept = cls(
            topic,
            queue_id,
            message.body,
            properties,
            message.flag,
            message.sys_flag,
            message.born_ms,
            born_host=encode_host(message.born_host),
            reconsume_times=times,
            prepared_offset=0,
            again=True,
        )
        return replace(kept, **changes) if changes else kept

    def via(self, topic: str, queue_id: int, properties: Mapping[str, str]) -> PutRequest:
        """Redirect the message to a system queue. The added REAL_TOPIC and REAL_QID name its own queue."""
        real = {REAL_TOPIC: self.topic, REAL_QID: str(self.queue_id)}
        return replace(self, topic=topic, queue_id=queue_id, properties={**properties, **real})


class Encoded(msgspec.Struct, frozen=True, gc=False):
    """A message whose properties are encoded already: the arguments of `Store.append`. See `handlers.produce.fast_paths`."""

    topic: str
    queue_id: int
    body: Buffer
    properties: bytes
    flag: int
    sys_flag: int
    born_ms: int
    born_host: bytes
    reconsume_times: int
    tags_code: int
    keys: Sequence[str]
    prepared_offset: int = 0
    again: bool = False
    decoded: Mapping[str, str] | None = None

    @property
    def real_queue(self) -> str:
        """The properties that `PutRequest.via` adds."""
        return f"{REAL_TOPIC}\x01{self.topic}\x02{REAL_QID}\x01{self.queue_id}\x02"


PutHook: TypeAlias = Callable[[PutRequest], PutRequest | None]
"""See `Feature.put_hook`."""


class PutHooks:
    """The hooks of all features, and the message properties that ask for them."""

    def __init__(self) -> None:
        self._hooks: list[PutHook] = []
        self.properties = self._of_copies = frozenset[str]()
        """The properties that ask for a hook. No hook sees a message without one of them."""
        self.alone = frozenset({LITE_TOPIC, LITE_SINCE, INNER_NUM})
        """Properties that no message of a batch may have."""
        self.rare = self.alone | {LITE_QUEUE, POP_CK, PRIORITY, CLUSTER, MSG_REGION, TRACE_ON}
        """Properties that take a send off the fast path."""

    def add(self, hook: PutHook, properties: frozenset[str]) -> None:
        """Register a hook, with the properties of the messages that it wants to see."""
        self._hooks.append(hook)
        self.properties |= properties
        self._of_copies = self.properties - {TRAN_MSG}  # a committed message keeps it
        self.alone |= properties
        self.rare |= properties

    def apply(self, request: PutRequest, but: PutHook | None = None) -> PutRequest:
        """Offer a message that asks for a hook to each hook except `but`. Returns the first replacement, or else the message itself."""
        if request.again and TIMER_OUT_MS in request.properties and DELAY not in request.properties:
            return request  # a timer has delivered it
        if request.again and request.topic in (HALF_TOPIC, CHECK_MAX_TOPIC):
            return request  # the copy of a half message, whose delay begins at its commit
        if not (self._of_copies if request.again else self.properties).isdisjoint(request.properties):
            for hook in self._hooks:
                if hook != but and (moved := hook(request)) is not None:
                    return moved
        return request

    def without(self, properties: Mapping[str, str]) -> dict[str, str]:
        """The properties for a copy that no hook must take."""
        return {name: value for name, value in properties.items() if name not in self.properties}


@attrs.frozen
class RealTopics:
    """Puts a message of a system queue into the topic that it was sent to."""

    _topics: TopicTable
    _deleted: DeletedTopics
    _put: Callable[[PutRequest], object]

    def deliver(self, message: StoredMessage, properties: Mapping[str, str], **changes: int) -> bool:
        """Append a copy (see `PutRequest.copy_of`). False if the message names no real queue, or if its topic was deleted since."""
        topic = message.properties.get(REAL_TOPIC)
        queue = message.properties.get(REAL_QID, "")
        if not topic or not queue.isascii() or not queue.isdigit() or topic == HALF_TOPIC or self.was_deleted(message):
            return False
        self._put(PutRequest.copy_of(message, topic, self.read_queue(topic, int(queue)), properties, **changes))
        return True

    def was_deleted(self, message: StoredMessage) -> bool:
        """Whether the message's real topic was deleted since the message was stored.

        Ask this about the original, not about a copy: the copy lies behind the deletion in the log.
        """
        topic = message.properties.get(REAL_TOPIC, "")
        if topic.startswith(RETRY_PREFIX) and self._deleted.drops_retry(message.properties.get(RETRY_TOPIC, topic), message.phy_offset):
            return True
        return self._deleted.covers(topic, message.phy_offset)

    def read_queue(self, topic: str, queue_id: int) -> int:
        """Map `queue_id` to a queue of the topic that consumers read.

        The topic may have fewer queues by now. It may also be in no table, because the broker died just after the message had come.
        """
        config = self._topics.get(topic) or self._topics.adopt(topic, queue_id + 1)
        count = 0 if config is None else config.read_queue_nums
        return queue_id % count if count else queue_id
