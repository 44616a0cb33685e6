"""ReceiveMessage: the endpoint pops messages at a broker, with long polling, and streams them to the gRPC client.

A pop gives a *lease* on each message: it is invisible to the rest of the consumer group until an ack, or until its invisible time ends.
Each delivery counts as an attempt, and too many attempts make a dead letter. So messages that were popped for a client that cannot get
them any more are *given back*: they become visible at once, and that delivery does not count.

`broker` is the name of a broker group, a master with its slaves. There are two kinds of consumers:

* A push consumer (`request.auto_renew`) keeps a receive open for each broker group. Its leases last while it lives (`leases`, `keeper`).
* A simple consumer chooses its invisible time. It has only one receive open, so that receive also tries the other broker groups.
  Otherwise it would wait at an empty or dead broker group while another has a backlog.

`Search` chooses the broker groups for one call, and `Receive` pops at one of them and delivers. An *orderly* consumer group gets the
messages of a queue in order. A *lite* group reads lite topics, many small ordered streams inside one topic.

A `Flow` is a generator that waits without a task: read `yield from` as `await`, and `start` as starting a task (see `flow`).

Source: ref:grpc#6.
"""

from __future__ import annotations

import hashlib
import logging
import math
from copy import copy
from functools import partial

import trio
from msgspec.structs import replace

from trmq import kernel
from trmq.client.pop.lite_requests import LiteRequests, Wanted
from trmq.client.pop.pop_requests import PopRequests
from trmq.client.values.delivery import Delivery
from trmq.errors import ConnectionLost, MessageIllegal, RemoteRefused, TrmqError
from trmq.grpc import schema as pb
from trmq.grpc.flow import Flow
from trmq.grpc.http2 import Call, framed
from trmq.grpc.leases import LEASE_MS, TRACKED_MAX, Lease, PushReceive
from trmq.grpc.links import DEADLINE_MARGIN_S, WAIT_MAX_S, Caller, InternalCaller, is_transient
from trmq.grpc.messages import fill, translator
from trmq.grpc.receipts import Receipt
from trmq.grpc.receive_plan import ReceivePlan
from trmq.grpc.receive_request import ReceiveRequest
from trmq.grpc.schema import Code
from trmq.grpc.session import ClientSession
from trmq.grpc.status import OK, Refused
from trmq.grpc.ticker import on_grid
from trmq.grpc.topics import Topic
from trmq.message import COMPRESSED, DLQ_PREFIX
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.hand_over import refusal_of
from trmq.wire.headers.pop import FROM_LAST, PopMessage, PopMessageResponse
from trmq.wire.limits import CONSUME_RATE, TURN_WAIT_S
from trmq.wire.lite import BIND_TOPIC, PopLiteMessage
from trmq.wire.pop import ATTEMPT_CHARS_MAX, MESSAGES_MAX

from .lite import restore_subscriptions
from .routes import ANY_QUEUE
from .settle import checked_invisible_ms

log = logging.getLogger("trmq.grpc")

INLINE_BYTES_MAX = 512 << 10
"""A larger body, or a compressed one, is unpacked and hashed in a thread, so that it does not delay the event loop."""
NOTHING = pb.ReceiveMessageResponse(status=pb.Status(code=Code.MESSAGE_NOT_FOUND, message="no new message"))
FOUND = pb.ReceiveMessageResponse(status=OK)
ANY_RETRIES = (1 << 31) - 1
"""As `ReceivePlan.retries_max`, it means that the endpoint makes no dead letters."""
SINGLE_MESSAGE_LANGUAGES = ("GO", "RUST", "CPP")
"""In an orderly group, the push consumers of these languages get one message for each receive. After a failure within a batch they would
go on with the rest, which breaks the order, or retry for ever."""
BUSY_WAIT_S = 5.0
"""The longest long polling of a push consumer that has had messages lately. Its `close` waits for its receives, so only an idle one gets
the whole time that it asks for."""
POLL_SLICE_S = 1.0
"""A simple consumer waits this long at one broker group, before the others are asked again."""
_EMPTY = (ResponseCode.POLLING_TIMEOUT, ResponseCode.PULL_NOT_FOUND, ResponseCode.NO_MESSAGE)
"""The refusals of a pop that only mean that there is no message."""


