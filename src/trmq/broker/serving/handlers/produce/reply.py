"""Request-reply: the broker takes a reply (324, 325) and pushes it to the client that sent the request (326).

The replier gets SUCCESS when that client has confirmed the push. With storeReplyMessageEnable the broker also stores a copy, as it stores
a send. The copy is only a record: the answer waits for neither flush nor slaves, and a reply that cannot be stored is still pushed.

A push is a task of the broker. It is not a `Job` of the replier's connection: one frozen requester would use up that connection's few jobs,
and stop its replies to all other requesters. The pending pushes are limited for each requester, and for all requesters together.

After a failover, a reply may come just before its requester's heartbeat. Its task then waits for that.

Source: `ReplyMessageProcessor`; ref:features#6.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import attrs
import trio

from trmq.broker.base.commit.pending_acks import SendAnswer
from trmq.broker.services.access.reply_address import requester_of
from trmq.broker.serving.handlers.admin.relay import CLIENT_TIMEOUT_S
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.common import client_times
from trmq.errors import DiskFull, MessageIllegal, RemoteProtocolError, TrmqError
from trmq.host import address_text
from trmq.message import PROPERTIES_BYTES_MAX, REPLY_TOPIC_SUFFIX, decode_properties, encode_properties
from trmq.remoting import Answer, Connection
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response, fields_of
from trmq.wire.hand_over import IN_DOUBT
from trmq.wire.headers.send import PushReplyMessage, SendMessage, SendMessageResponse, SendMessageV2
from trmq.wire.repeat import REPEATED
from trmq.wire.reply import PUSH_REPLY_TIME, REPLY_TO_CLIENT, requester_not_found

from .send import send_message, send_message_v2, too_long

PENDING_BYTES_MAX = 16 << 20
"""A requester gets no further push while it has not confirmed this many bytes."""
TASK_BYTES = 8 << 10
"""Each push counts this much more than its size."""
NAME_CHARS_MAX = 255

NEW_MASTER_S = 5.0
"""For this long after it begins to serve, a master expects clients to connect again."""
REQUESTER_WAIT_S = client_times.TIMEOUT_S / 2
"""How long a reply waits for its requester to connect. Java's replier waits 3 s."""


@attrs.define
class PendingReplies:
    """The state of a requester's connection."""

    size: int = 0
    """The bytes of the replies that it has not confirmed."""


def send_reply(round_: Round, conn: Connection, command: Command) -> Answer:
    """Check a reply, store its copy, and start the task that pushes it to the requester.

    The return value is only the copy. `_answer` posts the answer to the replier.
    """
    broker = round_.broker
    opened = round_.opened
    header = command.header(SendMessage if command.code == RequestCode.SEND_REPLY_MESSAGE else SendMessageV2)
    reply_topic = broker.config.broker_cluster_name + REPLY_TOPIC_SUFFIX
    if header.topic.rpartition("%")[2] != reply_topic:  # the push reaches its client whatever the topic is
        broker.guard.check_topic(conn, command, reply_topic, "Pub", hidden=False)
    _check(round_, command, header)
    properties = decode_properties(header.properties or "")
    address = properties.get(REPLY_TO_CLIENT, "")
    client_id, user_mark = requester_of(broker.guard, address)
    requester = broker.clients.find_producer(client_id, user_mark) if address else None
    if requester is None and not (address and _expects_requester(broker, command)):
        copy = _store_copy(round_, conn, command)
        problem = requester_not_found(address) if address else "reply message properties[REPLY_TO_CLIENT] is null"
        _answer(opened, conn, command, copy, problem)
        return copy
    push = _push_header(broker, conn, header, properties | {REPLY_TO_CLIENT: client_id})
    with ExitStack() as room:
        size = command.keep() + TASK_BYTES
        room.enter_context(broker.clients.asking(size) if requester is None else _reserve(broker, requester, size))
        copy = _store_copy(round_, conn, command)
        round_.nursery.start_soon(_push, opened, room.pop_all(), requester, address, push, conn, command, copy)
    return copy


def _expects_requester(broker: BrokerProcess, reply: Command) -> bool:
    """Whether a requester that is not connected may come soon: this master is new, or the reply is a repeat."""
    is_new_master = trio.current_time() < broker.rounds.serves_since + NEW_MASTER_S
    return is_new_master or (reply.remark or "").startswith(REPEATED)


def _check(round_: Round, command: Command, header: SendMessage) -> None:
    broker = round_.broker
    if header.batch:
        raise MessageIllegal("a reply cannot be a batch; send each reply alone")
    if len(command.body) > broker.config.max_message_size:
        raise MessageIllegal(f"the reply has {len(command.body)} bytes; maxMessageSize is {broker.config.max_message_size}")
    if len(properties := (header.properties or "").encode()) > PROPERTIES_BYTES_MAX:
        raise too_long(properties)
    round_.admission.topic_for(header)


