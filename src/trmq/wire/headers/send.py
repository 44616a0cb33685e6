"""Headers of sending: send, send-back, end of a transaction, recall and reply.

Source: ref:protocol#11.2, #11.5.
"""

from __future__ import annotations

from .base import Header, Int32, Int64


class SendMessage(Header):
    """10 SEND_MESSAGE, 324 SEND_REPLY_MESSAGE: the long names. `SendMessageV2` has the same attributes."""

    producer_group: str
    topic: str
    default_topic: str
    default_topic_queue_nums: Int32
    queue_id: Int32
    sys_flag: Int32
    born_timestamp: Int64
    flag: Int32
    properties: str | None = None
    reconsume_times: Int32 | None = None
    unit_mode: bool | None = None
    batch: bool | None = None
    max_reconsume_times: Int32 | None = None
    broker_name: str | None = None


_LETTERS = {
    "producer_group": "a",
    "topic": "b",
    "default_topic": "c",
    "default_topic_queue_nums": "d",
    "queue_id": "e",
    "sys_flag": "f",
    "born_timestamp": "g",
    "flag": "h",
    "properties": "i",
    "reconsume_times": "j",
    "unit_mode": "k",
    "max_reconsume_times": "l",
    "batch": "m",
    "broker_name": "n",
}


class SendMessageV2(SendMessage, rename=_LETTERS):
    """310 SEND_MESSAGE_V2, 320 SEND_BATCH_MESSAGE, 325 SEND_REPLY_MESSAGE_V2: the same attributes, one letter each on the wire.

    The members are declared again because a member keeps the wire name it was declared with.
    """

    producer_group: str
    topic: str
    default_topic: str
    default_topic_queue_nums: Int32
    queue_id: Int32
    sys_flag: Int32
    born_timestamp: Int64
    flag: Int32
    properties: str | None = None
    reconsume_times: Int32 | None = None
    unit_mode: bool | None = None
    batch: bool | None = None
    max_reconsume_times: Int32 | None = None
    broker_name: str | None = None


class SendMessageResponse(Header):
    """Answer to every stored message (0, 10, 11, 12); `msg_id` holds offset message ids, comma-joined for a batch."""

    msg_id: str
    queue_id: Int32
    queue_offset: Int64
    transaction_id: str | None = None
    batch_uniq_id: str | None = None
    recall_handle: str | None = None
    trmq_in_retry_topic: bool | None = None
    """A trmq broker says this of the copy of a dead letter, unless it has made the copy a dead letter too."""


class ConsumerSendMsgBack(Header):
    """CONSUMER_SEND_MSG_BACK (36): put a message that was not consumed back, to be delivered again later. `offset` is physical."""

    offset: Int64
    group: str
    delay_level: Int32
    origin_msg_id: str | None = None
    origin_topic: str | None = None
    unit_mode: bool | None = None
    max_reconsume_times: Int32 | None = None
    trmq_failure: str | None = None
    """See `retry_policy.FAILURE`."""


class EndTransaction(Header):
    """END_TRANSACTION (37): commit (8), roll back (12) or unknown (0) of a prepared message."""

    producer_group: str
    tran_state_table_offset: Int64
    commit_log_offset: Int64
    commit_or_rollback: Int32
    msg_id: str
    topic: str | None = None
    from_transaction_check: bool | None = None
    transaction_id: str | None = None


class CheckTransactionState(Header):
    """CHECK_TRANSACTION_STATE (39), broker to producer: asks for the state of a transaction."""

    tran_state_table_offset: Int64
    commit_log_offset: Int64
    topic: str | None = None
    msg_id: str | None = None
    transaction_id: str | None = None
    offset_msg_id: str | None = None
    bname: str | None = None


class ResumeCheckHalfMessage(Header):
    """RESUME_CHECK_HALF_MESSAGE (323): opens a transaction again that had too many checks. `msg_id` is the offset message id of its
    discarded copy."""

    topic: str | None = None
    msg_id: str | None = None


class RecallMessage(Header):
    """RECALL_MESSAGE (370): take a delayed message back before it is delivered."""

    topic: str
    recall_handle: str
    producer_group: str | None = None


class RecallMessageResponse(Header):
    """Answer to RECALL_MESSAGE (370)."""

    msg_id: str


class PushReplyMessage(Header):
    """PUSH_REPLY_MESSAGE_TO_CLIENT (326), broker to the client that sent a request message: its reply. Hosts are `ip:port`."""

    producer_group: str
    topic: str
    default_topic: str
    default_topic_queue_nums: Int32
    queue_id: Int32
    sys_flag: Int32
    born_timestamp: Int64
    flag: Int32
    born_host: str
    store_host: str
    store_timestamp: Int64
    properties: str | None = None
    reconsume_times: Int32 | None = None
    unit_mode: bool | None = None
