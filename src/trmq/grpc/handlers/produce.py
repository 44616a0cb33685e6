"""The handlers of a gRPC producer's calls: SendMessage, EndTransaction and RecallMessage. Each becomes remoting requests to a master.

A `Flow` is a generator that waits without a task: read `yield from` as `await` (see `flow`).

Source: ref:grpc#5.
"""

from __future__ import annotations

from functools import partial

import trio
from msgspec.structs import asdict

from trmq import message as names
from trmq.errors import TrmqError
from trmq.grpc import schema as pb
from trmq.grpc.flow import Flow
from trmq.grpc.http2 import Call
from trmq.grpc.links import DEADLINE_MARGIN_S, is_transient
from trmq.grpc.messages import TRANSACTION, checked_id, properties_of, type_of, unzipped
from trmq.grpc.receipts import CHARS_MAX, TransactionId
from trmq.grpc.schema import Code, TransactionResolution
from trmq.grpc.session import ClientSession
from trmq.grpc.status import OK, Refused, check_count, is_unknown_queue, summary
from trmq.grpc.topics import Topic
from trmq.grpc.unanswered import FirstTry, SendName, may_be_stored
from trmq.grpc.versions import knows
from trmq.message import MessageQueue
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.headers.send import EndTransaction, RecallMessage, SendMessageResponse, SendMessageV2
from trmq.wire.limits import SendForUser
from trmq.wire.recall import RecallHandle
from trmq.wire.repeat import REPEAT_WITHIN_S, UNIQUE_MARK

_OUTCOMES: dict[int, int] = {
    TransactionResolution.COMMIT: names.TRANSACTION_COMMIT,
    TransactionResolution.ROLLBACK: names.TRANSACTION_ROLLBACK,
}


def send_message(session: ClientSession, call: Call, topic: Topic, request: pb.SendMessageRequest) -> Flow[pb.SendMessageResponse]:
    """Send the request's messages one after the other, and return a status for each.

    After a failure, the remaining messages are not sent, and get the same status. That keeps their order.
    """
    messages = request.messages
    entries = []
    check_count(len(messages), "messages")
    if len(messages) > 1 and any(message.topic.name != topic.name for message in messages):
        raise Refused(Code.MESSAGE_CORRUPTED, "the messages have different topics: send one request for each")
    failure: TrmqError | None = None
    for message in messages[:]:
        if failure is None:
            try:
                entries.append((yield from _send(session, call, topic, message)))
                continue
            except TrmqError as error:
                failure = error.with_traceback(None)
        status = session.shared.access.status_for(call, failure)
        entries.append(pb.SendResultEntry(status=status, message_id=message.system_properties.message_id))
    return response_of(entries)


def response_of(entries: list[pb.SendResultEntry]) -> pb.SendMessageResponse:
    return pb.SendMessageResponse(status=summary([entry.status for entry in entries]), entries=entries)


