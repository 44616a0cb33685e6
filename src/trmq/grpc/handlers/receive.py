"""ReceiveMessage: a pop at one broker group.

A push consumer keeps a receive open for each broker group. A simple consumer has only one, so its receive also tries the others.

Source: ref:grpc#6.
"""

from __future__ import annotations

import hashlib
import logging
import math
from copy import copy
from functools import partial

import trio

from trmq import kernel
from trmq.client.pop.lite_requests import LiteRequests, Wanted
from trmq.client.pop.pop_requests import PopRequests, entries_of
from trmq.client.values.delivery import Delivery
from trmq.errors import MessageIllegal, RemoteRefused, TrmqError
from trmq.grpc import schema as pb
from trmq.grpc.flow import Flow, quietly, run
from trmq.grpc.http2 import Call, framed
from trmq.grpc.leases import LEASE_MS, RENEWED_MAX, Lease, Loan
from trmq.grpc.links import PATIENCE_S, WAY_S, Caller, Own, is_passing
from trmq.grpc.messages import fill, translator
from trmq.grpc.receipts import Receipt
from trmq.grpc.schema import Code, MessageType, ms_of
from trmq.grpc.session import Session
from trmq.grpc.status import OK, Refused
from trmq.grpc.topics import Topic
from trmq.message import COMPRESSED, DLQ_PREFIX
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.pop import FROM_LAST, PopMessage, PopMessageResponse
from trmq.wire.limits import CONSUME_RATE, TURN_WAIT_S
from trmq.wire.lite import BIND_TOPIC, PopLiteMessage
from trmq.wire.pop import ATTEMPT_CHARS_MAX, MESSAGES_MAX, PLAIN
from trmq.wire.retry_policy import grpc_delay_ms

from .lite import restore_subscriptions
from .routes import ANY_QUEUE
from .settle import invisible_ms_of

log = logging.getLogger("trmq.grpc")

IN_PLACE_BYTES_MAX = 512 << 10
"""A larger body, or a compressed one, gets its digest in a thread."""
NOTHING = pb.ReceiveMessageResponse(status=pb.Status(code=Code.MESSAGE_NOT_FOUND, message="no new message"))
FOUND = pb.ReceiveMessageResponse(status=OK)
_FRAMED_FOUND = framed(FOUND)
ONE_AT_A_TIME = ("GO", "RUST", "CPP")
"""After a failure in an orderly batch, these push consumers go on with the rest, or retry for ever."""
BUSY_WAIT_S = 5.0
"""The `close` of a push consumer waits for its receives, so only an idle one has them held for its whole long polling time."""
ROUND_S = 1.0
"""A simple consumer waits this long at one broker group, before the others are asked again."""
_EMPTY = (ResponseCode.POLLING_TIMEOUT, ResponseCode.PULL_NOT_FOUND, ResponseCode.NO_MESSAGE)


def receive_message(session: Session, call: Call, topic: Topic, request: pb.ReceiveMessageRequest) -> Flow[pb.ReceiveMessageResponse]:
    return session.work(_receive(session, call, topic, request))


def _receive(session: Session, call: Call, topic: Topic, request: pb.ReceiveMessageRequest) -> Flow[pb.ReceiveMessageResponse]:
    if len(session.leases.renewed) >= RENEWED_MAX:
        raise Refused(Code.TOO_MANY_REQUESTS, f"the client holds {RENEWED_MAX} messages: finish some first")
    session.receiving.add(call)
    try:
        found = yield from Search(session, call, topic, request).run()
    finally:
        session.receiving.remove(call)
    if found is None:
        return NOTHING
    receive, popped = found
    session.got_message_at = trio.current_time()
    try:  # the user may have lost a right during the wait
        session.require_sub(call, (yield from session.shared.access.user_of(call)), topic.name, request.group.name)
    except TrmqError:
        receive.give_back(popped)
        raise
    if not call.open or session.leaving:
        receive.give_back(popped)
    elif receive.deliver_plain(popped) or (yield from receive.deliver(popped)):
        return pb.ReceiveMessageResponse(delivery_timestamp=pb.time_of(session.shared.instance.host.wall_ms()))
    return NOTHING


