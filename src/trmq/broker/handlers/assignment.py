"""QUERY_ASSIGNMENT: the broker says which queues a consumer reads, for clients that leave it to the broker (`clientRebalance=false`).

The broker computes the same share as the client would: the same strategies over the same sorted queues and members. After an answer without
a list, the client keeps its queues. After an empty list, it releases them all. The mode is always PULL, because pop consumption is not
implemented yet.

Source: ref:features#3.6; `QueryAssignmentProcessor`.
"""

from __future__ import annotations

from collections.abc import Callable

from trmq.broker.clients import BROADCASTING
from trmq.broker.routes import Queues
from trmq.broker.state import BrokerState
from trmq.errors import RemoteProtocolError
from trmq.message import RETRY_PREFIX, MessageQueue
from trmq.remoting import Connection, Job, Steps
from trmq.route.rebalance import average, circular
from trmq.wire.bodies import decode_in_steps, encode_body
from trmq.wire.bodies.client import (
    MessageQueueAssignment,
    QueryAssignmentRequestBody,
    QueryAssignmentResponseBody,
    SetMessageRequestModeRequestBody,
    WireQueue,
)
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response

from .client import NAME_CHARS_MAX

STRATEGIES: dict[str, Callable[[range, list[str], str], list[int]]] = {"AVG": average, "AVG_BY_CIRCLE": circular}
KEEP = b"{}"
PULL = "PULL"
SHARE_MAX = 4_096
"""Queues of one topic for one consumer: its answer is made in one step."""


def query_assignment(broker: BrokerState, conn: Connection, command: Command) -> Steps:
    asked = yield from decode_in_steps(command.body, QueryAssignmentRequestBody)
    if max(map(len, (asked.topic, asked.consumer_group, asked.client_id, asked.strategy_name, asked.message_model))) > NAME_CHARS_MAX:
        # the topic is sent to a name server, which would close the connection for a long header and forget this broker
        raise RemoteProtocolError(f"the names in this request may have {NAME_CHARS_MAX} characters", ResponseCode.INVALID_PARAMETER)

    async def answer() -> bytes:
        queues = await broker.routes.queues(broker.remoting, broker.config.namesrv_addresses, asked.topic)
        mine = None if queues is None else share(broker, asked, queues)
        if mine is None:
            return encode_response(command, ResponseCode.SUCCESS, body=KEEP)
        body = QueryAssignmentResponseBody([MessageQueueAssignment(WireQueue.of(queue), PULL) for queue in mine])
        return encode_response(command, ResponseCode.SUCCESS, body=encode_body(body))

    return Job(answer)


def share(broker: BrokerState, asked: QueryAssignmentRequestBody, queues: Queues) -> list[MessageQueue] | None:
    """The queues of the requesting client, or None if they cannot be computed now."""
    group, strategy = broker.clients.consumers.get(asked.consumer_group), STRATEGIES.get(asked.strategy_name)
    if asked.message_model == BROADCASTING:
        members, strategy = [asked.client_id], average
    elif group is None or strategy is None or not queues.count:
        return None
    else:
        members = sorted(group.client_ids)
    if queues.count > SHARE_MAX * len(members):
        complaint = f"a broker assigns at most {SHARE_MAX} queues of a topic to one consumer: start more, or set clientRebalance=true"
        raise RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)
    return [queues.at(place) for place in strategy(range(queues.count), members, asked.client_id)]


def set_request_mode(broker: BrokerState, conn: Connection, command: Command) -> Steps:
    """Set whether a group pulls or pops a topic. Only PULL is accepted."""
    wanted = yield from decode_in_steps(command.body, SetMessageRequestModeRequestBody)
    if wanted.topic.startswith(RETRY_PREFIX):
        raise RemoteProtocolError("retry topic is not allowed to set mode", ResponseCode.NO_PERMISSION)
    if wanted.topic not in broker.topics:
        raise RemoteProtocolError(f"topic[{wanted.topic}] not exist", ResponseCode.TOPIC_NOT_EXIST)
    if wanted.mode != PULL:
        raise RemoteProtocolError(f"mode {wanted.mode} is not supported yet: use PULL", ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
    return encode_response(command, ResponseCode.SUCCESS)


def all_request_modes(broker: BrokerState, conn: Connection, command: Command) -> bytes:
    """Slaves copy this table. It is always empty, because all groups pull."""
    return encode_response(command, ResponseCode.SUCCESS, body=b'{"messageRequestModeMap":{}}')
