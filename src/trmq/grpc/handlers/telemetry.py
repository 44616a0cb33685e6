"""Telemetry: the stream on which a client gets its settings. The proxy keeps it open, because some clients do not open a new one.

Source: ref:grpc#3.
"""

from __future__ import annotations

from collections import deque

from trmq.broker.services.access.policy import on_topic
from trmq.errors import TrmqError
from trmq.grpc import schema as pb
from trmq.grpc.access import User
from trmq.grpc.flow import Flow
from trmq.grpc.http2 import Call, GrpcStatus
from trmq.grpc.links import InternalCaller
from trmq.grpc.schema import ClientType, Code, MessageType, time_of
from trmq.grpc.session import ClientSession
from trmq.grpc.status import OK, check_count, code_of
from trmq.message import DELAY_LEVELS_MS
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.lite import NAME_CHARS_MAX
from trmq.wire.names import check_group
from trmq.wire.pop import MESSAGES_MAX
from trmq.wire.retry_policy import grpc_delay_ms

from .lite import QUOTA

PUSH_WAIT_MS = 20_000
"""How long a push consumer lets its receive be held, as with Apache."""
PUSH_TYPES = ClientType.PUSH_CONSUMER, ClientType.LITE_PUSH_CONSUMER
_SEND_RETRIES = pb.RetryPolicy(
    max_attempts=3, exponential_backoff=pb.ExponentialBackoff(initial=time_of(10), max=time_of(1000), multiplier=2)
)


def take_command(session: ClientSession, call: Call, user: User, command: pb.TelemetryCommand) -> Flow[None]:
    """Handle one message of the stream: the client's settings, or its answer to a request of a broker."""
    requests = session.requests  # the session may end during a wait
    if not command.HasField("settings"):
        requests.take_answer(command)
        return
    settings = command.settings
    session.telemetry = call
    session.request_timeout_s = pb.ms_of(settings.request_timeout) / 1000 or session.request_timeout_s
    if settings.HasField("publishing"):
        check_count(len(settings.publishing.topics), "topics", least=0)
        settings.publishing.max_body_size = session.shared.config.max_message_size
        settings.publishing.validate_message_type = True
        settings.backoff_policy.CopyFrom(_SEND_RETRIES)
        for topic in settings.publishing.topics:
            session.background.start(_publish(session, call, user, topic.name))
    elif settings.HasField("subscription"):
        check_count(len(settings.subscription.subscriptions), "subscriptions", least=0)
        _for_consumer(settings, session.language, (yield from _subscribe(session, call, user, settings.subscription)))
        requests.pushes = settings.client_type in PUSH_TYPES
        requests.orderly = settings.subscription.fifo
    else:
        call.fail(GrpcStatus.INVALID_ARGUMENT, "the settings are neither a producer's nor a consumer's: give publishing or subscription")
    settings.metric.on = False
    call.put(pb.TelemetryCommand(status=OK, settings=settings))


def _publish(session: ClientSession, call: Call, user: User, name: str) -> Flow[None]:
    """Register a producer for the transaction checks of this topic, if the topic takes transactions."""
    try:
        session.shared.access.require(call, user, on_topic(("Pub",), name))
        if (yield from _may_take_transactions(session, call, name)):
            session.answers_checks(name)
    except TrmqError as error:  # each send will tell the application, but a producer that only answers checks never learns it
        session.shared.meter.log_error("Telemetry", error, call)


def _may_take_transactions(session: ClientSession, call: Call, name: str) -> Flow[bool]:
    """Whether the topic takes transactions. If its route cannot be fetched, the answer is yes for any legal name."""
    try:
        return MessageType.TRANSACTION in (yield from session.shared.topics.get(name)).types
    except TrmqError as error:
        session.shared.meter.log_error("Telemetry", error, call)
        # The topic's brokers may be down, or it is created later. The client does not send its settings again, so register it now.
        return code_of(error) is not Code.ILLEGAL_TOPIC


def _subscribe(session: ClientSession, call: Call, user: User, subscription: pb.Subscription) -> Flow[SubscriptionGroupConfig]:
    """Record a consumer's subscriptions, and return the configuration of its group.

    A push consumer that does not get `fifo` in its first settings ignores the order. So this retries while no broker answers.
    """
    shared = session.shared
    group = subscription.group.name
    found = None
    former = dict(session.subscriptions)
    for name in session.subscriptions.keys() - {entry.topic.name for entry in subscription.subscriptions}:
        del session.subscriptions[name]
    waiting = deque(subscription.subscriptions if check_group(group) is None else ())
    while waiting and call.open and not session.leaving:
        entry = waiting.popleft()
        try:
            session.require_sub(call, user, entry.topic.name, group)
            topic = yield from shared.topics.get(entry.topic.name)
            session.subscribe(group, topic.name, entry.expression.type, entry.expression.expression)
            broker = shared.topics.any_broker(topic)
            # A client has one setting for all its topics, so a FIFO topic decides. The pops of the others stay unordered.
            if found is None or (topic.is_fifo and not found.consume_message_orderly):
                found = yield from session.group_config(InternalCaller(), topic.name, broker, group, fresh=True)
        except TrmqError as error:
            shared.meter.log_error("Telemetry", error, call)
            # A lower code is the client's mistake, such as a missing right. No retry mends it, and each receive will report it.
            if not found and code_of(error) >= Code.TOO_MANY_REQUESTS:
                waiting.append(entry)  # the next topic's brokers may be up
                yield from session.links.pause(entry.topic.name)
    if session.subscriptions != former and not session.leaving:
        yield from session.announce()
    return found or SubscriptionGroupConfig(group)


def _for_consumer(settings: pb.Settings, language: str, group: SubscriptionGroupConfig) -> None:
    """Fill in the settings that the server decides for a consumer."""
    subscription = settings.subscription
    subscription.fifo = group.consume_message_orderly
    subscription.receive_batch_size = MESSAGES_MAX
    subscription.lite_subscription_quota = QUOTA
    subscription.max_lite_topic_size = NAME_CHARS_MAX
    if settings.client_type in PUSH_TYPES or not subscription.HasField("long_polling_timeout"):
        subscription.long_polling_timeout.CopyFrom(time_of(PUSH_WAIT_MS))
    delays = [time_of(grpc_delay_ms(group.group_retry_policy, retries)) for retries in range(len(DELAY_LEVELS_MS))]
    policy = pb.RetryPolicy(max_attempts=min(max(0, group.retry_max_times), 1 << 30) + 1)
    # The Node.js client ignores a policy with a list of delays, and would then make only one attempt.
    if language == "NODE_JS":
        policy.exponential_backoff.CopyFrom(pb.ExponentialBackoff(initial=delays[0], max=delays[-1], multiplier=2))
    else:
        policy.customized_backoff.CopyFrom(pb.CustomizedBackoff(next=delays))
    settings.backoff_policy.CopyFrom(policy)