@contextmanager
def _reserve(broker: BrokerProcess, requester: Connection, size: int) -> Iterator[None]:
    """Count a pending push. Raises SYSTEM_BUSY at a limit."""
    pending = requester.state_of(PendingReplies)
    if pending.size >= PENDING_BYTES_MAX:
        raise RemoteProtocolError(
            "the reply is refused, because the requesting client has not confirmed its earlier replies yet (a client answers each reply "
            "that the broker pushes to it); try again later",
            ResponseCode.SYSTEM_BUSY,
        )
    with broker.clients.asking(size):
        pending.size += size
        try:
            yield
        finally:
            pending.size -= size


def _store_copy(round_: Round, conn: Connection, command: Command) -> SendAnswer | None:
    """Append the copy. The handler returns the result to its port, which commits the copy and sends no answer."""
    broker = round_.broker
    if not broker.config.store_reply_message_enable:
        return None
    try:
        copy = (send_message if command.code == RequestCode.SEND_REPLY_MESSAGE else send_message_v2)(round_, conn, command)
    except (DiskFull, MessageIllegal, RemoteProtocolError):
        broker.stats.put_failed += 1
        return None
    assert isinstance(copy, SendAnswer), "only a batch is stored in steps"
    copy.answer = None
    copy.waits = False
    return copy


def _push_header(broker: BrokerProcess, conn: Connection, header: SendMessage, properties: dict[str, str]) -> PushReplyMessage:
    return PushReplyMessage(
        producer_group=header.producer_group[:NAME_CHARS_MAX],  # a header that is too long would end the requester's connection
        topic=header.topic,
        default_topic=header.default_topic[:NAME_CHARS_MAX],
        default_topic_queue_nums=header.default_topic_queue_nums,
        queue_id=header.queue_id,
        sys_flag=header.sys_flag,
        born_timestamp=header.born_timestamp,
        flag=header.flag,
        born_host=address_text(*conn.peer),
        store_host=f"{broker.own_ip}:{broker.public_port}",
        store_timestamp=broker.now_ms(),
        properties=encode_properties({**properties, PUSH_REPLY_TIME: str(broker.now_ms())}).decode(),
        reconsume_times=header.reconsume_times or 0,
        unit_mode=bool(header.unit_mode),
    )


async def _push(
    opened: OpenStore,
    room: ExitStack,
    requester: Connection | None,
    address: str,
    push: PushReplyMessage,
    replier: Connection,
    command: Command,
    copy: SendAnswer | None,
) -> None:
    """Push a reply to its requester, and answer the replier.

    If `requester` is None, wait for it first. `room` counts the push against the limits, and is released here.
    """
    broker = opened.broker
    client_id, user_mark = requester_of(broker.guard, address)
    with room:
        if requester is None and (requester := await _returning(broker, client_id, user_mark)) is None:
            _answer(opened, replier, command, copy, requester_not_found(address))
            return
        try:
            answer = await requester.request(RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT, push, command.body, timeout=CLIENT_TIMEOUT_S)
            problem = None if answer.code == ResponseCode.SUCCESS else f"the client answered with code {answer.code}"
        except TrmqError as error:
            problem = str(error)
    _answer(opened, replier, command, copy, problem and f"push reply message to {client_id} fail: {problem}")


async def _returning(broker: BrokerProcess, client_id: str, user_mark: str) -> Connection | None:
    """Wait up to `REQUESTER_WAIT_S` for the requester's heartbeat. Returns its connection, or None."""
    with trio.move_on_after(REQUESTER_WAIT_S):
        while broker.clients.find_producer(client_id, user_mark) is None:
            await broker.producer_joined.wait()
    return broker.clients.find_producer(client_id, user_mark)


def _answer(opened: OpenStore, replier: Connection, command: Command, copy: SendAnswer | None, problem: str | None) -> None:
    """Post the answer to the replier: SUCCESS, or an error with `problem` as its remark.

    The answer names the copy, also after a failed push. Without a copy it has zeros, because Java's client needs the fields.
    """
    if not command.is_oneway:
        header = SendMessageResponse("0", 0, 0) if copy is None else SendMessageResponse(copy.message_id, copy.queue_id, copy.queue_offset)
        fields = fields_of(header)
        rule = None if opened.failover is None else opened.failover.serving.rule
        if problem and rule is not None and (rule.over or rule.transferring or rule.is_cut_off):
            fields[IN_DOUBT] = "true"  # the requester may be at the next master already
        replier.post(encode_response(command, ResponseCode.SYSTEM_ERROR if problem else ResponseCode.SUCCESS, fields, remark=problem))
