"""The calls that settle a received message: AckMessage, ChangeInvisibleDuration and ForwardMessageToDeadLetterQueue.

A received message is invisible to the rest of its group for a time: that is its *lease*. Each call names the lease by a *receipt* (receipt
handle). A receipt becomes invalid when the message is delivered again, or when its invisible time is changed. `Leases.settle` finds the
newest receipt if the endpoint has renewed the lease, and ends those renewals.

A `Flow` is a generator that waits without a task: read `yield from` as `await` (see `flow`).

Source: ref:grpc#6.
"""

from __future__ import annotations

from functools import partial

from trmq.errors import TrmqError
from trmq.grpc import schema as pb
from trmq.grpc.flow import Flow, gather
from trmq.grpc.http2 import Call
from trmq.grpc.leases import Lease
from trmq.grpc.receipts import Receipt
from trmq.grpc.schema import Code
from trmq.grpc.session import ClientSession
from trmq.grpc.status import OK, Refused, check_count, status_of, summary
from trmq.grpc.topics import Topic

INVISIBLE_MS_MAX = 12 * 3_600_000


def checked_invisible_ms(ms: int, least_ms: int) -> int:
    """Returns the client's invisible time. Raises `Refused` if it is out of range, beginning with the words of Apache's proxy."""
    if ms < least_ms:
        key = " (minInvisibleTimeMillsForRecv)" if least_ms else ""
        raise Refused(Code.ILLEGAL_INVISIBLE_TIME, f"the invisibleTime is too small: give at least {least_ms} ms{key}")
    if ms > INVISIBLE_MS_MAX:
        raise Refused(Code.ILLEGAL_INVISIBLE_TIME, "the invisibleTime is too large: give at most 12 hours")
    return ms


def ack_message(session: ClientSession, call: Call, topic: Topic, request: pb.AckMessageRequest) -> Flow[pb.AckMessageResponse]:
    """Acknowledge the entries concurrently. Each gets its own status, so one invalid receipt does not fail the others."""
    group = request.group.name
    entries = request.entries
    ack = partial(session.leases.ack, call, strict=True)
    check_count(len(entries), "entries")

    def one(entry: pb.AckMessageEntry) -> Flow[pb.AckMessageResultEntry]:
        status = OK
        receipt = entry.receipt_handle
        try:
            yield from session.leases.settle(group, topic.name, receipt, ack)
        except TrmqError as error:
            status = status_of(error)
        return pb.AckMessageResultEntry(message_id=entry.message_id, receipt_handle=receipt, status=status)

    results = yield from gather([one(entry) for entry in entries[:]])
    return pb.AckMessageResponse(status=summary([result.status for result in results]), entries=results)


def change_invisible_duration(
    session: ClientSession, call: Call, topic: Topic, request: pb.ChangeInvisibleDurationRequest
) -> Flow[pb.ChangeInvisibleDurationResponse]:
    """Set a new invisible time, and return the new receipt. A push consumer uses this call as its nack, to report a failure."""
    ms = checked_invisible_ms(pb.ms_of(request.invisible_duration), 0)

    def change(lease: Lease) -> Flow[Receipt]:
        if request.suspend:
            # The client only postpones the message. This delivery does not count as an attempt, and no retry delay applies.
            return session.leases.change(call, ms, True, lease)
        # A push consumer's failed message waits at least for the group's retry delay, whatever time the client names. The endpoint
        # knows that delay only for a lease that it tracks; else `retry_ms` is 0, and `retry` lets trmq's broker apply it.
        return session.leases.change(call, max(ms, lease.retry_ms), False, lease, retry=True)

    receipt = yield from session.leases.settle(request.group.name, topic.name, request.receipt_handle, change)
    return pb.ChangeInvisibleDurationResponse(status=OK, receipt_handle=str(receipt))


def forward_to_dead_letters(
    session: ClientSession, call: Call, topic: Topic, request: pb.ForwardMessageToDeadLetterQueueRequest
) -> Flow[pb.Response]:
    """Move a message to the group's dead-letter topic. An orderly push consumer asks for this after its last attempt."""
    forward = partial(session.leases.dead_letter, call, request.message_id, asked_with=request.receipt_handle)
    try:
        yield from session.leases.settle(request.group.name, topic.name, request.receipt_handle, forward)
    except Refused as error:
        # An invalid receipt is answered with OK. Clients repeat this call until it is OK, and the later messages of the same message
        # group wait for that, so a refusal would block them for ever. Nothing is lost: the message is settled already, or comes again.
        if error.code is not Code.INVALID_RECEIPT_HANDLE:
            raise
    return pb.Response(status=OK)
