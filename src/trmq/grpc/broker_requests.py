"""Answers the requests that a broker sends to a gRPC client, such as transaction checks.

The client's session at the proxy answers, or passes the request on over the client's Telemetry stream.

Behind a balancer a client has a session at several endpoints, and only one has that stream. The others tell the broker to ask another
connection of the same client (`ASK_ANOTHER`).

Source: ref:grpc#3.
"""

from __future__ import annotations

from functools import partial
from itertools import count
from typing import Protocol

import attrs
import trio
from msgspec.structs import replace

from trmq.broker.services.access.policy import on_topic
from trmq.client.core.instance import Instance
from trmq.client.pop.lite_requests import referee
from trmq.client.values.messages import Received, decode_received
from trmq.errors import RemoteProtocolError, TrmqError
from trmq.message import PRODUCER_GROUP, REAL_TOPIC
from trmq.remoting import Answer, Connection, failure
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.client import SubscriptionData
from trmq.wire.bodies.report import ConsumeMessageDirectlyResult, ConsumerRunningInfo
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.pull import ASK_ANOTHER, GetConsumerRunningInfo
from trmq.wire.headers.send import CheckTransactionState
from trmq.wire.lite import NotifyUnsubscribeLite

from . import schema as pb
from .access import Access
from .flow import Background, Flow, Tasks
from .http2 import Call, Channel
from .links import LinkState
from .messages import fill
from .meter import Meter
from .receipts import TransactionId
from .schema import Code
from .status import OK

# How long a client may take to send its stack trace, and to consume a directly delivered message. A broker waits 10 s for either.
STACK_S = 3.0
DIRECT_S = 9.0

QUESTIONS_MAX = 16
"""The most requests that wait for one client's answer."""
NO_STREAM = "the gRPC client has no Telemetry stream now: try again later"
_RESULTS: dict[int, str] = {Code.OK: "CR_SUCCESS", Code.FAILED_TO_CONSUME_MESSAGE: "CR_LATER", Code.MESSAGE_CORRUPTED: "CR_RETURN_NULL"}


class Shared(Protocol):
    """The parts of `session.Shared` that the answers need."""

    instance: Instance
    tasks: Tasks
    access: Access
    meter: Meter


class AskedClient(Protocol):
    """The parts of a session that the answers need."""

    background: Background
    channel: Channel
    telemetry: Call | None
    subscriptions: dict[str, SubscriptionData]
    lite_topics: dict[str, int] | None

    @property
    def shared(self) -> Shared: ...


@attrs.define
class Question:
    """A request on the Telemetry stream that waits for the client's answer."""

    answered: trio.Event = attrs.Factory(trio.Event)
    answer: pb.TelemetryCommand | None = None


