"""`Transaction`: a half message and its end. Source: `DefaultMQProducerImpl#sendMessageInTransaction`; ref:features#1."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import attrs
import trio

from trmq.client.values.messages import Message, SendResult, SendStatus
from trmq.errors import MessageIllegal, RemoteRefused, SendFailed, TrmqError
from trmq.message import (
    PRODUCER_GROUP,
    TRAN_MSG,
    TRANSACTION_COMMIT,
    TRANSACTION_ROLLBACK,
    MessageQueue,
    decode_message_id,
    decode_properties,
    encode_properties,
)
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.send import EndTransaction
from trmq.wire.transaction import CHECK_IMMUNITY, HELD, renamed

from .backlog import Carried, next_number
from .checkers import Checkers
from .sender import Selector, Sender

logger = logging.getLogger("trmq.client")


class Transaction:
    """Made by `Producer.transaction`. The broker has the message, but consumers do not get it before the commit.

    >>> async def checker(message):
    ...     return None
    >>> async def main():
    ...     async with trmq.connect(namesrv) as mq, mq.producer(group="shop", checker=checker) as producer:
    ...         async with producer.transaction("orders", b"paid") as transaction:
    ...             print(len(transaction.message_id), transaction.result.status.name, await transaction.commit())
    ...         async with producer.transaction("orders", b"declined") as transaction:
    ...             print(await transaction.rollback())
    ...         async with producer.transaction("orders", b"not sure") as transaction:
    ...             transaction.leave_open()
    >>> trio.run(main)
    32 SEND_OK True
    True
    """

    def __init__(self, sender: Sender, result: SendResult, group: str) -> None:
        self._sender = sender
        self._result = result
        self._group = group
        self._outcome: int | None = None
        self._left_open = self._confirmed = False

    @property
    def message_id(self) -> str:
        """The message's UNIQ_KEY. Save it with your own work, so that the checker can find the outcome."""
        return self._result.message_id

    @property
    def result(self) -> SendResult:
        """The broker's answer to the half message. Its offsets are not those that consumers will see."""
        return self._result

    async def commit(self) -> bool:
        """Let consumers have the message. False: the broker has not confirmed that, and will ask the checker if it must.

        Raises `RemoteRefused` if the broker has rolled the transaction back or has given up on it.
        """
        return await self._end(TRANSACTION_COMMIT)

    async def rollback(self) -> bool:
        """Drop the message. Returns and raises like `commit`."""
        return await self._end(TRANSACTION_ROLLBACK)

    def leave_open(self) -> None:
        """The end of the block will not commit. The broker asks the checker later."""
        self._left_open = True

    async def _end(self, outcome: int) -> bool:
        """Commit or roll back, and return whether the broker has confirmed it. Raises `ValueError` after the other outcome.

        Only the first call tells the broker, because Apache's broker would store a second commit again.
        """
        if self._outcome is None:
            self._outcome = outcome
            try:
                await self._tell(outcome)
                self._confirmed = True
            except TrmqError as error:
                if isinstance(error, RemoteRefused) and error.code == ResponseCode.TRANSACTION_FAILED:
                    raise
                logger.warning(
                    "the commit or rollback of transaction %s is not confirmed, so the broker may ask the checker for the outcome: %s",
                    self.message_id,
                    error,
                )
        elif outcome != self._outcome:
            raise ValueError(
                f"transaction {self.message_id} has already ended with the opposite outcome: call only one of commit and rollback"
            )
        return self._confirmed

    async def _tell(self, outcome: int) -> None:
        """Send END_TRANSACTION through the backlog of the half message's broker group, within the producer's timeout."""
        sender = self._sender
        result = self._result
        key = self.message_id
        _, phy = decode_message_id(result.offset_message_id)
        header = EndTransaction(
            producer_group=self._group,
            tran_state_table_offset=result.offset,
            commit_log_offset=phy,
            commit_or_rollback=outcome,
            msg_id=key,
            topic=result.queue.topic,
            from_transaction_check=False,
            transaction_id=key,
        )
        queue = MessageQueue(result.queue.topic, sender.instance.home(result.queue), result.queue.queue_id)
        request = Carried(next_number(), queue, RequestCode.END_TRANSACTION, header, is_send=False)
        request.deadline = request.repeat_until = trio.current_time() + sender.timeout
        answer = await sender.backlogs[queue.topic, queue.broker_name].ask(request)
        if answer.code != ResponseCode.SUCCESS:
            raise RemoteRefused(answer.code, answer.remark)


def as_half(message: Message, check_after: int | None) -> Message:
    """The message as a half message. `check_after` is the time in seconds before the broker may check the transaction.

    A delay is kept under another property name until the commit (`HELD`). Raises `MessageIllegal`.
    """
    added = {TRAN_MSG: "true"}
    if check_after is not None:
        if not isinstance(check_after, int) or check_after < 1:
            raise MessageIllegal(f"check_after={check_after!r} must be a whole number of seconds, at least 1")
        added[CHECK_IMMUNITY] = str(check_after)
    properties = renamed(decode_properties(message.properties), HELD) | added
    properties.pop(PRODUCER_GROUP, None)  # `begin` adds it
    return attrs.evolve(message, properties=encode_properties(properties).decode())


@asynccontextmanager
async def begin(
    sender: Sender, half: Message, queue: MessageQueue | None, selector: Selector | None, timeout: float | None
) -> AsyncIterator[Transaction]:
    """Send the half message, and yield its transaction. A normal end of the block commits, unless it is decided or left open.

    If the block raises before it has decided, the broker gets no outcome, and asks the checker later. Raises `SendFailed` if the half
    message gets another status than SEND_OK.
    """
    checkers = sender.instance.feature(Checkers)
    key = half.unique_key
    marks = checkers.marks(sender, half.topic)
    half = attrs.evolve(half, properties=half.properties + encode_properties(marks).decode())
    with sender.in_use(key), checkers.running(key):
        transaction = Transaction(sender, await sender.send(half, timeout=timeout, queue=queue, selector=selector), marks[PRODUCER_GROUP])
        if (status := transaction.result.status) != SendStatus.SEND_OK:  # a failover could lose the message (ref:features#T1)
            await transaction.rollback()
            raise SendFailed(
                f"the half message got {status.name}, so the transaction has not begun: check the broker's slaves and disk",
                key,
                unknown=False,
            )
        yield transaction
        if transaction._outcome is None and not transaction._left_open:
            with trio.CancelScope(shield=True):  # the block's work is done; the request has a time limit
                await transaction.commit()
