"""QUERY_ASSIGNMENT: the broker says which queues a consumer reads, for clients that leave it to the broker (`clientRebalance=false`).

The broker computes the same share as the client would: the same strategies over the same sorted queues and members. After an answer without
a list, the client keeps its queues. After an empty list, it releases them all. The answer also says whether to pull or to pop.

Source: ref:features#3.6; `QueryAssignmentProcessor`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from trmq.broker.features.pop.modes import PATH as MODES_PATH
from trmq.broker.features.pop.modes import POP, PULL, ModesFile, ModeTable
from trmq.broker.services.clients.variants import BROADCASTING
from trmq.broker.services.cluster.routes import Queues
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError
from trmq.message import RETRY_PREFIX, MessageQueue
from trmq.remoting import Connection, HandlerSteps, Job
from trmq.route.rebalance import average, circular
from trmq.wire.bodies import decode_in_steps, encode_body, encode_in_steps
from trmq.wire.bodies.client import (
    MessageQueueAssignment,
    QueryAssignmentRequestBody,
    QueryAssignmentResponseBody,
    SetMessageRequestModeRequestBody,
    WireQueue,
)
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.names import check_group

from .client import NAME_CHARS_MAX

Strategy = Callable[[range, list[str], str], list[int]]
STRATEGIES: dict[str, Strategy] = {"AVG": average, "AVG_BY_CIRCLE": circular}
KEEP = b"{}"
"""The body of an answer without a list. The client keeps its queues."""
SHARE_MAX = 4_096
"""The most queues of one topic for one consumer. There is a limit because the answer is made in one step."""


def query_assignment(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with the queues of a topic that this consumer shall read, and whether it pulls or pops them.

    If the broker cannot tell, the answer has no list, and the consumer keeps its queues.
    """
    broker = round_.broker
    asked = yield from decode_in_steps(command.body, QueryAssignmentRequestBody)
    if max(map(len, (asked.topic, asked.consumer_group, asked.client_id, asked.strategy_name, asked.message_model))) > NAME_CHARS_MAX:
        # The topic is sent to a name server, which would close the connection for a long header and forget this broker.
        raise RemoteProtocolError(f"the names in this request may have at most {NAME_CHARS_MAX} characters", ResponseCode.INVALID_PARAMETER)

    async def answer() -> bytes:
        queues = await broker.routes.queues(round_.remoting, broker.config.namesrv_addresses, asked.topic)
        mode = mode_of(broker.config, broker.modes, asked.topic, asked.consumer_group)
        mine = None if queues is None else share(broker, asked, queues, mode)
        if mine is None:
            return encode_response(command, ResponseCode.SUCCESS, body=KEEP)
        body = QueryAssignmentResponseBody([MessageQueueAssignment(WireQueue.of(queue), mode.mode) for queue in mine])
        return encode_response(command, ResponseCode.SUCCESS, body=encode_body(body))

    return Job(answer)


def share(
    broker: BrokerProcess, asked: QueryAssignmentRequestBody, queues: Queues, mode: SetMessageRequestModeRequestBody
) -> list[MessageQueue] | None:
    """The queues of the requesting client, or None if they cannot be computed now."""
    group = broker.clients.consumers.get(asked.consumer_group)
    strategy = STRATEGIES.get(asked.strategy_name)
    if asked.message_model == BROADCASTING:
        members = [asked.client_id]
        strategy = average
    elif group is None or strategy is None or not queues.count:
        return None
    else:
        members = sorted(group.readers_of(asked.topic, asked.client_id))
        if mode.mode == POP:
            return _popped(queues, members, asked.client_id, strategy, mode.pop_share_queue_num)
    _check_share(queues.count, len(members))
    return [queues.at(place) for place in strategy(range(queues.count), members, asked.client_id)]


def _popped(queues: Queues, members: list[str], client_id: str, strategy: Strategy, shared: int) -> list[MessageQueue]:
    """A consumer pops its own queues and those of the next `shared` members, or else any queue of each broker."""
    if not 0 < shared < len(members) - 1:
        return queues.any_of_each_broker()
    if client_id not in members:
        return []
    own = members.index(client_id)
    places = range(queues.count)
    if len(members) > queues.count:
        return [queues.at(own % queues.count)]
    _check_share(queues.count * (shared + 1), len(members))
    return [queues.at(place) for one in range(own, own + shared + 1) for place in strategy(places, members, members[one % len(members)])]


def _check_share(queues: int, members: int) -> None:
    """Raise `RemoteProtocolError` if a member would get more than `SHARE_MAX` queues."""
    if queues > SHARE_MAX * members:
        complaint = (
            f"a broker assigns at most {SHARE_MAX} queues of a topic to one consumer: start more consumers, or set clientRebalance=true"
        )
        raise RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)


def mode_of(config: BrokerConfig, modes: ModeTable, topic: str, group: str) -> SetMessageRequestModeRequestBody:
    """Whether the group pulls or pops this topic: the mode that was set, or else the broker's default (for a retry topic, PULL)."""
    default = PULL if topic.startswith(RETRY_PREFIX) else config.default_message_request_mode
    return modes.get(topic, group) or SetMessageRequestModeRequestBody(topic, group, default, config.default_pop_share_queue_num)


def set_request_mode(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Set whether a group pulls or pops a topic."""
    broker = round_.broker
    wanted = yield from decode_in_steps(command.body, SetMessageRequestModeRequestBody)
    if wanted.topic.startswith(RETRY_PREFIX):
        raise RemoteProtocolError("retry topic is not allowed to set mode", ResponseCode.NO_PERMISSION)
    if wanted.topic not in broker.topics:
        raise RemoteProtocolError(f"topic[{wanted.topic}] not exist", ResponseCode.TOPIC_NOT_EXIST)
    complaint = check_group(wanted.consumer_group) if wanted.mode in (PULL, POP) else f"mode {wanted.mode[:20]} is unknown: use PULL or POP"
    if complaint is not None:
        raise RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)
    broker.modes.check_room(wanted)
    broker.modes.set(wanted)
    yield partial(round_.changes.confirmed, MODES_PATH)
    return encode_response(command, ResponseCode.SUCCESS)


def all_request_modes(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Answer with the table of all request modes. Slaves copy this table."""
    return encode_response(command, ResponseCode.SUCCESS, body=(yield from encode_in_steps(ModesFile(round_.broker.modes.table))))
