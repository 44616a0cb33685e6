"""What a broker asks of a gRPC client. The session answers, or passes the request on over the client's Telemetry stream.

Source: ref:grpc#3.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from trmq.broker.access.policy import on_topic
from trmq.client.values.messages import Received, decode_received
from trmq.message import PRODUCER_GROUP, REAL_TOPIC
from trmq.remoting import Answer, Connection
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.report import ConsumerRunningInfo
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.send import CheckTransactionState
from trmq.wire.lite import NotifyUnsubscribeLite

from . import schema as pb
from .flow import Flow, quietly, run
from .http2 import Call
from .links import BROKER
from .messages import fill
from .receipts import TransactionId
from .status import OK

if TYPE_CHECKING:
    from .session import Session


class BrokerRequests:
    def __init__(self, session: Session) -> None:
        self._session = session

    def answer(self, conn: Connection, command: Command) -> Answer:
        session = self._session
        if command.code == RequestCode.CHECK_TRANSACTION_STATE and session.telemetry is not None:
            run(quietly(self._check(session.telemetry, conn.state[BROKER], command)))
        elif command.code == RequestCode.NOTIFY_UNSUBSCRIBE_LITE:
            name = command.header(NotifyUnsubscribeLite).lite_topic
            (session.lite_topics or {}).pop(name, None)
            if session.telemetry is not None:
                notice = pb.NotifyUnsubscribeLiteCommand(lite_topic=name)
                session.telemetry.put(pb.TelemetryCommand(status=OK, notify_unsubscribe_lite_command=notice))
        elif command.code == RequestCode.GET_CONSUMER_RUNNING_INFO:
            facts = {"PROP_CONSUME_TYPE": "CONSUME_POP", "protocol": "gRPC", "address": "{}:{}".format(*session.channel.peer)}
            body = encode_body(ConsumerRunningInfo(facts, list(session.subscriptions.values())))
            return encode_response(command, ResponseCode.SUCCESS, body=body)
        elif not command.is_oneway:
            return encode_response(command, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, remark="this client uses gRPC, and cannot be asked so")
        return None

    def _check(self, telemetry: Call, broker: str, command: Command) -> Flow[None]:
        """The producer group of a gRPC client is its topic. A remoting producer of another topic may have chosen the same name."""
        session = self._session
        header, access = command.header(CheckTransactionState), session.shared.access
        for half in decode_received(command.body, broker, Received):
            topic = half.properties.get(REAL_TOPIC, half.queue.topic)
            if topic == half.properties.get(PRODUCER_GROUP):
                access.require(telemetry, (yield from access.user_of(telemetry)), on_topic(("Pub",), topic))
                told = pb.TelemetryCommand(status=OK)
                check = told.recover_orphaned_transaction_command
                check.transaction_id = str(TransactionId(header.tran_state_table_offset, header.commit_log_offset, broker))
                work = partial(fill, check.message, half, pb.Resource(name=topic))
                yield from session.shared.tasks.wait(partial(session.shared.instance.host.calculate, work))
                telemetry.put(told)
