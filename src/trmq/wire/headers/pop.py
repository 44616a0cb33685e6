"""Headers of pop consumption. Their codes are above 32767, so they have only the JSON form.

Source: ref:features#3, ref:protocol#11.4.
"""

from __future__ import annotations

from .base import EnumName, Header, Int32, Int64

# Values of `init_mode`: where a group begins that has no offset yet.
FROM_FIRST = 0
FROM_LAST = 1


class PopMessage(Header):
    """POP_MESSAGE (200050). A negative `queue_id` means any queue. Times are in ms."""

    consumer_group: str
    topic: str
    queue_id: Int32
    max_msg_nums: Int32
    invisible_time: Int64
    poll_time: Int64
    born_time: Int64 = 0
    init_mode: Int32 = FROM_FIRST
    exp_type: EnumName | None = None
    exp: str | None = None
    order: bool | None = None
    attempt_id: str | None = None
    trmq_holder: Int64 | None = None
    """Stands for the push consumer of gRPC that gets the messages. See `wire.keeping`."""


class PopMessageResponse(Header):
    """Answer to POP_MESSAGE (200050). Clients decode it for every answer without messages too. `wire.pop` explains the texts."""

    pop_time: Int64 = 0
    invisible_time: Int64 = 0
    revive_qid: Int32 = 0
    rest_num: Int64 = 0
    start_offset_info: str | None = None
    msg_offset_info: str | None = None
    order_count_info: str | None = None


class PeekMessage(Header):
    """PEEK_MESSAGE (200052)."""

    consumer_group: str
    topic: str
    queue_id: Int32
    max_msg_nums: Int32


class Notification(Header):
    """NOTIFICATION (200054)."""

    consumer_group: str
    topic: str
    queue_id: Int32
    poll_time: Int64
    born_time: Int64 = 0
    order: bool | None = None
    attempt_id: str | None = None
    exp_type: EnumName | None = None
    exp: str | None = None


class NotificationResponse(Header):
    has_msg: bool
    polling_full: bool = False


class PollingInfo(Header):
    """POLLING_INFO (200055)."""

    consumer_group: str
    topic: str
    queue_id: Int32


class PollingInfoResponse(Header):
    polling_num: Int32


class PoppedMessage(Header):
    """The fields that name a popped message in a later request. `extra_info` is the message's `Handle`."""

    consumer_group: str
    topic: str
    queue_id: Int32
    extra_info: str
    offset: Int64


class AckMessage(PoppedMessage):
    """ACK_MESSAGE (200051)."""

    lite_topic: str | None = None
    trmq_strict: bool | None = None
    """As at Apache's gRPC proxy: a late ack is refused, and in an orderly queue an ack counts only with those of the earlier messages.
    Neither applies if the pop had a `trmq_holder`."""


class ChangeInvisibleTime(PoppedMessage):
    """CHANGE_MESSAGE_INVISIBLETIME (200053). With `suspend`, the next delivery does not count as an attempt."""

    invisible_time: Int64
    suspend: bool | None = None
    lite_topic: str | None = None
    trmq_failure: str | None = None
    """See `retry_policy.FAILURE`."""
    trmq_retry: bool | None = None
    """The client reports a failure. If the pop had a `trmq_holder`, the message waits at least for the group's delay."""


class ChangeInvisibleTimeResponse(Header):
    """Answer to CHANGE_MESSAGE_INVISIBLETIME (200053): the parts of the message's new `Handle`."""

    pop_time: Int64
    invisible_time: Int64
    revive_qid: Int32