def receive_message(session: ClientSession, call: Call, topic: Topic, request: ReceiveRequest) -> Flow[pb.ReceiveMessageResponse | None]:
    """The ordinary handler of ReceiveMessage. Its fast path is in `repeats`."""
    # A stop of the endpoint waits for this flow, so that it can give back what it has popped.
    return session.work(_receive(session, call, topic, request))


def _receive(session: ClientSession, call: Call, topic: Topic, request: ReceiveRequest) -> Flow[pb.ReceiveMessageResponse | None]:
    """Write the messages to `call` and end it. If there are none, return the response that says so."""
    if len(session.leases.tracked) >= TRACKED_MAX:
        raise Refused(
            Code.TOO_MANY_REQUESTS, f"the client has {TRACKED_MAX} unacknowledged messages, which is the limit: acknowledge some first"
        )
    search = Search(session, call, topic, request).run()
    session.begin_receive(call)
    return (yield from respond(session, call, search))


def respond(session: ClientSession, call: Call, search: Flow[tuple[Receive, Command] | None]) -> Flow[pb.ReceiveMessageResponse | None]:
    """Wait for `search`, then deliver its messages, or give them back if the client cannot get them.

    Call `ClientSession.begin_receive` first. Returns None if this has ended the call, or else the response that says there is no message.
    """
    try:
        found = yield from search
    finally:
        session.end_receive(call)
    if found is None:
        return NOTHING
    receive, popped = found
    request = receive.plan.request
    if session.is_idle_at(trio.current_time()):
        # An idle consumer's connection may be read late (`Channel.rest`), so a cancellation of this call may still be unread. Let the
        # connection's reader run first.
        yield from session.shared.tasks.wait(trio.lowlevel.checkpoint, (session, "read"))
    session.got_message_at = trio.current_time()
    # An operator may have revoked the user's right during the long polling. The check at the start of the call is too old.
    try:
        session.require_sub(call, (yield from session.shared.access.user_of(call)), request.topic, request.group)
    except TrmqError:
        receive.give_back(popped)
        raise
    if not call.open or session.leaving:
        # The client has cancelled the call or shut down, or a stop of the endpoint has ended the call, while the pop was waiting.
        # The messages would else stay invisible for their whole time, and lose an attempt.
        receive.give_back(popped)
    elif receive.deliver_plain(popped, trio.current_time()) or (yield from receive.deliver(popped)):
        return None
    return NOTHING


def polling_end(session: ClientSession, call: Call, request: ReceiveRequest, now: float) -> float:
    """Return when the long polling of this receive ends, in Trio's time."""
    # Older clients do not send their long polling time. They add it to their request timeout, so the deadline reveals it.
    wait_s = call.deadline - now - session.request_timeout_s if request.wait_ms is None else request.wait_ms / 1000
    is_idle = request.auto_renew and session.is_idle_at(now)
    longest_s = BUSY_WAIT_S if request.auto_renew and not is_idle else WAIT_MAX_S
    until = min(now + wait_s, now + longest_s, call.deadline - DEADLINE_MARGIN_S)
    # Rounded to the ticker's grid, the receives of many idle consumers end, and come again, together. So the process wakes less often.
    return on_grid(until) if is_idle and until > now + BUSY_WAIT_S else until