class BrokerRequests:
    """Serves the brokers' requests for one client session."""

    def __init__(self, session: AskedClient) -> None:
        self.pushes = self.orderly = False
        """Whether the client is a push consumer, and whether it consumes in order, according to its settings."""
        self.lite_parent = ""
        """The parent topic of the client's lite topics."""
        self._session = session
        self._began_ms = session.shared.instance.host.wall_ms()
        self._questions: dict[str, Question] = {}  # by nonce
        self._nonces = map(str, count())

    def answer(self, conn: Connection, command: Command) -> Answer:
        """Handle one request of a broker. Returns None if it needs no answer, or if a flow posts the answer later."""
        session = self._session
        telemetry = session.telemetry if session.telemetry is not None and session.telemetry.open else None
        if command.code == RequestCode.CHECK_TRANSACTION_STATE and telemetry is not None:
            session.background.start(self._check(telemetry, conn.states[LinkState].broker, command))
        elif command.code == RequestCode.NOTIFY_UNSUBSCRIBE_LITE:
            name = command.header(NotifyUnsubscribeLite).lite_topic
            # Another consumer has taken this lite topic over. Brokers may disagree on the winner, so only the notice of one broker group
            # counts (see `referee`).
            if referee(session.shared.instance, self.lite_parent, name) not in (conn.states[LinkState].broker, None):
                return None
            (session.lite_topics or {}).pop(name, None)
            if telemetry is not None:
                notice = pb.NotifyUnsubscribeLiteCommand(lite_topic=name)
                telemetry.put(pb.TelemetryCommand(status=OK, notify_unsubscribe_lite_command=notice))
        elif command.code == RequestCode.GET_CONSUMER_RUNNING_INFO:
            session.background.start(_post(conn, command, self._running_info(telemetry, command)))
        elif command.code == RequestCode.CONSUME_MESSAGE_DIRECTLY:
            session.background.start(_post(conn, command, self._consume_directly(telemetry, conn.states[LinkState].broker, command)))
        elif not command.is_oneway:
            return encode_response(
                command, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, remark="this client uses gRPC, and does not support this request"
            )
        return None

    def take_answer(self, command: pb.TelemetryCommand) -> None:
        """Give a message from the Telemetry stream to the question with the same nonce, if that still waits.

        The Node.js client answers a `verify_message_command` with a command of the same type.
        """
        nonce = command.thread_stack_trace.nonce or command.verify_message_result.nonce or command.verify_message_command.nonce
        if (question := self._questions.get(nonce)) is not None:
            question.answer = command
            question.answered.set()

    def _check(self, telemetry: Call, broker: str, command: Command) -> Flow[None]:
        """Ask the producer for the outcome of an open transaction. It answers later with an EndTransaction call."""
        try:
            header = command.header(CheckTransactionState)
            for half in decode_received(command.body, broker, Received):
                topic = half.properties.get(REAL_TOPIC, half.queue.topic)
                # The producer group of a gRPC client is its topic. A remoting producer of another topic may have chosen the same group
                # name, and its half messages are not for this client.
                if topic == half.properties.get(PRODUCER_GROUP):
                    told = pb.TelemetryCommand(status=OK)
                    check = told.recover_orphaned_transaction_command
                    check.transaction_id = str(TransactionId(header.tran_state_table_offset, header.commit_log_offset, broker))
                    yield from self._fill(check.message, half, topic, telemetry, "Pub")
                    telemetry.put(told)
        except TrmqError as error:
            self._session.shared.meter.log_error("The check of a transaction", error, telemetry)

    def _fill(self, message: pb.Message, stored: Received, topic: str, telemetry: Call, action: str) -> Flow[None]:
        """Translate a stored message into `message`, if the client's user has the right `action` on the topic. Otherwise it raises."""
        shared = self._session.shared
        shared.access.require(telemetry, (yield from shared.access.user_of(telemetry)), on_topic((action,), topic))
        yield from shared.tasks.wait(partial(shared.instance.host.calculate, partial(fill, message, stored, pb.Resource(name=topic))))

    def _running_info(self, telemetry: Call | None, command: Command) -> Flow[bytes]:
        """Return the answer to GET_CONSUMER_RUNNING_INFO. Only a stack trace needs a request to the client.

        The values suit `mqadmin`. It needs the start time, and delivers directly only to the type CONSUME_PASSIVELY. It treats
        subscriptions with different versions as different, so all get version 0.
        """
        session = self._session
        facts = {
            "PROP_CONSUME_TYPE": "CONSUME_PASSIVELY" if self.pushes else "CONSUME_POP",
            "PROP_CONSUMEORDERLY": str(self.orderly).lower(),
            "PROP_CONSUMER_START_TIMESTAMP": str(self._began_ms),
            "protocol": "gRPC",
            "address": "{}:{}".format(*session.channel.peer),
        }
        info = ConsumerRunningInfo(facts, [replace(one, sub_version=0) for one in session.subscriptions.values()])
        if command.header(GetConsumerRunningInfo).jstack_enable:
            info.jstack = NO_STREAM if telemetry is None else (yield from self._stack(telemetry))
        return encode_response(command, ResponseCode.SUCCESS, None if telemetry else {ASK_ANOTHER: "true"}, body=encode_body(info))

    def _stack(self, telemetry: Call) -> Flow[str]:
        """Return the client's stack trace, or a sentence that says why there is none."""
        asked = pb.TelemetryCommand(status=OK)
        asked.print_thread_stack_trace_command.nonce = nonce = next(self._nonces)
        if (answer := (yield from self._ask(telemetry, asked, nonce, STACK_S))) is None:
            return f"the client has sent no stack trace within {STACK_S:g} s; Apache's gRPC clients for Python and Rust never send one"
        return answer.thread_stack_trace.thread_stack_trace

    def _consume_directly(self, telemetry: Call | None, broker: str, command: Command) -> Flow[bytes]:
        """Have the client consume the request's message at once, and return the answer for the broker."""
        if telemetry is None:
            return encode_response(command, ResponseCode.SYSTEM_ERROR, {ASK_ANOTHER: "true"}, remark=NO_STREAM)
        if not (found := decode_received(command.body, broker, Received)):
            raise RemoteProtocolError(
                "the request has no message for the client to consume directly: send one in its body", ResponseCode.SYSTEM_ERROR
            )
        asked = pb.TelemetryCommand(status=OK)
        began = trio.current_time()
        asked.verify_message_command.nonce = nonce = next(self._nonces)
        yield from self._fill(asked.verify_message_command.message, found[0], found[0].full_topic, telemetry, "Sub")
        if (answer := (yield from self._ask(telemetry, asked, nonce, DIRECT_S))) is None:
            remark = (
                f"the client has not answered within {DIRECT_S:g} s: its listener may be slow; Apache's gRPC clients for Python and Rust "
                "never answer"
            )
            raise RemoteProtocolError(remark, ResponseCode.CONSUME_MSG_TIMEOUT)
        if (result := _RESULTS.get(answer.status.code)) is None:
            remark = (
                f"the client accepts no direct delivery of a message by an admin command (code {answer.status.code}): "
                "choose a push consumer for Java, C# or C++"
            )
            raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)
        spent_ms = int((trio.current_time() - began) * 1000)
        body = encode_body(ConsumeMessageDirectlyResult(result, self.orderly, spent_time_mills=spent_ms))
        return encode_response(command, ResponseCode.SUCCESS, body=body)

    def _ask(self, telemetry: Call, asked: pb.TelemetryCommand, nonce: str, patience_s: float) -> Flow[pb.TelemetryCommand | None]:
        """Send a request on the Telemetry stream. Returns the client's answer, or None after `patience_s` seconds."""
        if len(self._questions) >= QUESTIONS_MAX:
            remark = f"this gRPC client has not answered {QUESTIONS_MAX} earlier requests yet: send your request again later"
            raise RemoteProtocolError(remark, ResponseCode.SYSTEM_BUSY)
        question = self._questions[nonce] = Question()
        telemetry.put(asked)

        async def wait() -> None:
            with trio.move_on_after(patience_s):
                await question.answered.wait()

        yield from self._session.shared.tasks.wait(wait)
        return self._questions.pop(nonce).answer


def _post(conn: Connection, command: Command, answer: Flow[bytes]) -> Flow[None]:
    """Run the flow `answer`, and send its frame or its error to the broker, unless the request is one-way."""
    frame: bytes | None
    try:
        frame = yield from answer
    except Exception as error:  # the broker gets it, as from any handler
        frame = failure(command, error)
    if frame is not None and not command.is_oneway:
        conn.post(frame)
