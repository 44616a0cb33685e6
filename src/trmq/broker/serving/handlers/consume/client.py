"""The handlers by which clients join and leave groups (heartbeat, unregistration), list a group's members, and lock queues.

Source: ref:client#2, #5, #6; `ClientManageProcessor`, `ConsumerManageProcessor`, `AdminBrokerProcessor`.
"""

from __future__ import annotations

from functools import partial

import trio

from trmq.broker.base.turns import clock_ms
from trmq.broker.services.access.reply_address import user_mark
from trmq.broker.services.clients.history import ConnectionHistory
from trmq.broker.services.clients.registry import ClientMembership
from trmq.broker.services.clients.sql_filter import sql_filter, switched_off
from trmq.broker.services.clients.subscription import add_codes
from trmq.broker.serving.handlers.jobs import after
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.common.message_filter import TAG
from trmq.errors import RemoteProtocolError
from trmq.message import UNIT_SUBSCRIPTION, MessageQueue
from trmq.remoting import Answer, Connection, HandlerSteps
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import decode_in_steps, encode_body
from trmq.wire.bodies.client import (
    CheckClientRequestBody,
    ConsumerData,
    HeartbeatData,
    LockBatchRequestBody,
    LockBatchResponseBody,
    UnlockBatchRequestBody,
    WireQueue,
)
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response, fields_of
from trmq.wire.hand_over import OWN_LANGUAGE, NeedsMaster
from trmq.wire.headers.pull import CONFLICTS, GetConsumerListByGroup, HeartbeatResponse, UnregisterClient
from trmq.wire.names import retry_topic
from trmq.wire.repeat import ELECTS, STORES_ONCE

NAME_CHARS_MAX = 1_000
"""The longest client id, group name, topic or broker name in a request."""
QUEUES_A_STEP = 1_000
FIRST_COMMIT_S = 1.0
"""The longest time for which a new master delays its answer to a heartbeat. See `_first_commit`."""