class Search:
    """Chooses the broker groups at which a call pops, and for how long."""

    def __init__(self, session: ClientSession, call: Call, topic: Topic, request: ReceiveRequest) -> None:
        self._session = session
        self._call = call
        self._topic = topic
        self._request = request
        self._receives: dict[str, Receive] = {}
        """By broker group."""
        self._failed: set[str] = set()
        """The broker groups whose pop has failed with a transient error. This call does not ask their slaves again: a slave that stands in
        for its master refuses each pop of an orderly or a lite group."""
        self._until = polling_end(session, call, request, trio.current_time())

    def run(self) -> Flow[tuple[Receive, Command] | None]:
        """Return the first answer that has messages, with the `Receive` that popped them. None if the time ends without any."""
        topics = self._session.shared.topics
        topic = self._topic
        if (named := self._request.broker) not in topic.brokers:
            # The client's route is stale: the topic is no longer on the broker group that it names.
            named = topics.any_broker(topic)
        if self._request.auto_renew or len(topic.brokers) <= 1:
            return self._pop(named, self._call, self._until)
        return self._pop_in_passes(named)

    def _pop_in_passes(self, named: str) -> Flow[tuple[Receive, Command] | None]:
        """Pop at all broker groups again and again, until one has messages or the time ends. The client has `named` one of them."""
        readable = self._topic.readable_brokers
        for number in range(1 + max(0, math.ceil((self._until - trio.current_time()) / POLL_SLICE_S))):
            # The broker group that the client has named comes first, if it is available.
            available = sorted(filter(self._is_available, readable), key=lambda broker: broker < named)
            if not available:
                # No broker group is available. This pop retries until the call's deadline, so it is served if a master returns.
                return (yield from self._pop(named, self._call, self._until))
            # The first pass waits nowhere, so a backlog at any broker group is found at once.
            found = yield from self._pop_at_each(available, min(self._until, trio.current_time() + POLL_SLICE_S) if number else 0)
            if found or trio.current_time() >= self._until or not self._call.open:
                return found
        return None

    def _is_available(self, broker: str) -> bool:
        """Whether the broker group can serve a pop: its master is up, or a slave stands in for it."""
        if self._session.shared.topics.is_up(self._topic.name, broker):
            return True
        return broker not in self._failed and self._session.links.stand_in(self._topic.name, broker) is not None

    def _pop_at_each(self, available: list[str], until: float) -> Flow[tuple[Receive, Command] | None]:
        """Pop once at each broker group, until one has messages. Only the pop at the first one waits for messages, up to `until`."""
        for broker in available:
            if not self._call.open or self._session.leaving or (broker != available[0] and self._lacks_time_for_rate_limit()):
                break
            try:
                if found := (yield from self._pop(broker, InternalCaller(), until if broker == available[0] else 0)):
                    return found
            except TrmqError as error:
                if is_transient(error):
                    # The master has died or is handing over. A retry there would keep the client from the other groups' messages.
                    self._failed.add(broker)
                elif broker == available[0]:
                    # A lasting refusal, such as an unknown consumer group, ends the call only if it comes from the first broker group.
                    # The client names each broker group in turn, so it learns of each refusal, and still gets the others' messages.
                    raise
        return None

    def _lacks_time_for_rate_limit(self) -> bool:
        """Whether one more pop could be answered after the call's deadline.

        If the consumer group has a rate limit, a broker may hold a pop for `TURN_WAIT_S`, even one that does not wait for messages.
        """
        is_rate_limited = any(CONSUME_RATE in receive.plan.group.attributes for receive in self._receives.values())
        return is_rate_limited and trio.current_time() + TURN_WAIT_S + DEADLINE_MARGIN_S > self._call.deadline

    def _pop(self, broker: str, caller: Caller, until: float) -> Flow[tuple[Receive, Command] | None]:
        """Pop at one broker group, with long polling up to `until`, and retries up to the deadline of `caller`.

        None if no message came.
        """
        if (receive := self._receives.get(broker)) is None:
            group = yield from self._session.group_config(caller, self._topic.name, broker, self._request.group)
            plan = plan_of(self._session, self._topic, self._request, broker, group)
            receive = self._receives[broker] = Receive(self._session, self._call, plan, self._request.attempt_id)
        return (yield from receive.pop(caller, until))


