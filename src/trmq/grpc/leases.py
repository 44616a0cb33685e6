"""`Leases`: what one client does with the messages that it has received.

A push consumer names no invisible time, and keeps its first receipt. Its leases go on while it lives: trmq's broker keeps them (`keeper`),
and at any other broker this endpoint renews them. Neither happens if the response with the messages may have been lost or late. Else they
would stay invisible for hours.

Source: ref:grpc#6.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TypeVar

import attrs
import trio

from trmq.client.values.messages import Received, decode_intact
from trmq.errors import RemoteRefused, TrmqError
from trmq.wire import fastjson
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers import Header
from trmq.wire.headers.admin import QueryConsumeQueue
from trmq.wire.headers.pop import AckMessage, ChangeInvisibleTime, ChangeInvisibleTimeResponse
from trmq.wire.headers.pull import ViewMessage
from trmq.wire.headers.send import ConsumerSendMsgBack
from trmq.wire.keeping import ALIVE_MS, KEPT_MS_MAX, Lent
from trmq.wire.pop import real_topic

from .flow import Flow, Resume, quietly, run
from .http2 import STREAMS_MAX
from .links import Caller, Links, Own
from .receipts import Receipt
from .schema import Code
from .status import Refused, code_of

T = TypeVar("T")
LEASE_MS = ALIVE_MS
"""The invisible time of a push consumer's pop."""
ALIVE_S = ALIVE_MS / 1000 - 1
"""After its last call. The second that is left is for the way of its messages to the next consumer."""
ALIVE_S_OF = {"RUST": 65.0}
"""The other clients have a heartbeat every 10 s. Rust's has one every 30 s, and makes no other call while its listeners work."""
RENEW_BEFORE_S = 15.0
"""Before a lease ends."""
RENEWED_MAX = 50_000
"""Of one client. The official push consumers hold about 1,000 messages."""
_GONE = (ResponseCode.NO_MESSAGE, ResponseCode.TOPIC_NOT_EXIST, ResponseCode.MESSAGE_ILLEGAL, ResponseCode.INVALID_PARAMETER)


@attrs.define(eq=False)
class Loan:
    """One receive of a push consumer."""

    group: str
    topic: str
    broker: str
    attempt_id: str
    began: float
    repeated: bool = False
    """The client has asked with this attempt id again, so it got no response."""
    arrived: bool = False
    """The client has read the response before its deadline."""
    keys: list[tuple[str, str, str]] = attrs.Factory(list)
    """Of its messages in `Leases.renewed`."""
    confirmed: list[Lent] = attrs.Factory(list)
    """The messages of which the broker was told that they have arrived."""
    renewed_here: bool = False
    """Its broker cannot keep leases."""

    def arrive(self) -> None:
        self.arrived = True

    def is_held(self, now: float) -> bool:
        """Whether the client is known to have the messages, and may still keep them."""
        return self.arrived and not self.repeated and now <= self.began + KEPT_MS_MAX / 1000


@attrs.define(eq=False)
class Lease:
    group: str
    topic: str
    receipt: Receipt
    loan: Loan | None = None
    until: float = 0.0
    """When its invisible time ends."""
    retry_ms: int = 0
    """A push consumer's failure waits at least this long, also at a broker that does not know `trmq_retry`."""
    line: deque[Resume] | None = None
    """While a request about it is under way: the flows that wait for its next receipt."""


