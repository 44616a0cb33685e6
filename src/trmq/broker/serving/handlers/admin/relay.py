"""Lists connected clients, and relays admin requests to consumers: running info, offsets, and direct consumption.

A relayed request waits for the client, so it is a `Job`: it runs beside the connection's reading, bounded by the
connection's limit of requests in flight, and ends by itself after 10 s.

Source: ref:protocol#11.5, #11.6; `AdminBrokerProcessor#callConsumer`, `Broker2Client`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import trio

from trmq.broker.base.turns import finished
from trmq.broker.services.clients.registry import ClientMembership
from trmq.broker.serving.handlers.records import permitted_record
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.errors import ConnectionLost, MessageIllegal, RemoteProtocolError, RequestTimeout
from trmq.host import address_text
from trmq.log.base.cold_reads import read_in_steps
from trmq.message import MessageQueue, decode_message_id
from trmq.remoting import Answer, Connection, HandlerSteps, Job
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import paced
from trmq.wire.bodies import decode_in_steps, encode_body, encode_in_steps
from trmq.wire.bodies.report import Connection as ConnectionBody
from trmq.wire.bodies.report import ConsumerConnection, GetConsumerStatusBody, ProducerConnection, ProducerInfo, ProducerTableInfo
from trmq.wire.client_list import ClientList, GetClients
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.admin import GetConsumerConnectionList, GetProducerConnectionList
from trmq.wire.headers.pull import ASK_ANOTHER, ConsumeMessageDirectly, GetConsumerRunningInfo, GetConsumerStatus

CLIENT_TIMEOUT_S = 10.0
STATUS_TIMEOUT_S = 5.0
FIELDS_CHARS_MAX = 16_384
CONNECTIONS_MAX = 32
"""The most connections of one client id that a relayed request tries."""


def _connections(members: Iterable[ClientMembership[Connection]]) -> list[ConnectionBody]:
    return [ConnectionBody(one.client_id, address_text(*one.conn.peer), one.language, one.version) for one in members]


def consumer_connections(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """List the members and subscriptions of a consumer group.

    A group that pops is shown as CONSUME_PASSIVELY, like Apache's own consumers that pop. Only for that type do Apache's tools tell whether
    a group has consumed a message.
    """
    group = command.header(GetConsumerConnectionList).consumer_group
    known = round_.broker.clients.consumers.get(group)
    if known is None:
        raise RemoteProtocolError(f"the consumer group[{group}] not online", ResponseCode.CONSUMER_NOT_ONLINE)
    body = ConsumerConnection(
        connection_set=_connections(known.members.values()),
        subscription_table={topic: one.data for topic, one in known.subscriptions.items()},
        consume_type="CONSUME_PASSIVELY" if known.consume_type == "CONSUME_POP" else known.consume_type,
        message_model=known.message_model,
        consume_from_where=known.consume_from_where,
    )
    return encode_response(command, ResponseCode.SUCCESS, body=(yield from encode_in_steps(body)))


def producer_connections(round_: Round, conn: Connection, command: Command) -> Answer:
    """List the connected members of a producer group. A group without members is an error."""
    group = command.header(GetProducerConnectionList).producer_group
    members = round_.broker.clients.producers.get(group)
    if not members:
        raise RemoteProtocolError(f"the producer group[{group}] not exist", ResponseCode.SYSTEM_ERROR)
    return encode_response(command, ResponseCode.SUCCESS, body=encode_body(ProducerConnection(_connections(members.values()))))


def all_producers(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """List the members of all producer groups, each with the wall time at which the broker last heard from it."""
    now_ms = round_.opened.store.now_ms()
    now = trio.current_time()
    table = {}
    pace = Pace()
    for group, members in list(round_.broker.clients.producers.items()):
        table[group] = [
            ProducerInfo(
                one.client_id, f"/{address_text(*one.conn.peer)}", one.language, one.version, now_ms - int((now - one.heard) * 1000)
            )
            for one in members.values()
        ]
        if pace.due():
            yield
    return encode_response(command, ResponseCode.SUCCESS, body=(yield from encode_in_steps(ProducerTableInfo(table))))


def list_clients(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Count the connections of producers and consumers, and list the first that have the header's text."""
    text = command.header(GetClients).text
    clients = round_.broker.clients
    found = ClientList()
    pace = Pace()
    for one in clients.connections():
        if pace.due():
            yield
        if one not in clients:  # it has closed since the first step
            continue
        producing, consuming = clients.groups_of(one)
        member = clients.consumers[consuming[0]].members[one] if consuming else clients.producers[producing[0]][one]
        row = found.add(
            text,
            client_id=member.client_id,
            address=address_text(*one.peer),
            language=member.language,
            producer_groups=producing,
            consumer_groups=consuming,
        )
        if row is not None:
            row.silent_ms = int((trio.current_time() - member.heard) * 1000)
    return encode_response(command, ResponseCode.SUCCESS, body=(yield from encode_in_steps(found)))


def running_info(round_: Round, conn: Connection, command: Command) -> Answer:
    """Ask a consumer for its running info."""
    header = command.header(GetConsumerRunningInfo)
    return _relay(round_.broker, command, group=header.consumer_group, client_id=header.client_id, fields=command.ext, body=b"")