def heart_beat(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Register the client in all its groups, and create their retry topics.

    If one consumer group is refused, for example at a limit, the others are still registered before the error is returned.
    """
    broker = round_.broker
    data = yield from decode_in_steps(command.body, HeartbeatData)
    if len(data.client_id) > NAME_CHARS_MAX or any(len(one.group_name) > NAME_CHARS_MAX for one in data.producer_data_set):
        raise RemoteProtocolError(
            f"a client's id and the name of each of its groups may have at most {NAME_CHARS_MAX} characters", ResponseCode.INVALID_PARAMETER
        )
    changed = False
    pace = Pace()
    refusal = None
    for consumer in data.consumer_data_set:
        try:
            yield from add_codes(consumer.subscription_data_set)
            changed |= _register_consumer(round_, conn, command, data, consumer)
        except RemoteProtocolError as error:
            refusal = f"group {consumer.group_name}: {error}", error.response_code
        if pace.due():
            yield
    for producer in data.producer_data_set:
        # If the client id belongs to another user, this producer is registered, but must not get that user's replies.
        taken = not broker.guard.claim_client_id(data.client_id, broker.clients.find_producer(data.client_id), command)
        member = _member(conn, command, data.client_id)
        broker.clients.register_producer(producer.group_name, member, user_mark=user_mark(broker.guard, command), gets_replies=not taken)
        if pace.due():
            yield
    if refusal is not None:
        raise RemoteProtocolError(*refusal)
    version_2 = bool(data.heartbeat_fingerprint)
    fields = fields_of(HeartbeatResponse(is_support_heart_beat_v2=True, is_sub_change=changed if version_2 else True))
    if command.language == OWN_LANGUAGE and not broker.is_slave:
        fields |= {STORES_ONCE: broker.config.broker_name} | ({ELECTS: "true"} if broker.config.elects else {})
    answer = encode_response(command, ResponseCode.SUCCESS, fields)
    is_official_consumer = bool(data.consumer_data_set) and command.language != OWN_LANGUAGE
    if is_official_consumer and not broker.is_slave and round_.opened.unsure():
        return after(partial(_first_commit, round_), answer)
    return answer


async def _first_commit(round_: Round) -> None:
    """Wait until this new master knows that its log is committed, but at most `FIRST_COMMIT_S`.

    A new master refuses reads until then, and an official consumer pauses for 3 s after a refusal. The proxy keeps a consumer's requests
    back until its heartbeat is answered (P-PXY-8). So a delayed answer avoids the refusal.
    """
    with trio.move_on_after(FIRST_COMMIT_S):
        while round_.opened.unsure():
            await round_.replication.confirmed.wait()


def _member(conn: Connection, command: Command, client_id: str) -> ClientMembership[Connection]:
    return ClientMembership(conn, client_id, command.language, command.version, trio.current_time())


def _register_consumer(round_: Round, conn: Connection, command: Command, data: HeartbeatData, consumer: ConsumerData) -> bool:
    """Register the client in one consumer group. Returns True if a client that sends fingerprints must send its subscriptions in full.

    A fingerprint is a number that stands for the client's subscriptions. A heartbeat with a fingerprint and without subscriptions only
    keeps the client registered. If the fingerprint is unknown, the answer asks for all subscriptions. That happens after they change, or
    after the broker restarts.

    A group that does not exist and cannot be created is skipped. Raises `RemoteProtocolError` if the group refuses the client.
    """
    broker = round_.broker
    group = consumer.group_name
    config = broker.groups.find(group)
    if config is None:
        return False
    flag = UNIT_SUBSCRIPTION if consumer.unit_mode else 0
    if not broker.topics.full:  # otherwise the group has no retry topic, and its consumers keep failed messages
        broker.topics.create(retry_topic(group), max(1, config.retry_queue_nums), sys_flag=flag)
    known = broker.clients.consumers.get(group)
    fingerprint = data.heartbeat_fingerprint
    before = known.fingerprint if known is not None else 0
    member = _member(conn, command, data.client_id)
    member.user_mark = user_mark(broker.guard, command)
    without = bool(fingerprint and data.without_sub)
    if known is None or conn not in known.members:  # the next pull of each queue shall be noted under the client's id (`mark_served`)
        conn.states[ConnectionHistory].renumber()
    _join_group(broker, consumer, member, fingerprint, without=without, notify=config.notify_consumer_ids_changed_enable)
    broker.disputes.heard(group)
    if broker.is_slave:
        broker.disputes.unheard.note_member(conn, group, data.client_id)
    _note_start_times(round_, consumer, command.language)
    # Whether this member reads the group's retry topic itself, as remoting clients do. Only they leave their subscriptions out.
    reads_own = without or retry_topic(group) in broker.clients.consumers[group].subscriptions
    round_.opened.pops.stranded.heard(group, data.client_id, reads_own=reads_own)
    if not fingerprint:
        return False
    if without:
        return before != fingerprint or member.variant is None
    broker.clients.consumers[group].fingerprint = fingerprint
    return before not in (0, fingerprint)


def _join_group(
    broker: BrokerProcess, consumer: ConsumerData, member: ClientMembership[Connection], fingerprint: int, *, without: bool, notify: bool
) -> None:
    """Add or refresh the member, and report it if the group's subscriptions begin to conflict.

    `without` says that the heartbeat has no subscriptions. With `notify`, a change of the group tells its members to rebalance.
    """
    group = consumer.group_name
    known = broker.clients.consumers.get(group)
    conflicts = known is not None and known.conflicts
    if broker.clients.register_consumer(consumer, member, without_subscriptions=without, fingerprint=fingerprint) and notify:
        broker.notices.changed(group)
    if not conflicts and (topics := broker.clients.consumers[group].conflicts):
        broker.clients.conflicts.found(group, topics, member.client_id)


def _note_start_times(round_: Round, consumer: ConsumerData, language: str) -> None:
    """At a master, record since when the group consumes each subscribed topic. In a queue without an offset, it starts at that time.

    If a start is still provisional, the broker asks the other broker groups again for an earlier time. trmq's push consumer does that
    itself. Nothing is recorded for a broadcasting group.
    """
    broker = round_.broker
    group = consumer.group_name
    retries = retry_topic(consumer.group_name)
    if not (broker.is_slave or broker.clients.consumers[group].broadcasting):
        for one in consumer.subscription_data_set:
            if one.topic in broker.topics and one.topic != retries:
                broker.offsets.begin(group, one.topic)
        asks_by_itself = language == OWN_LANGUAGE and consumer.consume_type == "CONSUME_PASSIVELY"
        if not asks_by_itself:
            round_.start_times.ask_again(group, broker.clients.consumers[group].subscriptions)


def unregister_client(round_: Round, conn: Connection, command: Command) -> Answer:
    """Remove the client from a producer group, a consumer group, or both."""
    broker = round_.broker
    header = command.header(UnregisterClient)
    if header.producer_group:
        broker.clients.unregister_producer(header.producer_group, conn)
    if header.consumer_group:
        for one in (conn, *_former_connections(broker, conn, header, user_mark(broker.guard, command))):
            _leave_group(broker, one, header.consumer_group)
    return encode_response(command, ResponseCode.SUCCESS)


def _former_connections(broker: BrokerProcess, conn: Connection, header: UnregisterClient, user: str) -> list[Connection]:
    """Return the earlier connections of this client and user that are still members of the consumer group.

    A client whose route has moved to another proxy leaves its old connection open. As a member, that connection would keep its queues.

    Another process with the same client id must stay a member. It goes on with its heartbeats, so a connection counts as earlier if it has
    sent none since the first one of `conn`. If routes name this machine's proxy, such a process comes through that proxy too. So a
    connection from another machine also counts as earlier then.
    """
    group = header.consumer_group or ""
    own = broker.clients.member(group, conn)
    is_from_own_proxy = broker.config.proxy_on_each_machine and conn.peer[0] == conn.local[0]

    def is_former(one: ClientMembership[Connection]) -> bool:
        has_other_proxy = is_from_own_proxy and one.conn.peer[0] != conn.peer[0]
        return has_other_proxy or (own is not None and one.heard < own.first_heard)

    return [one.conn for one in broker.clients.find_consumers(group, header.client_id or "") if one.user_mark == user and is_former(one)]


def _leave_group(broker: BrokerProcess, conn: Connection, group: str) -> None:
    """Remove the connection from a consumer group, and tell the other members to rebalance, unless the group has switched that off."""
    if broker.clients.unregister_consumer(group, conn):
        config = broker.groups.get(group)
        if config is None or config.notify_consumer_ids_changed_enable:
            broker.notices.changed(group)


def check_client_config(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Check whether the broker can serve a consumer's filter. A consumer asks this at its start."""
    data = (yield from decode_in_steps(command.body, CheckClientRequestBody)) if command.body else None
    subscription = None if data is None else data.subscription_data
    if subscription is not None and (kind := subscription.expression_type or TAG) != TAG:
        if not round_.broker.config.enable_property_filter:
            raise switched_off(kind)
        yield
        # This raises if the expression is invalid.
        sql_filter(kind, subscription.sub_string)
    return encode_response(command, ResponseCode.SUCCESS)


def consumer_list(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with the client ids of a group's members, and with the topics on which their subscriptions differ."""
    group = command.header(GetConsumerListByGroup).consumer_group
    known = round_.broker.clients.consumers.get(group)
    if known is None:
        raise RemoteProtocolError(f"no consumer for this group, {group}", ResponseCode.SYSTEM_ERROR)
    return encode_response(command, ResponseCode.SUCCESS, {CONFLICTS: known.conflicts} if known.conflicts else None, body=known.listed)


def lock_queues(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Lock queues for an orderly consumer. The answer lists those of the requested queues that it holds now.

    If the broker group records locks in its log, the answer waits for that record.
    """
    request = yield from decode_in_steps(command.body, LockBatchRequestBody)
    names = request.client_id, request.consumer_group, *(name for one in request.mq_set for name in (one.topic, one.broker_name))
    if max(map(len, names)) > NAME_CHARS_MAX:
        complaint = f"the names of clients, groups and queues may have at most {NAME_CHARS_MAX} characters"
        raise RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)
    taken: list[MessageQueue] = []
    for first in range(0, len(request.mq_set), QUEUES_A_STEP):
        if first:  # no yield before the first step: a small request would wait behind all large ones
            yield
        queues = [one.queue for one in request.mq_set[first : first + QUEUES_A_STEP]]
        taken += round_.locks.lock(request.consumer_group, queues, request.client_id, clock_ms())
    answer = encode_response(
        command, ResponseCode.SUCCESS, body=encode_body(LockBatchResponseBody([WireQueue.of(queue) for queue in taken]))
    )
    if not taken or not round_.changes.records_locks:
        return answer
    return after(partial(round_.changes.locks_granted, request.consumer_group, request.client_id, taken), answer)


def unlock_queues(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Release queue locks. If another member was refused one of them, notify the group, so that the member need not poll."""
    broker = round_.broker
    request = yield from decode_in_steps(command.body, UnlockBatchRequestBody)
    if broker.is_slave:  # the next master has inherited the locks
        raise NeedsMaster("this broker is a slave: release the locks at its master", ResponseCode.SERVICE_NOT_AVAILABLE)
    group = request.consumer_group
    client_id = request.client_id
    released = list[MessageQueue]()
    for first in range(0, len(request.mq_set), QUEUES_A_STEP):
        if first:
            yield
        queues = [one.queue for one in request.mq_set[first : first + QUEUES_A_STEP]]
        now_ms = clock_ms()
        released += [queue for queue in queues if round_.locks.holder(group, queue, now_ms) == client_id]
        if round_.locks.unlock(group, queues, client_id):
            broker.notices.changed(group)
    answer = None if command.is_oneway else encode_response(command, ResponseCode.SUCCESS)
    if not released or not round_.changes.records_locks:
        return answer
    return after(partial(round_.changes.locks_released, group, client_id, released), answer)
