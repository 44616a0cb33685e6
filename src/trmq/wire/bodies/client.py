"""JSON bodies of clients: heartbeats, subscriptions, locks, assignment of queues.

Source: ref:protocol#10.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import field

from trmq.common.message_filter import TAG
from trmq.message import MessageQueue
from trmq.wire.headers.base import EnumName

from .base import Body

TagCode = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
"""The hash of a tag. It is limited to 64 bits, because an attacker could choose larger numbers that collide in a Python set."""


class SubscriptionData(Body):
    """A consumer's subscription to a topic. `code_set` holds the hashes of `tags_set`; `sub_version` is a time in ms."""

    topic: str
    sub_string: str = ""
    tags_set: list[str] = field(default_factory=list)
    code_set: list[TagCode] = field(default_factory=list)
    sub_version: int = 0
    expression_type: str | None = TAG
    class_filter_mode: bool = False
    filter_class_source: str | None = None


class ConsumerData(Body):
    """One consumer group of a client."""

    group_name: str
    consume_type: EnumName = "CONSUME_PASSIVELY"
    message_model: EnumName = "CLUSTERING"
    consume_from_where: EnumName = "CONSUME_FROM_LAST_OFFSET"
    subscription_data_set: list[SubscriptionData] = field(default_factory=list)
    unit_mode: bool = False


class ProducerData(Body):
    """One producer group of a client."""

    group_name: str


class HeartbeatData(Body):
    """Body of HEART_BEAT (34). With `without_sub` (v2) the subscriptions are those that belong to the fingerprint."""

    client_id: str = field(name="clientID")
    producer_data_set: list[ProducerData] = field(default_factory=list)
    consumer_data_set: list[ConsumerData] = field(default_factory=list)
    heartbeat_fingerprint: int = 0
    without_sub: bool = False


class ConsumerList(Body):
    """Answer to GET_CONSUMER_LIST_BY_GROUP (38). In Java: GetConsumerListByGroupResponseBody."""

    consumer_id_list: list[str] = field(default_factory=list)


class CheckClientRequestBody(Body):
    """Body of CHECK_CLIENT_CONFIG (46)."""

    client_id: str | None = None
    group: str | None = None
    subscription_data: SubscriptionData | None = None
    namespace: str | None = None


class WireQueue(msgspec.Struct, frozen=True, rename="camel"):
    """A message queue as JSON value (map keys are `trmq.message.MessageQueue`)."""

    broker_name: str
    queue_id: Annotated[int, msgspec.Meta(ge=-(1 << 31), lt=1 << 31)]  # larger numbers allow hash collision attacks
    topic: str

    @property
    def queue(self) -> MessageQueue:
        return MessageQueue(self.topic, self.broker_name, self.queue_id)

    @classmethod
    def of(cls, queue: MessageQueue) -> WireQueue:
        return cls(queue.broker_name, queue.queue_id, queue.topic)


class LockBatchRequestBody(Body):
    """Body of LOCK_BATCH_MQ (41) and UNLOCK_BATCH_MQ (42)."""

    consumer_group: str
    client_id: str
    mq_set: list[WireQueue] = field(default_factory=list)
    only_this_broker: bool = False


UnlockBatchRequestBody = LockBatchRequestBody


class LockBatchResponseBody(Body):
    """Answer to LOCK_BATCH_MQ (41): the queues that the client holds now."""

    lock_ok_mq_set: list[WireQueue] = field(default_factory=list, name="lockOKMQSet")


class MessageQueueAssignment(Body):
    """One queue in the answer to QUERY_ASSIGNMENT (400)."""

    message_queue: WireQueue
    mode: str = "PULL"
    attachments: dict[str, str] = field(default_factory=dict)


class QueryAssignmentRequestBody(Body):
    """Body of QUERY_ASSIGNMENT (400)."""

    topic: str
    consumer_group: str
    client_id: str
    strategy_name: str = "AVG"
    message_model: str = "CLUSTERING"


class QueryAssignmentResponseBody(Body):
    """Answer to QUERY_ASSIGNMENT (400)."""

    message_queue_assignments: list[MessageQueueAssignment] = field(default_factory=list)


class SetMessageRequestModeRequestBody(Body):
    """Body of SET_MESSAGE_REQUEST_MODE (401)."""

    topic: str
    consumer_group: str
    mode: str = "PULL"
    pop_share_queue_num: int = 0
