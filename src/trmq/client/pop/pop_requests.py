"""`PopRequests`: the requests of a `SimpleConsumer`, each to the master of one broker group, or to the slave that stands in for it.

Source: ref:features#3; `MQClientAPIImpl#processPopResponse`.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

import attrs
import trio

from trmq.client.core.calls import API_TIMEOUT
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import NO_ANSWER
from trmq.client.core.unsupported import pop_unsupported
from trmq.client.values.delivery import OPEN, Delivery
from trmq.client.values.messages import decode_intact, set_namespace
from trmq.errors import CLIENT_CLOSED, ConnectionLost, RemoteProtocolError, RemoteRefused, TrmqError
from trmq.message import POP_CK, MessageQueue
from trmq.wire.bodies import encode_body
from trmq.wire.codes import RequestCode, ResponseCode, usual_code
from trmq.wire.command import Command
from trmq.wire.hand_over import NotTheMaster, refusal_of
from trmq.wire.headers import Header
from trmq.wire.headers.pop import ChangeInvisibleTime, ChangeInvisibleTimeResponse, PopMessage, PopMessageResponse
from trmq.wire.headers.send import ConsumerSendMsgBack
from trmq.wire.pop import PLAIN, BatchAck, BatchAckBody, Handle, flag_of, real_topic

from .stand_ins import StandIns

logger = logging.getLogger("trmq.client")

AGAIN_S = 0.5
"""The pause before a request is repeated."""
NOT_NOW = frozenset({ResponseCode.SYSTEM_ERROR, ResponseCode.SYSTEM_BUSY, ResponseCode.SERVICE_NOT_AVAILABLE})
"""The refusals of a broker that is no master at present, or whose replicas are late."""
AT_A_SLAVE = frozenset({RequestCode.POP_MESSAGE, RequestCode.BATCH_ACK_MESSAGE, RequestCode.CHANGE_MESSAGE_INVISIBLETIME})
"""The requests that a slave serves while it stands in."""


@attrs.frozen
class PopRequests:
    """Sends the pops, acks and nacks of one consumer group. `kind` is the class of the messages that a pop returns."""

    instance: Instance
    group: str
    kind: type[Delivery]

    async def _ask(self, topic: str, broker: str, code: int, fields: Header | None, body: bytes, timeout: float) -> Command:
        """Send one request to the broker group, and return its answer. Raises `TrmqError` for a refusal or a missing answer.

        Each failure except NO_MESSAGE also starts a refresh of the topic's route, because the master may have changed.
        """
        instance = self.instance
        if instance.remoting.closed:
            raise ConnectionLost(CLIENT_CLOSED, definite=True)
        slave = instance.feature(StandIns).find(topic, broker, self.group) if code in AT_A_SLAVE else None
        address = slave or instance.master(topic, broker)
        try:
            if address is None:
                raise ConnectionLost(f"broker {broker} has no master now", definite=True)
            await instance.health.check_name(address, broker)
            answer = await instance.remoting.request(address, code, fields, body, timeout=timeout)
            if answer.code not in (ResponseCode.SUCCESS, ResponseCode.POLLING_TIMEOUT):
                raise pop_unsupported(address, code, answer) or refusal_of(answer)
        except TrmqError as error:
            if not isinstance(error, RemoteRefused) or error.code != ResponseCode.NO_MESSAGE:
                instance.refresh_soon(topic)
            if address is not None and isinstance(error, NO_ANSWER):
                instance.health.lost(address)
            raise
        return answer

    async def _insist(self, message: Delivery, code: int, fields: Header | None, body: bytes, timeout: float) -> Command:
        """Send a request about `message`, and repeat it after passing failures for up to `timeout` seconds.

        A new master knows the handles too, so the request can succeed after a failover.
        """
        topic = message.queue.topic
        broker = message.queue.broker_name
        deadline = trio.current_time() + timeout
        while True:
            try:
                return await self._ask(topic, broker, code, fields, body, min(API_TIMEOUT, deadline - trio.current_time()))
            except TrmqError as error:
                is_not_now = isinstance(error, RemoteRefused) and usual_code(error.code, error.remark) in NOT_NOW
                passing = is_not_now or isinstance(error, (*NO_ANSWER, NotTheMaster))
                if not passing or self.instance.remoting.closed or trio.current_time() + 2 * AGAIN_S > deadline:
                    raise
            await trio.sleep(AGAIN_S)

    async def pop(self, broker: str, asked: PopMessage) -> tuple[list[Delivery], bool]:
        """Pop once. Returns the messages, and whether the broker has more. A damaged record stays unacknowledged."""
        answer = await self._ask(
            asked.topic, broker, code=RequestCode.POP_MESSAGE, fields=asked, body=b"", timeout=API_TIMEOUT + asked.poll_time / 1000
        )
        return self.read(broker, asked, answer) if answer.code == ResponseCode.SUCCESS else ([], False)

    def read(self, broker: str, asked: PopMessage, answer: Command) -> tuple[list[Delivery], bool]:
        """Decode the answer to a pop, and give each message its handle. Returns the messages, and whether the broker has more.

        A handle's `flag` says whether the message lies in the asked topic (`PLAIN`) or in a retry topic. The application sees the asked
        topic in both cases.
        """
        head = answer.header(PopMessageResponse)
        messages = self._decode(bytes(answer.body), broker, orderly=bool(asked.order))
        set_namespace(messages, self.instance.namespace)
        starts = entries_of(head.start_offset_info)
        counts = entries_of(head.order_count_info)
        served_by = self.instance.feature(StandIns).known(asked.topic, broker) or self.instance.master(asked.topic, broker) or ""
        retried = any(flag != PLAIN for flag, _ in starts)
        for message in messages:
            flag = flag_of(message.queue.topic)
            queue_id = message.queue.queue_id
            start = starts.get((flag, str(queue_id)), message.offset)
            # The asked topic may be the group's own retry topic. Brokers give that a retry's flag, but its handle needs the plain one.
            if message.queue.topic == asked.topic:
                start = message.offset if len(messages) == 1 and flag != PLAIN else start
                flag = PLAIN
            message.handle = Handle(
                start_offset=start,
                pop_ms=head.pop_time,
                invisible_ms=head.invisible_time,
                revive_qid=head.revive_qid,
                flag=flag,
                broker_name=broker,
                queue_id=queue_id,
                offset=message.offset,
            )
            if retried and POP_CK in message.properties:  # Apache's broker has replaced the name of its retry topic
                message.handle = Handle.parse(message.properties[POP_CK])
            if retried:
                message.queue = MessageQueue(asked.topic, broker, queue_id)
            if counts:
                message.reconsume_times = counts.get((flag, f"qo{queue_id}%{message.offset}"), message.reconsume_times)
            message.state = OPEN
            message.served_by = served_by
        return messages, head.rest_num > 0

    def _decode(self, data: bytes, broker: str, *, orderly: bool) -> list[Delivery]:
        """Decode the records of an answer. Raises the problem of a damaged record if no message is left.

        Damaged records are skipped. Otherwise the records behind them would come again with them, until all are dead letters. With
        `orderly`, the messages end at the first damaged record.
        """
        messages, problem = decode_intact(data, broker, self.kind)
        if problem is not None and not orderly:
            messages = []
            at = 0
            while size := int.from_bytes(data[at : at + 4]):
                messages += decode_intact(data[at : at + size], broker, self.kind)[0]
                at += size
        if problem is not None:
            if not messages:
                raise problem
            logger.warning(
                "group %s has popped a damaged record at broker %s, and the application does not get that record: %s",
                self.group,
                broker,
                problem,
            )
        return messages

    async def ack(self, messages: list[Delivery], timeout: float) -> None:
        """Acknowledge messages in one request. They must be of one broker group."""
        body = encode_body(BatchAckBody(messages[0].queue.broker_name, list(self._batches(messages))))
        await self._insist(messages[0], RequestCode.BATCH_ACK_MESSAGE, None, body, timeout)

    def _batches(self, messages: list[Delivery]) -> Iterable[BatchAck]:
        """Group the acks by pop and queue. In each group, bit n stands for the message at the handle's start offset plus n."""
        bits: dict[tuple[str, Handle], int] = {}
        for message in messages:
            key = message.queue.topic, message.handle._replace(offset=0)
            bits[key] = bits.get(key, 0) | 1 << (message.offset - message.handle.start_offset)
        for (topic, one), number in bits.items():
            yield BatchAck.of(self.group, topic, one, number)

    async def change(self, message: Delivery, invisible_ms: int, timeout: float, *, counts: bool = True) -> None:
        """Set the invisible time, and give the message its new handle. Without `counts`, the delivery does not count as an attempt."""
        old = message.handle
        topic = real_topic(message.queue.topic, self.group, old.flag)
        asked = ChangeInvisibleTime(
            consumer_group=self.group,
            topic=topic,
            queue_id=old.queue_id,
            extra_info=str(old),
            offset=old.offset,
            invisible_time=invisible_ms,
            suspend=None if counts else True,
        )
        asked.trmq_failure = failure_of(message)
        new = (await self._insist(message, RequestCode.CHANGE_MESSAGE_INVISIBLETIME, asked, b"", timeout)).header(
            ChangeInvisibleTimeResponse
        )
        message.handle = old._replace(
            start_offset=old.offset, pop_ms=new.pop_time, invisible_ms=new.invisible_time, revive_qid=new.revive_qid
        )

    async def dead_letter(self, message: Delivery, timeout: float) -> None:
        """Have the master copy the message to the dead-letter topic, and then acknowledge it."""
        asked = ConsumerSendMsgBack(offset=message.phy_offset, group=self.group, delay_level=-1, origin_msg_id=message.message_id)
        asked.origin_topic = message.full_topic
        asked.trmq_failure = failure_of(message)
        await self._insist(message, RequestCode.CONSUMER_SEND_MSG_BACK, asked, b"", timeout)
        await self.ack([message], timeout)


def failure_of(message: Delivery) -> str | None:
    return getattr(message, "failure", "") or None


def entries_of(text: str | None) -> dict[tuple[str, str], int]:
    """Parse a list in a pop's answer, such as "0 3 17;1 0 5", as (flag, queue) -> number. Raises `RemoteProtocolError`."""
    try:
        return {(flag, queue): int(value) for flag, queue, value in (entry.split(" ") for entry in (text or "").split(";") if entry)}
    except ValueError:
        raise RemoteProtocolError(f"the broker's answer to a pop is malformed: it has the invalid list {str(text)[:80]!r}") from None