def _send(session: ClientSession, call: Call, topic: Topic, message: pb.Message) -> Flow[pb.SendResultEntry]:
    """Check one message, translate it into a remoting send, and have it stored. Raises `Refused`, or the error of the send."""
    shared = session.shared
    name = topic.name
    system = message.system_properties
    body = message.body
    properties = properties_of(message, system)
    size_max = shared.config.max_message_size
    if system.body_encoding == pb.Encoding.GZIP:
        body = yield from shared.tasks.wait(partial(shared.instance.host.calculate, partial(unzipped, body, size_max)))
    if not 0 < len(body) <= size_max:
        code = Code.MESSAGE_BODY_TOO_LARGE if body else Code.MESSAGE_BODY_EMPTY
        code = code if knows(session.language, call, code) else Code.BAD_REQUEST
        raise Refused(code, f"the body has {len(body)} bytes: give 1 to {size_max} (maxMessageSize)")
    if (kind := type_of(properties)) not in topic.types:
        complaint = f"topic {name} accepts no {kind.name} message: send it to a topic with message.type={kind.name}"
        raise Refused(Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, complaint)
    if names.TIMER_DELIVER_MS in properties:
        delay_ms = int(properties[names.TIMER_DELIVER_MS]) - shared.instance.host.wall_ms()
        delay_max = shared.config.max_delay_time_mills
        if 0 < delay_max < delay_ms:
            raise Refused(Code.ILLEGAL_DELIVERY_TIME, f"the delay is {delay_ms} ms: give at most {delay_max} (maxDelayTimeMills)")
    if len(encoded := names.encode_properties(properties)) > names.PROPERTIES_BYTES_MAX:
        complaint = f"properties, tag and keys have {len(encoded)} bytes: give fewer than {names.PROPERTIES_BYTES_MAX}"
        raise Refused(Code.MESSAGE_PROPERTIES_TOO_LARGE, complaint)
    if kind is TRANSACTION:
        session.answers_checks(name)
    flag = names.TRANSACTION_PREPARED if kind is TRANSACTION else 0
    born_ms = pb.ms_of(system.born_timestamp)
    if not born_ms or not -(1 << 63) <= born_ms < 1 << 63:
        born_ms = shared.instance.host.wall_ms()
    # A broker would create a missing topic from `default_topic`. That is the topic itself here, so a send creates none.
    fields = SendMessageV2(
        producer_group=name,
        topic=name,
        default_topic=name,
        default_topic_queue_nums=1,
        queue_id=0,
        sys_flag=flag,
        born_timestamp=born_ms,
        flag=0,
        properties=encoded.decode(),
    )
    if session.limited_sender:
        fields = SendForUser(**asdict(fields), sender=session.limited_sender)
    key = properties.get(names.LITE_TOPIC) or properties.get(names.SHARDING_KEY)
    broker, stored = yield from _store(session, call, topic, SendName(name, properties[names.UNIQ_KEY], key), fields, body)
    entry = pb.SendResultEntry(status=OK, message_id=properties[names.UNIQ_KEY], offset=stored.queue_offset)
    if kind is TRANSACTION:
        entry.transaction_id = str(TransactionId(stored.queue_offset, names.decode_message_id(stored.msg_id)[1], broker))
    if stored.recall_handle:
        entry.recall_handle = stored.recall_handle
    return entry


