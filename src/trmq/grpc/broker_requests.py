"""What a broker asks of a gRPC client. The session answers, or passes the request on over the client's Telemetry stream.

Behind a balancer a client has a session at several endpoints, and only one has that stream. The others tell the broker to ask on.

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
from .flow import Flow, Tasks, run
from .http2 import Call, Channel
from .links import LinkState
from .messages import fill
from .meter import Meter
from .receipts import TransactionId
from .schema import Code
from .status import OK

# How long a client may take for its stack, and for a message. A broker waits 10 s for either.
STACK_S = 3.0
DIRECT_S = 9.0

QUESTIONS_MAX = 16
"""Those that wait for one client."""
NO_STREAM = "the gRPC client has no Telemetry stream now: try again later"
_RESULTS: dict[int, str] = {Code.OK: "CR_SUCCESS", Code.FAILED_TO_CONSUME_MESSAGE: "CR_LATER", Code.MESSAGE_CORRUPTED: "CR_RETURN_NULL"}


class Shared(Protocol):
    instance: Instance
    tasks: Tasks
    access: Access
    meter: Meter


class AskedClient(Protocol):
    """The parts of a session that the answers need."""

    channel: Channel
    telemetry: Call | None
    subscriptions: dict[str, SubscriptionData]
    lite_topics: dict[str, int] | None

    @property
    def shared(self) -> Shared: ...


@attrs.define
class Question:
    answered: trio.Event = attrs.Factory(trio.Event)
    answer: pb.TelemetryCommand | None = None


class BrokerRequests:
    def __init__(self, session: AskedClient) -> None:
        self.pushes = self.orderly = False
        """As in the client's settings."""
        self.lite_parent = ""
        """The parent topic of the client's lite topics."""
        self._session = session
        self._began_ms = session.shared.instance.host.wall_ms()
        self._questions: dict[str, Question] = {}  # by nonce
        self._nonces = map(str, count())

    def answer(self, conn: Connection, command: Command) -> Answer:
        session = self._session
        telemetry = session.telemetry if session.telemetry is not None and session.telemetry.open else None
        if command.code == RequestCode.CHECK_TRANSACTION_STATE and telemetry is not None:
            run(self._check(telemetry, conn.states[LinkState].broker, command))
        elif command.code == RequestCode.NOTIFY_UNSUBSCRIBE_LITE:
            name = command.header(NotifyUnsubscribeLite).lite_topic
            if referee(session.shared.instance, self.lite_parent, name) not in (conn.states[LinkState].broker, None):
                return None
            (session.lite_topics or {}).pop(name, None)
            if telemetry is not None:
                notice = pb.NotifyUnsubscribeLiteCommand(lite_topic=name)
                telemetry.put(pb.TelemetryCommand(status=OK, notify_unsubscribe_lite_command=notice))
        elif command.code == RequestCode.GET_CONSUMER_RUNNING_INFO:
            run(_post(conn, command, self._running_info(telemetry, command)))
        elif command.code == RequestCode.CONSUME_MESSAGE_DIRECTLY:
            run(_post(conn, command, self._consume_directly(telemetry, conn.states[LinkState].broker, command)))
        elif not command.is_oneway:
            return encode_response(command, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, remark="this client uses gRPC, and cannot be asked so")
        return None

    def take_answer(self, command: pb.TelemetryCommand) -> None:
        """Node's client answers a `verify_message_command` with one."""
        nonce = command.thread_stack_trace.nonce or command.verify_message_result.nonce or command.verify_message_command.nonce
        if (question := self._questions.get(nonce)) is not None:
            question.answer = command
            question.answered.set()

    def _check(self, telemetry: Call, broker: str, command: Command) -> Flow[None]:
        """The producer group of a gRPC client is its topic. A remoting producer of another topic may have chosen the same name."""
        try:
            header = command.header(CheckTransactionState)
            for half in decode_received(command.body, broker, Received):
                topic = half.properties.get(REAL_TOPIC, half.queue.topic)
                if topic == half.properties.get(PRODUCER_GROUP):
                    told = pb.TelemetryCommand(status=OK)
                    check = told.recover_orphaned_transaction_command
                    check.transaction_id = str(TransactionId(header.tran_state_table_offset, header.commit_log_offset, broker))
                    yield from self._fill(check.message, half, topic, telemetry, "Pub")
                    telemetry.put(told)
        except TrmqError as error:
            self._session.shared.meter.log_error("The check of a transaction", error, telemetry)

    def _fill(self, message: pb.Message, stored: Received, topic: str, telemetry: Call, action: str) -> Flow[None]:
        """Only for a client whose user has this right on the topic."""
        shared = self._session.shared
        shared.access.require(telemetry, (yield from shared.access.user_of(telemetry)), on_topic((action,), topic))
        yield from shared.tasks.wait(partial(shared.instance.host.calculate, partial(fill, message, stored, pb.Resource(name=topic))))

    def _running_info(self, telemetry: Call | None, command: Command) -> Flow[bytes]:
        """`mqadmin` needs the time of the start, and delivers directly only to the type CONSUME_PASSIVELY. It takes subscriptions with
        different versions for different ones."""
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
        asked = pb.TelemetryCommand(status=OK)
        asked.print_thread_stack_trace_command.nonce = nonce = next(self._nonces)
        if (answer := (yield from self._ask(telemetry, asked, nonce, STACK_S))) is None:
            return f"the client has sent no stack within {STACK_S:g} s; those for Python and Rust never do"
        return answer.thread_stack_trace.thread_stack_trace

    def _consume_directly(self, telemetry: Call | None, broker: str, command: Command) -> Flow[bytes]:
        if telemetry is None:
            return encode_response(command, ResponseCode.SYSTEM_ERROR, {ASK_ANOTHER: "true"}, remark=NO_STREAM)
        if not (found := decode_received(command.body, broker, Received)):
            raise RemoteProtocolError("the request has no message: send one in its body", ResponseCode.SYSTEM_ERROR)
        asked = pb.TelemetryCommand(status=OK)
        began = trio.current_time()
        asked.verify_message_command.nonce = nonce = next(self._nonces)
        yield from self._fill(asked.verify_message_command.message, found[0], found[0].full_topic, telemetry, "Sub")
        if (answer := (yield from self._ask(telemetry, asked, nonce, DIRECT_S))) is None:
            remark = f"the client has not answered within {DIRECT_S:g} s: its listener may be slow; those for Python and Rust never do"
            raise RemoteProtocolError(remark, ResponseCode.CONSUME_MSG_TIMEOUT)
        if (result := _RESULTS.get(answer.status.code)) is None:
            remark = f"the client takes no direct delivery (code {answer.status.code}): choose a push consumer for Java, C# or C++"
            raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)
        spent_ms = int((trio.current_time() - began) * 1000)
        body = encode_body(ConsumeMessageDirectlyResult(result, self.orderly, spent_time_mills=spent_ms))
        return encode_response(command, ResponseCode.SUCCESS, body=body)

    def _ask(self, telemetry: Call, asked: pb.TelemetryCommand, nonce: str, patience_s: float) -> Flow[pb.TelemetryCommand | None]:
        if len(self._questions) >= QUESTIONS_MAX:
            raise RemoteProtocolError(f"{QUESTIONS_MAX} requests wait for this client: try again later", ResponseCode.SYSTEM_BUSY)
        question = self._questions[nonce] = Question()
        telemetry.put(asked)

        async def wait() -> None:
            with trio.move_on_after(patience_s):
                await question.answered.wait()

        yield from self._session.shared.tasks.wait(wait)
        return self._questions.pop(nonce).answer


def _post(conn: Connection, command: Command, answer: Flow[bytes]) -> Flow[None]:
    frame: bytes | None
    try:
        frame = yield from answer
    except Exception as error:  # the broker gets it, as from any handler
        frame = failure(command, error)
    if frame is not None and not command.is_oneway:
        conn.post(frame)