class Search:
    """Chooses the broker groups at which a call pops, and for how long."""

    def __init__(self, session: Session, call: Call, topic: Topic, request: pb.ReceiveMessageRequest) -> None:
        self._session, self._call, self._topic, self._request = session, call, topic, request
        self._receives: dict[str, Receive] = {}
        self._refusing: set[str] = set()
        """The broker groups that could not serve this call. A slave serves no orderly group, and no lite topic."""
        now = trio.current_time()
        named = request.HasField("long_polling_timeout")  # older clients only add it to their deadline
        wait_s = ms_of(request.long_polling_timeout) / 1000 if named else call.deadline - now - session.request_timeout_s
        longest_s = BUSY_WAIT_S if request.auto_renew and not session.is_idle else PATIENCE_S
        self._until = min(now + min(wait_s, longest_s), call.deadline - WAY_S)

    def run(self) -> Flow[tuple[Receive, Command] | None]:
        topics, topic = self._session.shared.topics, self._topic
        if (named := self._request.message_queue.broker.name) not in topic.brokers:  # the client's route may be older
            named = topics.any_broker(topic)
        if self._request.auto_renew or len(topic.brokers) <= 1:
            return (yield from self._pop(named, self._call, self._until))
        readable = topic.readable_brokers
        for number in range(1 + max(0, math.ceil((self._until - trio.current_time()) / ROUND_S))):
            live = sorted(filter(self._may_lend, readable), key=lambda broker: broker < named)
            if not live:
                return (yield from self._pop(named, self._call, self._until))
            found = yield from self._round(live, min(self._until, trio.current_time() + ROUND_S) if number else 0)
            if found or trio.current_time() >= self._until or not self._call.open:
                return found
        return None

    def _may_lend(self, broker: str) -> bool:
        if self._session.shared.topics.is_up(self._topic.name, broker):
            return True
        return broker not in self._refusing and self._session.links.stand_in(self._topic.name, broker) is not None

    def _round(self, live: list[str], until: float) -> Flow[tuple[Receive, Command] | None]:
        """Only the first group holds the pop, and only its refusal ends the call. The client names each other one in its turn."""
        for broker in live:
            if not self._call.open or self._session.leaving or (broker != live[0] and self._lacks_time_for_a_turn()):
                break
            try:
                if found := (yield from self._pop(broker, Own(), until if broker == live[0] else 0)):
                    return found
            except TrmqError as error:
                if is_passing(error, repeatable=True):
                    self._refusing.add(broker)
                elif broker == live[0]:
                    raise
        return None

    def _lacks_time_for_a_turn(self) -> bool:
        """A broker holds each pop of a limited group for a while, also one that does not wait for messages."""
        is_limited = any(receive.is_limited for receive in self._receives.values())
        return is_limited and trio.current_time() + TURN_WAIT_S + WAY_S > self._call.deadline

    def _pop(self, broker: str, caller: Caller, until: float) -> Flow[tuple[Receive, Command] | None]:
        if (receive := self._receives.get(broker)) is None:
            group = yield from self._session.group_config(caller, self._topic.name, broker, self._request.group.name)
            _warn_of_disorder(self._topic, group)
            receive = self._receives[broker] = Receive(self._session, self._call, self._request, broker, group)
        popped = yield from receive.pop(caller, until)
        return None if popped is None else (receive, popped)


def _warn_of_disorder(topic: Topic, group: SubscriptionGroupConfig) -> None:
    if topic.types == (MessageType.FIFO,) and not group.consume_message_orderly and (name := group.group_name) not in topic.unordered:
        topic.unordered.add(name)
        log.warning("group %s gets the FIFO topic %s in any order: for order, run `trmq group create %s --orderly`", name, topic.name, name)