def plan_of(session: ClientSession, topic: Topic, request: ReceiveRequest, broker: str, group: SubscriptionGroupConfig) -> ReceivePlan:
    """Make the plan for a request at one broker group: the header of its pops, and the limit of a message's retries.

    This also tells the session the client's subscription, and whether the client is a push consumer. Raises `Refused`.
    """
    _warn_of_disorder(topic, group)
    subscription = session.subscribe(group.group_name, request.topic, request.filter_type, request.expression)
    orderly = group.consume_message_orderly
    least_ms = session.shared.config.min_invisible_time_mills_for_recv
    needs_single_message = orderly and request.auto_renew and session.language in SINGLE_MESSAGE_LANGUAGES
    # The pop carries no born time. Apache's broker would compare it with its own clock, and refuse a short pop if that is ahead.
    header = PopMessage(
        group.group_name,
        request.topic,
        request.queue_id if orderly and request.auto_renew else ANY_QUEUE,
        min(max(1, request.batch_size), 1 if needs_single_message else MESSAGES_MAX),
        LEASE_MS if request.auto_renew else checked_invisible_ms(request.invisible_ms, least_ms),
        poll_time=0,
        init_mode=FROM_LAST,
        exp_type=subscription.expression_type,
        exp=subscription.sub_string,
        order=orderly,
        trmq_holder=session.keeper.holder if request.auto_renew else None,
    )
    session.keeper.is_push_consumer = session.keeper.is_push_consumer or request.auto_renew
    # trmq's broker makes the dead letters itself, and a dead letter does not become one again.
    makes_dead_letters = group.retry_max_times >= 0 and not (session.limits_attempts[broker] or request.topic.startswith(DLQ_PREFIX))
    retries_max = min(group.retry_max_times, ANY_RETRIES) if makes_dead_letters else ANY_RETRIES
    return ReceivePlan(request, broker, group, subscription, header, BIND_TOPIC in group.attributes, retries_max)


def _warn_of_disorder(topic: Topic, group: SubscriptionGroupConfig) -> None:
    """Log once that an operator's settings let a group read a FIFO topic in any order."""
    if topic.is_fifo and not group.consume_message_orderly and (name := group.group_name) not in topic.unordered:
        topic.unordered.add(name)
        log.warning(
            "consumer group %s gets the FIFO topic %s in any order: for order, run `trmq group create %s --orderly`", name, topic.name, name
        )


def _outcome(answers: list[Command | ConnectionLost]) -> Flow[Command]:
    """Return or raise an answer that has arrived already, as `Links.request` would.

    The answer is taken from a list, because a variable and its error would form a reference cycle.
    """
    answer: Command = yield lambda resume: resume(answers.pop())
    if answer.code:
        raise refusal_of(answer)
    return answer


