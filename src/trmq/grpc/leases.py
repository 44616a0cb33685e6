"""`Leases`: acks, changes of the invisible time, dead letters and renewals for the messages that one gRPC client has received.

A pop hides a message from the rest of its group for an *invisible time*. That is a *lease*: without an ack, the message is delivered again
when it ends. A *receipt* (receipt handle) names the lease. A change of the invisible time gives a new receipt, and invalidates the old one.

A simple consumer chooses its invisible time and handles its receipts itself, so the endpoint remembers nothing for it. A push consumer
names no invisible time, renews nothing, and always uses its first receipt. Its leases must last while it lives:

1. The endpoint pops for `LEASE_MS`, and puts each lease into `Leases.tracked`.
2. When the response is known to have arrived, `keeper` asks the broker to keep the leases. trmq's broker does, and they leave `tracked`.
3. Apache's broker cannot. The leases stay in `tracked`: `renew` extends them, and `settle` replaces the first receipt by the newest.

A lease is neither kept nor renewed if its response may have been lost or late. The client would live on without the message, which would
stay invisible for `KEPT_MS_MAX`, three hours.

A `Flow` is a generator that waits without a task: read `yield` and `yield from` as `await` (see `flow`).

Source: ref:grpc#6.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, TypeVar

import msgspec
import trio

from trmq.client.values.messages import Received, decode_intact
from trmq.errors import RemoteRefused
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
from trmq.wire.retry_policy import grpc_delay_ms

from .flow import Background, Flow, Resume, ignoring_errors
from .http2 import STREAMS_MAX
from .links import Caller, InternalCaller, Links
from .own_user import lacks_right
from .receipts import Receipt
from .schema import Code
from .status import ITEMS_MAX, Refused, code_of

T = TypeVar("T")
LEASE_MS = ALIVE_MS
"""The invisible time of a push consumer's pop."""
ALIVE_S = ALIVE_MS / 1000 - 1
"""How long a client counts as alive after its last call. It is a second less than `ALIVE_MS`, so that the messages of a dead client have
reached the next consumer within `ALIVE_MS`."""
ALIVE_S_OF = {"RUST": 65.0}
"""Exceptions by language. Most clients send a heartbeat every 10 s. Rust's sends one every 30 s, and makes no other call while its
listeners work."""
RENEW_BEFORE_S = 15.0
"""A lease is renewed from this long before its end. The session tries every 5 s, so a renewal that fails gets further tries."""
TRACKED_MAX = 50_000
"""Bounds the memory for the tracked leases of one client. The official push consumers hold about 1,000 messages."""
_INVALID_RECEIPT_CODES = (
    ResponseCode.NO_MESSAGE,
    ResponseCode.TOPIC_NOT_EXIST,
    ResponseCode.MESSAGE_ILLEGAL,
    ResponseCode.INVALID_PARAMETER,
)
"""The refusals of a broker after which the same receipt can never succeed."""


class PushReceive(msgspec.Struct, eq=False):
    """One receive of a push consumer: its messages, and whether its response has reached the client."""

    group: str
    topic: str
    broker: str
    attempt_id: str
    """The client's id for the receive. The client uses it again if it has got no messages. Empty if the client sends none."""
    began: float
    """When the receive began, in Trio's time."""
    retry_policy: Mapping[str, Any]
    """The consumer group's retry policy when the receive began."""
    repeated: bool = False
    """The client has asked with this attempt id again, so it did not get the messages. This overrides `arrived`."""
    arrived: bool = False
    """The client has read the response before its deadline: it has answered a ping that followed the response, or has used one of the
    receipts."""
    keys: list[tuple[str, str, str]] = []
    """The keys of its messages in `Leases.tracked`. A key stays here when its lease is removed there."""
    confirmed: list[Lent] = []
    """The messages of which the broker was told that they have arrived."""
    renewed_here: bool = False
    """Its broker has answered that it cannot keep leases, so this endpoint renews them."""

    def mark_arrived(self) -> None:
        """The callback of the response's watch (`when_in_time`): the client has answered the ping before the call's deadline."""
        self.arrived = True

    def client_has_messages(self, now: float) -> bool:
        """Whether the client is known to have the messages, and may still keep them."""
        return self.arrived and not self.repeated and now <= self.began + KEPT_MS_MAX / 1000