def _shortened(attempt_id: str) -> str:
    return attempt_id if len(attempt_id) <= ATTEMPT_CHARS_MAX else hashlib.sha256(attempt_id.encode()).hexdigest()


class Receive:
    def __init__(
        self, session: Session, call: Call, request: pb.ReceiveMessageRequest, broker: str, group: SubscriptionGroupConfig
    ) -> None:
        self._session, self._call, self._request, self._broker, self._group = session, call, request, broker, group
        self._instance, self._topic = session.shared.instance, request.message_queue.topic.name
        self._lite, self.is_limited = BIND_TOPIC in group.attributes, CONSUME_RATE in group.attributes
        self._counts_attempts = not (session.limits_attempts[broker] or self._topic.startswith(DLQ_PREFIX))
        wanted, orderly = session.subscribe(group.group_name, self._topic, request.filter_expression), group.consume_message_orderly
        self._tags = wanted.tags_set
        least_ms = session.shared.config.min_invisible_time_mills_for_recv
        overtakes = orderly and request.auto_renew and session.language in ONE_AT_A_TIME
        attempt_id = _shortened(request.attempt_id)
        self._asked = PopMessage(
            group.group_name,
            self._topic,
            request.message_queue.id if orderly and request.auto_renew else ANY_QUEUE,
            min(max(1, request.batch_size), 1 if overtakes else MESSAGES_MAX),
            LEASE_MS if request.auto_renew else invisible_ms_of(request.invisible_duration, least_ms),
            poll_time=0,
            init_mode=FROM_LAST,
            exp_type=wanted.expression_type,
            exp=wanted.sub_string,
            order=orderly,
            attempt_id=attempt_id or self._instance.new_key() if orderly else None,
            trmq_holder=session.keeper.holder if request.auto_renew else None,
        )
        session.keeper.pushes = session.keeper.pushes or request.auto_renew
        self._loan: Loan | None = None
        if request.auto_renew:
            self._loan = Loan(group.group_name, self._topic, broker, attempt_id, call.channel.now)
            if (lost := session.leases.begin(self._loan, self._asked.queue_id)) is not None and lost.confirmed:
                session.keeper.report(lost)

    def pop(self, caller: Caller, until: float) -> Flow[Command | None]:
        try:
            return (yield from self._session.links.insist(caller, self._topic, partial(self._attempt, until)))
        except TrmqError as error:
            if self._session.leaving or (isinstance(error, RemoteRefused) and error.code in _EMPTY):
                return None
            raise

    def _messages(self, answer: Command) -> list[Delivery]:
        group = self._group.group_name
        reader = (
            LiteRequests(self._instance, group, Delivery, Wanted(self._topic))
            if self._lite
            else PopRequests(self._instance, group, Delivery)
        )
        return reader.read(self._broker, self._asked, answer)[0]

    def _attempt(self, until: float) -> Flow[Command]:
        """After a lost answer, an orderly pop with the same attempt id gets the same messages."""
        session, asked = self._session, self._asked
        if not self._call.open:  # the client may have repeated its attempt elsewhere, and this pop would take those messages away
            raise RemoteRefused(ResponseCode.POLLING_TIMEOUT, "the receive has ended")
        asked.poll_time = max(0, int((until - trio.current_time()) * 1000))  # no born time: Apache would compare it with its own clock
        if not self._lite:
            return (yield from session.links.request(self._topic, self._broker, RequestCode.POP_MESSAGE, asked))
        yield from restore_subscriptions(session, self._topic, self._broker, asked.consumer_group)
        times = asked.invisible_time, asked.poll_time
        fields = PopLiteMessage(session.client_id, asked.consumer_group, self._topic, asked.max_msg_nums, *times, 0, asked.trmq_holder)
        return (yield from session.links.request(self._topic, self._broker, RequestCode.POP_LITE_MESSAGE, fields))

    def lease(self, message: Delivery) -> Lease:
        receipt = Receipt(message.handle, message.phy_offset, message.lite_topic if self._lite else None)
        return Lease(self._group.group_name, self._topic, receipt, self._loan)

    def give_back(self, answer: Command) -> None:
        """An orderly pop that the client has repeated has the same messages as its repetition, which may be at work on them."""
        if not (self._asked.order and self._loan is not None and self._loan.repeated):
            for message in self._messages(answer):
                run(self._session.work(self._session.leases.give_back(self.lease(message))))

    def _is_due(self, message: Delivery) -> bool:
        """A broker compares only the hash of a tag, and Apache's leaves the last attempt to its proxy. The clients check neither."""
        if self._tags and not self._lite and message.tag not in self._tags:
            run(quietly(self._session.leases.ack(Own(), self.lease(message))))
        elif message.reconsume_times > self._group.retry_max_times >= 0 and self._counts_attempts:
            run(quietly(self._session.leases.dead_letter(Own(), message.message_id, self.lease(message))))
        else:
            return True
        return False

    def deliver_plain(self, answer: Command) -> bool:
        """The fast path of `deliver`. It takes all messages of the answer, or none."""
        if not kernel.compiled or self._lite or self._topic[0] == "%" or not 0 < len(answer.body) <= IN_PLACE_BYTES_MAX:
            return False
        head, starts = answer.header(PopMessageResponse), dict[int, str]()
        if "qo" in (head.order_count_info or ""):  # these counts replace those of the records
            return False
        for (flag, queue), start in entries_of(head.start_offset_info).items():
            if flag != PLAIN or not queue.isdecimal():
                return False
            starts[int(queue)] = f"{start} {head.pop_time} {head.invisible_time} {head.revive_qid} {flag} {self._broker} {queue}"
        retries_max = self._group.retry_max_times if self._counts_attempts and self._group.retry_max_times >= 0 else 1 << 30
        done = translator().deliver(answer.body, self._request.message_queue.topic.SerializeToString(), starts, self._tags, retries_max)
        if done is None:
            return False
        self._call.put_framed(_FRAMED_FOUND + done[0])
        for receipt, retries in done[1] if self._request.auto_renew else ():
            self._renew(receipt, Lease(self._group.group_name, self._topic, Receipt.parse(receipt), self._loan), retries)
        return True

    def deliver(self, answer: Command) -> Flow[bool]:
        """Whether a message was due. One that cannot be unpacked stays unacknowledged, until it is a dead letter."""
        if not (messages := list(filter(self._is_due, self._messages(answer)))):
            return False
        call, topic, ready, leases = self._call, self._request.message_queue.topic, [FOUND], list[tuple[str, Lease, int]]()
        for message in messages:
            response, lease = pb.ReceiveMessageResponse(), self.lease(message)
            if message.sys_flag & COMPRESSED or message.size > IN_PLACE_BYTES_MAX:
                call.put(*ready)
                ready, work = [], partial(fill, response.message, copy(message), topic)  # only the copy keeps the unpacked body
                try:
                    system = yield from self._session.shared.tasks.wait(partial(self._instance.host.calculate, work))
                except MessageIllegal as error:
                    log.warning("group %s does not get %r: %s", lease.group, message, error)
                    if self._asked.order or self._lite:
                        break
                    continue
            else:
                system = fill(response.message, message, topic)
            system.receipt_handle = receipt = str(lease.receipt)
            if self._request.auto_renew:
                leases.append((receipt, lease, message.reconsume_times))
            ready.append(response)
        call.put(*ready)
        for one in leases:
            self._renew(*one)
        return True

    def _renew(self, receipt: str, lease: Lease, retries: int) -> None:
        if self._call.open and self._loan is not None:
            self._call.when_in_time(self._loan.arrive)
            lease.until = trio.current_time() + LEASE_MS / 1000
            lease.retry_ms = grpc_delay_ms(self._group.group_retry_policy, retries)
            self._session.leases.renewed[key := (lease.group, lease.topic, receipt)] = lease
            self._loan.keys.append(key)
            self._session.keeper.report(self._loan)