def consume_directly(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Have a consumer consume one stored message now. Without a client id, the first of the group."""
    broker = round_.broker
    opened = round_.opened
    header = command.header(ConsumeMessageDirectly)
    fields = dict(command.ext)
    fields["brokerName"] = broker.config.broker_name
    topic = broker.topics.get(header.topic or "")
    group = broker.groups.get(header.consumer_group)
    if topic is not None:
        fields["topicSysFlag"] = str(topic.topic_sys_flag)
    if group is not None:
        fields["groupSysFlag"] = str(group.group_sys_flag)
    try:
        offset = decode_message_id(header.msg_id or "")[1]
    except MessageIllegal as error:
        raise RemoteProtocolError(f"msgId: {error}", ResponseCode.INVALID_PARAMETER) from None
    view = yield from read_in_steps(opened.store.disk, lambda: permitted_record(opened, conn, command, offset, "Sub"), is_patient=False)
    if view is None:
        raise RemoteProtocolError(f"can not find message by the offset, {offset}", ResponseCode.SYSTEM_ERROR)
    client_id = header.client_id
    if client_id is None:
        known = broker.clients.consumers.get(header.consumer_group)
        client_id = next((member.client_id for member in known.members.values()), None) if known is not None else None
    return _relay(broker, command, group=header.consumer_group, client_id=client_id or "", fields=fields, body=bytes(view))


def _size(fields: Mapping[str, str]) -> int:
    return sum(map(len, (*fields, *fields.values())))


def _check_size(fields: Mapping[str, str]) -> None:
    if _size(fields) > FIELDS_CHARS_MAX:
        raise RemoteProtocolError(
            f"the header of a relayed request may have at most {FIELDS_CHARS_MAX} characters", ResponseCode.INVALID_PARAMETER
        )


def _relay(broker: BrokerProcess, command: Command, group: str, client_id: str, fields: Mapping[str, str], body: bytes) -> Job:
    """Return a job that sends the request to one consumer, and answers with that consumer's answer.

    A gRPC client may have a connection through each of several endpoints. They are tried in turn, within one deadline. Raises
    `RemoteProtocolError` if the client is not online, or if the fields are too long.
    """
    targets = [member.conn for member in broker.clients.find_consumers(group, client_id)[:CONNECTIONS_MAX]]
    if not targets:
        raise RemoteProtocolError(f"The Consumer <{group}> <{client_id}> not online", ResponseCode.SYSTEM_ERROR)
    _check_size(fields)

    async def ask() -> bytes:
        deadline = trio.current_time() + CLIENT_TIMEOUT_S
        try:
            with broker.clients.asking(_size(fields) + len(body)):
                for target in targets:
                    try:
                        answer = await target.request(command.code, dict(fields), body, timeout=max(0.0, deadline - trio.current_time()))
                    except ConnectionLost as error:  # one of a gRPC client's endpoints restarts
                        may_be_consumed = command.code == RequestCode.CONSUME_MESSAGE_DIRECTLY and not error.definite
                        # If the client may have got the message, a try on another connection could make it consume the message twice.
                        if may_be_consumed or target is targets[-1]:
                            raise
                        continue
                    if ASK_ANOTHER not in answer.ext:
                        break
        except RequestTimeout as error:
            remark = f"consumer <{group}> <{client_id}> Timeout: {error}"
            return encode_response(command, ResponseCode.CONSUME_MSG_TIMEOUT, remark=remark)
        except ConnectionLost as error:
            remark = f"invoke consumer <{group}> <{client_id}> failed: {error}"
            return encode_response(command, ResponseCode.SYSTEM_ERROR, remark=remark)
        return encode_response(command, answer.code, answer.ext, remark=answer.remark, body=answer.body)

    return Job(ask)


def consumer_status(round_: Round, conn: Connection, command: Command) -> Answer:
    """Ask the members of a group (or one, by `clientAddr`, which holds a client id) for their offsets in a topic."""
    broker = round_.broker
    header = command.header(GetConsumerStatus)
    known = broker.clients.consumers.get(header.group)
    if known is None or not known.members:
        raise RemoteProtocolError(f"No Any Consumer online in the consumer group: [{header.group}]", ResponseCode.SYSTEM_ERROR)
    asked = [member for member in known.members.values() if header.client_addr in (None, "", member.client_id)]
    fields = {"topic": header.topic, "group": header.group}
    _check_size(fields)

    async def ask() -> bytes:
        found: dict[str, dict[MessageQueue, int]] = {}
        room = broker.config.request_body_bytes_max  # one limit for all answers, because clients are not trusted

        async def one(member: ClientMembership[Connection]) -> None:
            nonlocal room
            try:
                answer = await member.conn.request(RequestCode.GET_CONSUMER_STATUS_FROM_CLIENT, fields, timeout=STATUS_TIMEOUT_S)
                if answer.code == ResponseCode.SUCCESS and 0 < len(answer.body) <= room:
                    room -= len(answer.body)
                    async with broker.long_work:
                        status = await finished(decode_in_steps(answer.body, GetConsumerStatusBody))
                    found[member.client_id] = status.message_queue_table
            except (RequestTimeout, ConnectionLost, RemoteProtocolError):
                pass  # a member without a valid answer is left out, as in Apache

        with broker.clients.asking(_size(command.ext), len(asked)):
            async with trio.open_nursery() as nursery:
                async for member in paced(asked):
                    nursery.start_soon(one, member)
        body = GetConsumerStatusBody(consumer_table={name: found[name] for name in sorted(found)})
        async with broker.long_work:
            return encode_response(command, ResponseCode.SUCCESS, body=await finished(encode_in_steps(body)))

    return Job(ask)
