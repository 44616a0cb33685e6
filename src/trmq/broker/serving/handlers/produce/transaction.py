"""END_TRANSACTION (37) and RESUME_CHECK_HALF_MESSAGE (323). Both answer like a send: after the flush and the slaves.

The request names its half message by offsets, which a failover can give to another message. So the key must agree too.

Source: ref:features#1.2, #1.4; `EndTransactionProcessor`, `AdminBrokerProcessor#resumeCheckHalfMessage`.
"""

from __future__ import annotations

from trmq.broker.base.commit.pending_acks import Stored
from trmq.broker.features.transactions import half
from trmq.broker.features.transactions.ledger import State
from trmq.broker.features.transactions.recovery import was_resumed
from trmq.broker.state.round import Round
from trmq.errors import RemoteProtocolError
from trmq.log.base.cold_reads import read_nowait
from trmq.message import (
    CHECK_MAX_TOPIC,
    HALF_TOPIC,
    PRODUCER_GROUP,
    REAL_TOPIC,
    TRANSACTION_COMMIT,
    TRANSACTION_ROLLBACK,
    UNIQ_KEY,
    StoredMessage,
    decode_message_id,
)
from trmq.remoting import Answer, Connection, HandlerSteps
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.send import EndTransaction, ResumeCheckHalfMessage

OUTCOMES = {TRANSACTION_COMMIT: State.COMMITTED, TRANSACTION_ROLLBACK: State.ROLLED_BACK}
UNKNOWN = 0
ENDED_AS: dict[int, str] = {
    State.COMMITTED: "committed",
    State.ROLLED_BACK: "rolled back",
    State.DISCARDED: f"moved to {CHECK_MAX_TOPIC} after its last check; an operator can resume it",
}
AS_SENT = "use the values from the answer to the half message"


def end_transaction(round_: Round, conn: Connection, command: Command) -> Answer:
    """Commit or roll back a transaction.

    The outcome UNKNOWN changes nothing, and a repeated request succeeds again. Raises `RemoteProtocolError` if the request names no half
    message, or if the transaction has ended in another way.
    """
    broker = round_.broker
    opened = round_.opened
    header = command.header(EndTransaction)
    if header.commit_or_rollback == UNKNOWN:
        return _success(command)
    if (wanted := OUTCOMES.get(header.commit_or_rollback)) is None:
        remark = f"commitOrRollback={header.commit_or_rollback} must be 8 (commit), 12 (roll back) or 0 (unknown)"
        raise RemoteProtocolError(remark, ResponseCode.INVALID_PARAMETER)
    store = opened.store
    offset = header.tran_state_table_offset
    ledger = opened.transactions.ready(offset)
    recent = opened.transactions.take_recent(offset)
    # The usual commit: its half message is still in memory, so the log need not be read.
    if recent is not None and wanted == State.COMMITTED and _names(header, recent):
        broker.guard.check_topic(conn, command, recent.committed.topic, "Pub")
        if opened.transactions.commit_recent(ledger, recent):
            return _stored(round_, command)
    present = opened.transactions.present_offset(ledger, offset, header.commit_log_offset)
    message = read_nowait(store.disk, lambda: half.read(store, store.queue(HALF_TOPIC, 0), present))
    if message is not None:
        broker.guard.check_topic(conn, command, message.properties.get(REAL_TOPIC, HALF_TOPIC), "Pub")
    message = _checked(message, header)
    # The producer has just sent this half message again. The rollback is about its first try, and must not end the second one.
    if wanted == State.ROLLED_BACK and header.from_transaction_check and opened.transactions.is_at_work(message):
        return _success(command)  # as for UNKNOWN: the next check asks again
    state = opened.transactions.end(ledger, message, wanted)
    if state != wanted and state in ENDED_AS and (state, wanted) != (State.DISCARDED, State.ROLLED_BACK):
        raise RemoteProtocolError(f"the transaction has ended: it was {ENDED_AS[state]}", ResponseCode.TRANSACTION_FAILED)
    return _stored(round_, command)


def _names(header: EndTransaction, recent: half.Recent) -> bool:
    """Whether the request names this half message in memory. This is the usual case of `_checked`."""
    message = recent.committed
    return (
        header.commit_log_offset == message.prepared_offset
        and header.producer_group == recent.group
        and message.keys[0] in (header.msg_id, header.transaction_id)
        and header.topic in (message.topic, None)
    )


