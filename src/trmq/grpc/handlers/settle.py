"""AckMessage, ChangeInvisibleDuration and ForwardMessageToDeadLetterQueue.

Source: ref:grpc#6.
"""

from __future__ import annotations

from functools import partial

from trmq.errors import TrmqError
from trmq.grpc import schema as pb
from trmq.grpc.flow import Flow, together
from trmq.grpc.http2 import Call
from trmq.grpc.leases import Lease
from trmq.grpc.receipts import Receipt
from trmq.grpc.schema import Code
from trmq.grpc.session import Session
from trmq.grpc.status import OK, Refused, check_count, status_of, summary
from trmq.grpc.topics import Topic

INVISIBLE_MS_MAX = 12 * 3_600_000


def invisible_ms_of(time: pb.Time, least_ms: int) -> int:
    """The first words of a refusal are Apache's."""
    if (ms := pb.ms_of(time)) < least_ms:
        key = " (minInvisibleTimeMillsForRecv)" if least_ms else ""
        raise Refused(Code.ILLEGAL_INVISIBLE_TIME, f"the invisibleTime is too small: give at least {least_ms} ms{key}")
    if ms > INVISIBLE_MS_MAX:
        raise Refused(Code.ILLEGAL_INVISIBLE_TIME, "the invisibleTime is too large: give at most 12 hours")
    return ms


def ack_message(session: Session, call: Call, topic: Topic, request: pb.AckMessageRequest) -> Flow[pb.AckMessageResponse]:
    group, entries, ack = request.group.name, request.entries, partial(session.leases.ack, call, strict=True)
    check_count(len(entries), "entries")

    def one(entry: pb.AckMessageEntry) -> Flow[pb.AckMessageResultEntry]:
        status, receipt = OK, entry.receipt_handle
        try:
            yield from session.leases.settle(group, topic.name, receipt, ack)
        except TrmqError as error:
            status = status_of(error)
        return pb.AckMessageResultEntry(message_id=entry.message_id, receipt_handle=receipt, status=status)

    results = yield from together([one(entry) for entry in entries[:]])
    return pb.AckMessageResponse(status=summary([result.status for result in results]), entries=results)


def change_invisible_duration(
    session: Session, call: Call, topic: Topic, request: pb.ChangeInvisibleDurationRequest
) -> Flow[pb.ChangeInvisibleDurationResponse]:
    """A push consumer reports a failure so."""
    ms = invisible_ms_of(request.invisible_duration, 0)

    def change(lease: Lease) -> Flow[Receipt]:
        if request.suspend:
            return session.leases.change(call, ms, True, lease)
        return session.leases.change(call, max(ms, lease.retry_ms), False, lease, retry=True)

    receipt = yield from session.leases.settle(request.group.name, topic.name, request.receipt_handle, change)
    return pb.ChangeInvisibleDurationResponse(status=OK, receipt_handle=str(receipt))


def forward_to_dead_letters(
    session: Session, call: Call, topic: Topic, request: pb.ForwardMessageToDeadLetterQueueRequest
) -> Flow[pb.Response]:
    """Clients repeat this until it is OK, and their message group waits. A message with an invalid receipt is gone, or comes again."""
    forward = partial(session.leases.dead_letter, call, request.message_id)
    try:
        yield from session.leases.settle(request.group.name, topic.name, request.receipt_handle, forward)
    except Refused as error:
        if error.code is not Code.INVALID_RECEIPT_HANDLE:
            raise
    return pb.Response(status=OK)