class Lease(msgspec.Struct, eq=False):
    """One delivered message. For a lease that is not tracked, the object is made from the client's receipt and serves one request."""

    group: str
    topic: str
    newest: Receipt | str
    """Its newest receipt. It stays the text that the client has got until `receipt` is read: an ack that comes soon needs no more."""
    receive: PushReceive | None = None
    """None for a simple consumer, and for a lease that is known only from the client's receipt."""
    until: float = 0.0
    """When its invisible time ends, in Trio's time."""
    retries: int = 0
    """How often the message was retried before this delivery."""
    waiters: list[Resume] | None = None
    """A lock. None if it is free. While a request about this lease is in flight: the flows that wait to send theirs."""

    @property
    def receipt(self) -> Receipt:
        """The newest receipt, parsed. After a renewal it differs from the one that the client has."""
        if isinstance(self.newest, str):
            self.newest = Receipt.parse(self.newest)
        return self.newest

    @property
    def retry_ms(self) -> int:
        """The group's retry delay, or 0 if it is unknown. A failed message stays invisible at least this long, also at a broker that does
        not know `trmq_retry`."""
        return 0 if self.receive is None else grpc_delay_ms(self.receive.retry_policy, self.retries)


class Leases:
    """Sends the requests about one client's leases, and tracks a push consumer's leases until a broker keeps them.

    At most one request about a tracked lease is in flight (`Lease.waiters`), because a change invalidates the receipt that a second request
    would carry.
    """

    def __init__(self, links: Links, background: Background) -> None:
        self._links = links
        self._background = background
        self.tracked: dict[tuple[str, str, str], Lease] = {}
        """A push consumer's leases that no broker keeps yet. By group, topic and first receipt."""
        self.alive_until = 0.0
        """Until when the client counts as alive, in Trio's time. The session moves it, and no renewal reaches beyond it."""
        self.denied: set[str] = set()
        """The topics that the client may no longer read. It cannot acknowledge their messages, so these are not renewed."""
        self._last_receives: dict[tuple[str, str, int], PushReceive] = {}
        """The latest receive of each queue, by topic, broker group and queue id. The oldest entry is first."""
        self._forwarded: dict[tuple[str, str], None] = {}
        """The latest dead letters that the client has asked for, each as its group and the client's receipt. The oldest is first."""

    def alive_ms(self) -> int:
        """For how much longer the client counts as alive. 0 if that time is over."""
        return max(0, int((self.alive_until - trio.current_time()) * 1000))

    def begin(self, receive: PushReceive, queue_id: int) -> PushReceive | None:
        """Record a new receive. If it repeats the queue's previous one, return that: its response never reached the client."""
        queue = receive.topic, receive.broker, queue_id
        if (last := self._last_receives.pop(queue, None)) is not None and receive.attempt_id:
            last.repeated = last.attempt_id == receive.attempt_id
        # The client chooses the queue ids, so the table needs a bound. One connection cannot have more receives open than this.
        if len(self._last_receives) >= STREAMS_MAX:
            del self._last_receives[next(iter(self._last_receives))]
        self._last_receives[queue] = receive
        return last if last is not None and last.repeated else None

    def settle(self, group: str, topic: str, receipt: str, act: Callable[[Lease], Flow[T]]) -> Flow[T]:
        """Run `act`, such as an ack, on the lease for which the client has `receipt`.

        A success ends the renewals, and so does an invalid receipt. After any other error they go on, because the client will try again.
        """
        key = group, topic, receipt
        return self._with_lock(key, act, ends=True) if key in self.tracked else act(Lease(group, topic, Receipt.parse(receipt)))

    def _with_lock(self, key: tuple[str, str, str], act: Callable[[Lease], Flow[T]], *, ends: bool) -> Flow[T]:
        """Run `act` under the lease's lock. With `ends`, a success also ends the tracking."""
        lease = self.tracked.get(key) or Lease(*key[:2], Receipt.parse(key[2]))
        # An ack may come while a renewal is in flight. The renewal invalidates the present receipt, so the broker would refuse the ack,
        # and deliver the message again. The ack waits for the new receipt.
        while lease.waiters is not None:
            yield lease.waiters.append
        lease.waiters = []
        try:
            result = yield from act(lease)
        except Exception as error:  # also after a bug, or the client's ack would wait for ever
            self.unlock(key, lease, ends=code_of(error) is Code.INVALID_RECEIPT_HANDLE)
            raise
        self.unlock(key, lease, ends=ends)
        return result

    def unlock(self, key: tuple[str, str, str], lease: Lease, *, ends: bool) -> None:
        """Release the lease's lock, because its request has ended. With `ends`, the lease is no longer tracked."""
        waiters = lease.waiters or ()
        lease.waiters = None
        # A client that uses a receipt has got the whole response, also if its answer to the ping was lost. So the other messages of
        # that receive may be kept.
        if lease.receive is not None:
            lease.receive.arrived = True
        if ends:
            self.tracked.pop(key, None)
        for resume in waiters:
            resume(None)

    def renew(self, key: tuple[str, str, str], now: float) -> None:
        """Extend a tracked lease that ends soon, or forget one that has long ended. The session calls this for each key at each tick."""
        if (lease := self.tracked.get(key)) is None or lease.waiters is not None or now < lease.until - RENEW_BEFORE_S:
            return
        receive = lease.receive
        may_renew = receive is not None and receive.renewed_here and receive.client_has_messages(now) and lease.topic not in self.denied
        # A renewal lasts only as long as the client counts as alive. So the lease of a client that has crashed ends by itself.
        client_outlives_lease = self.alive_until > max(now, lease.until)
        if may_renew and client_outlives_lease:
            self._background.start(self._with_lock(key, partial(self.change, InternalCaller(), self.alive_ms(), False), ends=False))
        elif now > lease.until + LEASE_MS / 1000:
            # The lease was remembered beyond its end for a slow client: its late ack has the first receipt, and needs the newest.
            del self.tracked[key]

    # --- requests

    def _request(self, caller: Caller, lease: Lease, code: int, fields: Header) -> Flow[Command]:
        """Send a request about a lease to its broker group, with retries."""
        try:
            return (yield from self._links.request_with_retry(caller, lease.topic, lease.receipt.handle.broker_name, code, fields))
        except RemoteRefused as error:
            # The message was delivered again, for example, or its topic was deleted. A push consumer repeats its call for ever, unless
            # it gets exactly this code.
            if error.code in _INVALID_RECEIPT_CODES:
                raise Refused(Code.INVALID_RECEIPT_HANDLE, f"INVALID_RECEIPT_HANDLE: {error}") from None
            raise

    def ack(self, caller: Caller, lease: Lease, *, strict: bool = False) -> Flow[Command]:
        """Acknowledge the message at its broker.

        With `strict`, the broker refuses a simple consumer's ack after the invisible time, as Apache's proxy does.
        """
        group = lease.group
        handle, _, lite_topic = lease.receipt
        fields = AckMessage(
            consumer_group=group,
            topic=real_topic(lease.topic, group, handle.flag),
            queue_id=handle.queue_id,
            extra_info=str(handle),
            offset=handle.offset,
            lite_topic=lite_topic,
        )
        fields.trmq_strict = (strict and lease.receive is None) or None
        return self._request(caller, lease, RequestCode.ACK_MESSAGE, fields)

    def change(self, caller: Caller, invisible_ms: int, suspend: bool, lease: Lease, *, retry: bool = False) -> Flow[Receipt]:
        """Make the message invisible for `invisible_ms` from now. Returns the new receipt, and stores it in `lease`.

        With `suspend`, this delivery does not count as an attempt. With `retry`, the change may be a push consumer's report of a failure:
        trmq's broker then waits at least for the group's retry delay.
        """
        group = lease.group
        old, _, lite_topic = lease.receipt
        fields = ChangeInvisibleTime(
            consumer_group=group,
            topic=real_topic(lease.topic, group, old.flag),
            queue_id=old.queue_id,
            extra_info=str(old),
            offset=old.offset,
            invisible_time=invisible_ms,
            suspend=suspend or None,
            lite_topic=lite_topic,
            trmq_retry=retry or None,
        )
        new = (yield from self._request(caller, lease, RequestCode.CHANGE_MESSAGE_INVISIBLETIME, fields)).header(
            ChangeInvisibleTimeResponse
        )
        handle = old._replace(start_offset=old.offset, pop_ms=new.pop_time, invisible_ms=new.invisible_time, revive_qid=new.revive_qid)
        lease.newest = lease.receipt._replace(handle=handle)
        lease.until = trio.current_time() + invisible_ms / 1000
        return lease.receipt

    def give_back(self, lease: Lease) -> Flow[None]:
        """Make a message visible at once, without counting this delivery. If that fails, it comes again when its lease ends.

        This is for a pop whose messages the client will not get: its call has ended meanwhile, for example, or it has lost its right.
        Such a lease was never in `tracked`. The messages of a lost response are not given back here: see `begin` and `keeper`.
        """
        # The invisible time is 0, with `suspend`.
        return ignoring_errors(self.change(InternalCaller(), 0, True, lease))

    def dead_letter(self, caller: Caller, message_id: str, lease: Lease, *, asked_with: str = "") -> Flow[None]:
        """Copy the message to the group's dead-letter topic, then acknowledge it. A crash in between repeats it, and loses nothing.

        `asked_with` is the receipt in the client's call, if there is one.
        """
        if not (yield from self._is_stored(caller, message_id, lease)):
            raise Refused(
                Code.INVALID_RECEIPT_HANDLE,
                f"the receipt handle is not that of message {message_id[:80]}, so the message was not moved to the dead-letter queue: "
                "receive it again",
            )
        # The request for the copy carries no receipt. So a client whose lease has ended could make a dead letter of a message that
        # another consumer has now. The change fails for such a receipt, and else keeps the lease for the two requests below.
        yield from self.change(caller, LEASE_MS, False, lease)
        # The delay level -1 means the dead-letter topic.
        fields = ConsumerSendMsgBack(
            offset=lease.receipt.phy_offset,
            group=lease.group,
            delay_level=-1,
            origin_msg_id=message_id,
            origin_topic=lease.topic,
            unit_mode=False,
            max_reconsume_times=0,
        )
        # A client repeats a slow call, and Apache's broker accepts a receipt that was used already. A second copy would be a duplicate
        # dead letter.
        if (lease.group, asked_with) not in self._forwarded:
            yield from self._request(caller, lease, RequestCode.CONSUMER_SEND_MSG_BACK, fields)
        if asked_with:
            self._forwarded[lease.group, asked_with] = None
            if len(self._forwarded) > ITEMS_MAX:
                del self._forwarded[next(iter(self._forwarded))]
        yield from self.ack(caller, lease)

    def _is_stored(self, caller: Caller, message_id: str, lease: Lease) -> Flow[bool]:
        """Whether the log offset in the receipt is that of this message. The broker copies whatever record it finds at that offset."""
        handle, phy_offset, _ = lease.receipt
        # The handle's flag says whether the message was popped from the topic itself or from a retry topic.
        topic = real_topic(lease.topic, lease.group, handle.flag)
        try:
            body = (
                yield from self._request(caller, lease, RequestCode.VIEW_MESSAGE_BY_ID, ViewMessage(offset=phy_offset, topic=topic))
            ).body
            # `[0]` is the list of the intact records. It is empty if the bytes are no record. The broker's name is not needed, hence "".
            for one in decode_intact(body, "", Received)[0]:
                # After a failover that lost the end of the log, another message may have this offset.
                if (one.queue.topic, one.message_id) == (topic, message_id):
                    # The offset comes from the client, and may point into a body that was forged to look like a record. Only a real
                    # record has an entry in a consume queue.
                    query = QueryConsumeQueue(topic=topic, queue_id=one.queue.queue_id, index=one.offset, count=1)
                    body = (yield from self._request(caller, lease, RequestCode.QUERY_CONSUME_QUEUE, query)).body
                    units = fastjson.loads(body or b"{}").get("queueData") or ()
                    return any(unit.get("physicOffset") == phy_offset for unit in units)
        except RemoteRefused as error:
            # An endpoint beside an application signs with that application's Normal user (see `own_user`), which may not send these
            # requests. The check is not needed then: for such a user, the broker itself copies only a real record of a topic that the
            # user may read.
            if lacks_right(error):
                return True
            # A broker answers SYSTEM_ERROR if no record begins at the offset.
            if error.code != ResponseCode.SYSTEM_ERROR:
                raise
        return False