def _checked(message: StoredMessage | None, header: EndTransaction) -> StoredMessage:
    """Return the half message if all fields of the request agree with it.

    Raises `RemoteProtocolError` otherwise. The first words of each refusal are Apache's.
    """
    if message is None:
        problem = (
            "Find prepared transaction message failed: tranStateTableOffset names no half message; either its transaction has ended and "
            f"retention has removed it, or the offset is wrong: {AS_SENT}"
        )
    elif (named := _named(message, header)) is None:
        problem = f"The commit log offset wrong: commitLogOffset and tranStateTableOffset name different messages; {AS_SENT}"
    elif message.properties.get(PRODUCER_GROUP) != header.producer_group:
        problem = "The producer group wrong: producerGroup must be the group that sent the half message"
    elif not _has_id(named, header):
        problem = f"msgId names another message than the offsets do, so the half message may be lost; {AS_SENT}"
    elif not _is_for(message, header.topic, HALF_TOPIC):
        problem = (
            "the commit or rollback is refused and changes nothing: its field topic must be the topic to which the half message was sent"
        )
    else:
        return message
    raise RemoteProtocolError(problem, ResponseCode.SYSTEM_ERROR)


def _named(message: StoredMessage, header: EndTransaction) -> StoredMessage | None:
    """The half message, or its first one, whichever has the request's offsets. None if neither has them."""
    offsets = header.tran_state_table_offset, header.commit_log_offset
    return next((one for one in (message, half.first_of(message)) if (one.queue_offset, one.phy_offset) == offsets), None)


def _has_id(message: StoredMessage, header: EndTransaction) -> bool:
    """Whether the request has the message's UNIQ_KEY or its offset message id. A client that sets no key has only the latter."""
    key = message.properties.get(UNIQ_KEY)
    return key in (header.msg_id, header.transaction_id) or (
        len(header.msg_id) in (32, 56) and header.msg_id[-16:] == f"{message.phy_offset:016X}"
    )


def _is_for(message: StoredMessage, topic: str | None, system_topic: str) -> bool:
    """Whether the request's `topic` is absent or fits the message. Java's client leaves out the namespace."""
    real = message.properties.get(REAL_TOPIC, "")
    return not topic or topic in (real, system_topic, real.partition("%")[2])


def resume_check(round_: Round, conn: Connection, command: Command) -> Answer:
    """Open a transaction again that was discarded after its last check, so that the broker checks it anew."""
    opened = round_.opened
    header = command.header(ResumeCheckHalfMessage)
    store = opened.store
    _, phy = decode_message_id(header.msg_id or "")
    ledger = opened.transactions.ready()

    def read() -> StoredMessage | None:
        queue = store.queue(CHECK_MAX_TOPIC, 0)
        return None if queue is None else half.read(store, queue, queue.find(phy))

    message = read_nowait(store.disk, read)
    if message is None or message.phy_offset != phy or not _is_for(message, header.topic, CHECK_MAX_TOPIC):
        remark = f"Put message back to {HALF_TOPIC} failed: msgId must be the offset message id of a message in {CHECK_MAX_TOPIC}"
        raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)
    round_.broker.guard.check_topic(conn, command, message.properties.get(REAL_TOPIC, HALF_TOPIC), "Pub", "Update")
    if store.index is None:
        return _resume_once(round_, command, message)
    opened.transactions.resume(ledger, message)
    return _stored(round_, command)


def _resume_once(round_: Round, command: Command, discarded: StoredMessage) -> HandlerSteps:
    """Resume a transaction on a broker without a key index, unless an earlier resume has ended already.

    Only the key index shows whether an earlier resume has led to a commit.
    """
    opened = round_.opened
    is_repeat = yield from was_resumed(opened.store, discarded)
    ledger = opened.transactions.ready()
    if is_repeat and half.identity(discarded) not in ledger.copies:
        remark = (
            "this resume is refused: the transaction was resumed before, and has since been committed, rolled back or discarded again; "
            f"if it was discarded again, resume its newest message in {CHECK_MAX_TOPIC}"
        )
        raise RemoteProtocolError(remark, ResponseCode.TRANSACTION_FAILED)
    opened.transactions.resume(ledger, discarded)
    return _stored(round_, command)


def _success(command: Command) -> bytes | None:
    return None if command.is_oneway else encode_response(command, ResponseCode.SUCCESS)


def _stored(round_: Round, command: Command) -> Stored:
    """A SUCCESS that waits for the log's end. For a repeated request, that covers the records of the first one."""
    return Stored(command, _success(command), round_.admission.cover_log(), waits=True)