class Receive:
    """The pops of one call at one broker group, and the delivery of their messages.

    A client that has got no messages repeats its receive with the same *attempt id*. For an orderly group the broker then returns the
    same messages again. Otherwise their queue would be blocked until their leases end.
    """

    __slots__ = ("_attempt_id", "_call", "_push_receive", "_session", "answers", "plan")

    def __init__(self, session: ClientSession, call: Call, plan: ReceivePlan, attempt_id: str) -> None:
        self._session = session
        self._call = call
        self.plan = plan
        self.answers: list[Command | ConnectionLost] | None = None
        """The answer to a pop of the fast path (`repeats`), if the fast path leaves it to `pop`. It counts as the first attempt."""
        if len(attempt_id) > ATTEMPT_CHARS_MAX:  # too long for a broker; equal ids stay equal
            attempt_id = hashlib.sha256(attempt_id.encode()).hexdigest()
        header = plan.header
        self._attempt_id = attempt_id or session.shared.instance.new_key() if header.order else None
        self._push_receive: PushReceive | None = None
        """None for a simple consumer."""
        if plan.request.auto_renew:
            policy = plan.group.group_retry_policy
            self._push_receive = PushReceive(
                group=header.consumer_group,
                topic=header.topic,
                broker=plan.broker,
                attempt_id=attempt_id,
                began=call.channel.now,
                retry_policy=policy,
            )
            if (lost := session.leases.begin(self._push_receive, header.queue_id)) is not None and lost.confirmed:
                # The broker was told that the previous response had arrived, but it only reached a balancer: the client asks again.
                # The keeper withdraws the confirmation. Otherwise those messages would stay invisible for hours.
                session.keeper.queue_report(lost)

    def header(self, wait_s: float) -> PopMessage:
        """Return the header of a pop that the broker may hold for `wait_s`."""
        return replace(self.plan.header, poll_time=int(wait_s * 1000) if wait_s > 0 else 0, attempt_id=self._attempt_id)

    def pop(self, caller: Caller, until: float) -> Flow[tuple[Receive, Command] | None]:
        """Pop with long polling up to `until`, and retry during a failover. None if there is no message."""
        try:
            return self, (yield from self._session.links.retry(caller, self.plan.header.topic, partial(self._attempt, until)))
        except TrmqError as error:
            is_empty = isinstance(error, RemoteRefused) and error.code in _EMPTY
            # When a client shuts down, its session closes the connections under its waiting pops. That is no error to report.
            if is_empty or self._session.leaving:
                return None
            raise

    def _messages(self, answer: Command) -> list[Delivery]:
        """Decode the messages in the answer to a pop."""
        plan = self.plan
        instance = self._session.shared.instance
        group = plan.header.consumer_group
        topic = plan.header.topic
        reader = LiteRequests(instance, group, Delivery, Wanted(topic)) if plan.is_lite else PopRequests(instance, group, Delivery)
        return reader.read(plan.broker, self.header(0), answer)[0]

    def _attempt(self, until: float) -> Flow[Command]:
        """Send one pop. If its answer is lost, the messages come again: at once in an orderly group, else when their leases end."""
        if self.answers:
            return _outcome(self.answers)
        if not self._call.open:
            # The client gave up while this endpoint was waiting, and may have repeated its attempt id at another one. This pop would
            # get the same messages and give them back, so a second consumer would get them while the client works on them.
            raise RemoteRefused(
                ResponseCode.POLLING_TIMEOUT, "the receive has ended at the client, so the proxy pops no more messages for it"
            )
        header = self.header(until - trio.current_time())
        if self.plan.is_lite:
            return self._pop_lite(header)
        return self._session.links.request(header.topic, self.plan.broker, RequestCode.POP_MESSAGE, header)

    def _pop_lite(self, header: PopMessage) -> Flow[Command]:
        """Send one pop for a lite group, with the values of `header`."""
        session = self._session
        # A broker has lite subscriptions only in memory. After its restart or a failover, the pop would find nothing without them.
        yield from restore_subscriptions(session, header.topic, self.plan.broker, header.consumer_group)
        fields = PopLiteMessage(
            session.client_id,
            header.consumer_group,
            header.topic,
            header.max_msg_nums,
            header.invisible_time,
            header.poll_time,
            0,
            header.trmq_holder,
        )
        return (yield from session.links.request(header.topic, self.plan.broker, RequestCode.POP_LITE_MESSAGE, fields))

    def lease(self, message: Delivery) -> Lease:
        receipt = Receipt(message.handle, message.phy_offset, message.lite_topic if self.plan.is_lite else None)
        return Lease(self.plan.header.consumer_group, self.plan.header.topic, receipt, self._push_receive)

    def give_back(self, answer: Command) -> None:
        """Make the popped messages visible again, because the client will not get them from this call."""
        # The client has repeated this orderly receive, and the repetition gets the same messages. The client may be working on them,
        # so giving them back would let a second consumer into the queue.
        belongs_to_repetition = self.plan.header.order and self._push_receive is not None and self._push_receive.repeated
        if not belongs_to_repetition:
            for message in self._messages(answer):
                self._session.background.start(self._session.work(self._session.leases.give_back(self.lease(message))))

    def _admit(self, message: Delivery) -> bool:
        """Whether the client gets this message. If not, this starts its ack, or its move to the dead letters."""
        if (tags := self.plan.subscription.tags_set) and not self.plan.is_lite and message.tag not in tags:
            # A broker compares only the hash of a tag, so another tag with the same hash passes. The clients do not check again.
            self._session.background.start(self._session.leases.ack(InternalCaller(), self.lease(message)))
        elif message.reconsume_times > self.plan.retries_max:
            # The message has used up its attempts. Apache's broker leaves this check to its proxy, and would deliver it for ever.
            self._session.background.start(self._session.leases.dead_letter(InternalCaller(), message.message_id, self.lease(message)))
        else:
            return True
        return False

    def deliver_plain(self, answer: Command, now: float) -> bool:
        """The fast path of `deliver`, in the Rust kernel. It delivers all messages of the answer, or returns False and has sent nothing."""
        plan = self.plan
        request = self.plan.request
        # A topic that begins with "%" is a retry or dead-letter topic.
        if not kernel.compiled or plan.is_lite or request.topic[0] == "%" or not 0 < len(answer.body) <= INLINE_BYTES_MAX:
            return False
        head = answer.header(PopMessageResponse)
        # An orderly group's repeated deliveries are counted in the header ("qo" entries). The kernel reads only the records' counts.
        if head.order_count_info and "qo" in head.order_count_info:
            return False
        pop = head.start_offset_info or "", head.pop_time, head.invisible_time, head.revive_qid, plan.broker
        now_ms = self._session.shared.instance.host.wall_ms()
        done = translator().deliver(answer.body, request.encoded_resource, pop, plan.subscription.tags_set, plan.retries_max, now_ms)
        if done is None:
            return False
        responses, delivered = done
        self._end(responses, delivered, now)
        return True

    def deliver(self, answer: Command) -> Flow[bool]:
        """Write the messages of a pop to the call, and end it. Returns False if none of them is for the client."""
        if not (messages := list(filter(self._admit, self._messages(answer)))):
            return False
        call = self._call
        host = self._session.shared.instance.host
        topic = pb.Resource.FromString(self.plan.request.encoded_resource)
        ready = [FOUND]
        delivered: list[tuple[str, int]] = []
        for message in messages:
            response = pb.ReceiveMessageResponse()
            lease = self.lease(message)
            if message.sys_flag & COMPRESSED or message.size > INLINE_BYTES_MAX:
                call.put(*ready)
                ready = []
                # Only the copy keeps the unpacked body, so `messages` does not hold all unpacked bodies at once.
                work = partial(fill, response.message, copy(message), topic)
                try:
                    system = yield from self._session.shared.tasks.wait(partial(host.calculate, work))
                except MessageIllegal as error:
                    # A producer has stored a body that cannot be unpacked. The message gets no ack, so it comes again until it is a
                    # dead letter. In an ordered stream the later messages must not overtake it, so they are left out too.
                    log.warning(
                        "group %s does not get %r: %s; the message is not acknowledged, and is retried", lease.group, message, error
                    )
                    if self.plan.header.order or self.plan.is_lite:
                        break
                    continue
            else:
                system = fill(response.message, message, topic)
            system.receipt_handle = receipt = str(lease.receipt)
            delivered.append((receipt, message.reconsume_times))
            ready.append(response)
        ready.append(pb.ReceiveMessageResponse(delivery_timestamp=pb.time_of(host.wall_ms())))
        self._end(b"".join(map(framed, ready)), delivered, trio.current_time())
        return True

    def _end(self, responses: bytes, delivered: list[tuple[str, int]], now: float) -> None:
        """Write these framed responses, and end the call. `delivered` has the receipt and the retries of each message in them."""
        # The call may have ended while a thread unpacked a body. The client may lack the messages then, so their leases must expire.
        if self._call.open and self._push_receive is not None and delivered:
            self._track(self._push_receive, delivered, now)
        self._call.put_framed(responses, last=True)

    def _track(self, receive: PushReceive, delivered: list[tuple[str, int]], now: float) -> None:
        """Track a push consumer's leases, so that they are kept or renewed once the response is known to have arrived."""
        group = receive.group
        topic = receive.topic
        tracked = self._session.leases.tracked
        until = now + LEASE_MS / 1000
        for receipt, retries in delivered:
            tracked[key := (group, topic, receipt)] = Lease(group, topic, receipt, receive, until, retries)
            receive.keys.append(key)
        self._call.when_in_time(receive.mark_arrived)
        self._session.keeper.queue_report(receive)