def _store(
    session: ClientSession, call: Call, topic: Topic, name: SendName, fields: SendMessageV2, body: bytes
) -> Flow[tuple[str, SendMessageResponse]]:
    """Send a message, with retries, until a master has stored it. Returns its broker group, and the answer.

    An attempt may have been stored although it has failed. Then the later attempts are repeats: they go to the same queue with the same
    born time and a mark, so that the broker stores the message once. `session.unanswered` keeps that first attempt, also for the client's
    own retry in a new call.
    """
    topics = session.shared.topics
    unanswered = session.unanswered
    # The first attempt that may be stored, if there is one.
    first = unanswered.tries.get(name)
    broker = ""
    # Such an attempt whose broker group this call avoids.
    left: FirstTry | None = None

    def can_leave(tried: FirstTry) -> bool:
        """Whether the message may go to another broker group: no key binds it to a queue, and another group has a master."""
        return name.key is None and any(topics.has_master(topic, other) for other in topic.brokers if other != tried.queue.broker_name)

    def is_better_elsewhere(tried: FirstTry) -> bool:
        return can_leave(tried) and (tried.repeat_failed or not topics.has_master(topic, tried.queue.broker_name))

    # The client tries again, and that group still fails. A duplicate at another group is better than a failed send.
    if first is not None and first.call_number != call.number and is_better_elsewhere(first):
        del unanswered.tries[name]
        left = first
        first = None

    def given_up(queue: MessageQueue, _: Call) -> None:
        """Note that the call has ended while a send waited for its answer. The message may be stored."""
        if unanswered.note(name, queue, fields.born_timestamp, call.number).call_number != call.number:
            unanswered.note_failed_repeat(name)

    def attempt() -> Flow[Command]:
        nonlocal first, broker
        if first is None:
            queue = topics.queue_for(topic, name.key)
            mark = None
            if left is not None and queue.broker_name == left.queue.broker_name:
                others = (each for each in topic.writable if each.broker_name != queue.broker_name)
                queue = next((each for each in others if topics.has_master(topic, each.broker_name)), left.queue)
                if queue is left.queue:  # the other groups have failed meanwhile
                    mark = UNIQUE_MARK
                    fields.born_timestamp = left.born_ms
        elif trio.current_time() > first.lost_at + REPEAT_WITHIN_S and is_better_elsewhere(first):
            raise Refused(
                Code.INTERNAL_SERVER_ERROR,
                "the broker group that may have stored the message has no master: send it again; this can create a duplicate",
            )
        else:
            # Repeat the first attempt. The mark promises that no other send has this id, and each deliberate send has its own.
            queue = first.queue
            mark = UNIQUE_MARK
            fields.born_timestamp = first.born_ms
        fields.queue_id = queue.queue_id
        broker = queue.broker_name
        call.on_end = partial(given_up, queue)
        try:
            answer = yield from session.links.request(topic.name, broker, RequestCode.SEND_MESSAGE_V2, fields, body, mark)
        except TrmqError as error:
            if is_unknown_queue(error):  # the topic has got fewer queues, so the next attempt must choose again
                first = call.on_end = None
                unanswered.tries.pop(name, None)
                yield from topics.get(topic.name, fresh=True, may_create=False)
            elif first is None and may_be_stored(error):
                first = unanswered.note(name, queue, fields.born_timestamp, call.number)
            elif first is not None and not is_transient(error):
                unanswered.note_failed_repeat(name)
            raise
        finally:
            call.on_end = None
        if not call.open:  # the client has given up, and may try again
            unanswered.note(name, queue, fields.born_timestamp, call.number)
        # The response will reach the client in time, so no retry will come. Nearer to the deadline, the first attempt stays noted.
        elif first is not None and trio.current_time() + DEADLINE_MARGIN_S < call.deadline:
            unanswered.tries.pop(name, None)
        return answer

    answer = yield from session.links.retry(call, topic.name, attempt)
    return broker, answer.header(SendMessageResponse)


def end_transaction(session: ClientSession, call: Call, topic: Topic, request: pb.EndTransactionRequest) -> Flow[pb.Response]:
    """Commit or roll back a half message at the broker group that has it. Any other resolution leaves the transaction open."""
    half = TransactionId.parse(request.transaction_id)
    message_id = checked_id(request.message_id)
    if (outcome := _OUTCOMES.get(request.resolution)) is not None:
        from_check = request.source == pb.TransactionSource.SOURCE_SERVER_CHECK
        fields = EndTransaction(
            producer_group=topic.name,
            tran_state_table_offset=half.queue_offset,
            commit_log_offset=half.phy_offset,
            commit_or_rollback=outcome,
            msg_id=message_id,
            topic=topic.name,
            from_transaction_check=from_check,
            transaction_id=message_id,
        )
        yield from session.links.request_with_retry(call, topic.name, half.broker, RequestCode.END_TRANSACTION, fields)
    return pb.Response(status=OK)


def recall_message(session: ClientSession, call: Call, topic: Topic, request: pb.RecallMessageRequest) -> Flow[pb.RecallMessageResponse]:
    """Recall a scheduled message at the broker group that its handle names."""
    text = request.recall_handle
    if len(text) > CHARS_MAX or (handle := RecallHandle.decode(text)) is None:
        raise Refused(Code.BAD_REQUEST, f"{text[:80]!r} is not a recall handle: use the handle from the send's response")
    yield from session.links.request_with_retry(
        call, topic.name, handle.broker_name, RequestCode.RECALL_MESSAGE, RecallMessage(topic.name, text, topic.name)
    )
    return pb.RecallMessageResponse(status=OK, message_id=handle.unique_key)