class Leases:
    def __init__(self, links: Links) -> None:
        self._links = links
        self.renewed: dict[tuple[str, str, str], Lease] = {}
        """A push consumer's leases that no broker keeps yet. By group, topic and first receipt."""
        self.alive_until = 0.0
        self.denied: set[str] = set()
        """The topics for which the client has lost its right."""
        self._loans: dict[tuple[str, str, int], Loan] = {}  # the last of each queue

    def alive_ms(self) -> int:
        return max(0, int((self.alive_until - trio.current_time()) * 1000))

    def begin(self, loan: Loan, queue_id: int) -> Loan | None:
        """Returns the queue's last loan if the new one repeats it."""
        queue = loan.topic, loan.broker, queue_id
        if (last := self._loans.pop(queue, None)) is not None and loan.attempt_id:
            last.repeated = last.attempt_id == loan.attempt_id
        if len(self._loans) >= STREAMS_MAX:
            del self._loans[next(iter(self._loans))]
        self._loans[queue] = loan
        return last if last is not None and last.repeated else None

    def settle(self, group: str, topic: str, receipt: str, act: Callable[[Lease], Flow[T]]) -> Flow[T]:
        """Let the client `act` on a message. That ends its renewals, unless the client will try again."""
        key = group, topic, receipt
        return self._alone(key, act, ends=True) if key in self.renewed else act(Lease(group, topic, Receipt.parse(receipt)))

    def _alone(self, key: tuple[str, str, str], act: Callable[[Lease], Flow[T]], *, ends: bool) -> Flow[T]:
        lease = self.renewed.get(key) or Lease(*key[:2], Receipt.parse(key[2]))
        while lease.line is not None:
            yield lease.line.append
        lease.line = deque()
        try:
            result = yield from act(lease)
        except TrmqError as error:
            self.end_turn(key, lease, ends=code_of(error) is Code.INVALID_RECEIPT_HANDLE)
            raise
        self.end_turn(key, lease, ends=ends)
        return result

    def end_turn(self, key: tuple[str, str, str], lease: Lease, *, ends: bool) -> None:
        """The request for which `lease.line` was set has its answer."""
        line, lease.line = lease.line or (), None
        if lease.loan is not None:  # a client that names a receipt has its response
            lease.loan.arrive()
        if ends:
            self.renewed.pop(key, None)
        for resume in line:
            resume(None)

    def renew(self, key: tuple[str, str, str], now: float) -> None:
        if (lease := self.renewed.get(key)) is None or lease.line is not None or now < lease.until - RENEW_BEFORE_S:
            return
        is_ours = lease.loan is not None and lease.loan.renewed_here and lease.loan.is_held(now) and lease.topic not in self.denied
        if is_ours and self.alive_until > max(now, lease.until):
            run(quietly(self._alone(key, partial(self.change, Own(), self.alive_ms(), False), ends=False)))
        elif now > lease.until + LEASE_MS / 1000:  # until then a late ack needs its newest handle
            del self.renewed[key]

    # --- requests

    def _ask(self, caller: Caller, lease: Lease, code: int, fields: Header) -> Flow[Command]:
        """A push consumer repeats a call for ever, unless it hears that the receipt is invalid."""
        try:
            return (yield from self._links.ask(caller, lease.topic, lease.receipt.handle.broker_name, code, fields))
        except RemoteRefused as error:
            if error.code in _GONE:
                raise Refused(Code.INVALID_RECEIPT_HANDLE, f"INVALID_RECEIPT_HANDLE: {error}") from None
            raise

    def ack(self, caller: Caller, lease: Lease, *, strict: bool = False) -> Flow[Command]:
        group, (handle, _, lite_topic) = lease.group, lease.receipt
        fields = AckMessage(group, real_topic(lease.topic, group, handle.flag), handle.queue_id, str(handle), handle.offset, lite_topic)
        fields.trmq_strict = (strict and lease.loan is None) or None
        return self._ask(caller, lease, RequestCode.ACK_MESSAGE, fields)

    def change(self, caller: Caller, invisible_ms: int, suspend: bool, lease: Lease, *, retry: bool = False) -> Flow[Receipt]:
        """With `suspend`, this delivery does not count as an attempt. With `retry`, the client may report a failure so."""
        group, (old, _, lite_topic) = lease.group, lease.receipt
        place = group, real_topic(lease.topic, group, old.flag), old.queue_id, str(old), old.offset
        fields = ChangeInvisibleTime(*place, invisible_ms, suspend or None, lite_topic, trmq_retry=retry or None)
        new = (yield from self._ask(caller, lease, RequestCode.CHANGE_MESSAGE_INVISIBLETIME, fields)).header(ChangeInvisibleTimeResponse)
        handle = old._replace(start_offset=old.offset, pop_ms=new.pop_time, invisible_ms=new.invisible_time, revive_qid=new.revive_qid)
        lease.receipt, lease.until = lease.receipt._replace(handle=handle), trio.current_time() + invisible_ms / 1000
        return lease.receipt

    def give_back(self, lease: Lease) -> Flow[None]:
        """For a message that no application will finish."""
        return quietly(self.change(Own(), 0, True, lease))

    def dead_letter(self, caller: Caller, message_id: str, lease: Lease) -> Flow[None]:
        """The change shows that the message is still lent with this receipt, and keeps it so."""
        if not (yield from self._is_stored(caller, message_id, lease)):
            raise Refused(Code.INVALID_RECEIPT_HANDLE, f"the receipt handle is not that of message {message_id[:80]}: receive it again")
        yield from self.change(caller, LEASE_MS, False, lease)
        fields = ConsumerSendMsgBack(lease.receipt.phy_offset, lease.group, -1, message_id, lease.topic, False, 0)
        yield from self._ask(caller, lease, RequestCode.CONSUMER_SEND_MSG_BACK, fields)
        yield from self.ack(caller, lease)

    def _is_stored(self, caller: Caller, message_id: str, lease: Lease) -> Flow[bool]:
        """The log offset comes from the client. A failover can give it to another message, and a body can look like a record."""
        handle, phy_offset, _ = lease.receipt
        topic = real_topic(lease.topic, lease.group, handle.flag)
        try:
            body = (yield from self._ask(caller, lease, RequestCode.VIEW_MESSAGE_BY_ID, ViewMessage(offset=phy_offset, topic=topic))).body
            for one in decode_intact(body, "", Received)[0]:
                if (one.queue.topic, one.message_id) == (topic, message_id):
                    asked = QueryConsumeQueue(topic=topic, queue_id=one.queue.queue_id, index=one.offset, count=1)
                    body = (yield from self._ask(caller, lease, RequestCode.QUERY_CONSUME_QUEUE, asked)).body
                    units = fastjson.loads(body or b"{}").get("queueData") or ()
                    return any(unit.get("physicOffset") == phy_offset for unit in units)
        except RemoteRefused as error:
            if error.code != ResponseCode.SYSTEM_ERROR:  # an offset without a record
                raise
        return False
