"""The synchronous send of an official client (ref:client#3). All tries share 3 s, and no pause is between them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import count

import attrs
import trio

from trmq.message import AUTO_CREATE_TOPIC, MAX_RECONSUME_TIMES, RECONSUME_TIME, MessageQueue, encode_properties
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.send import SendMessageV2
from trmq.wire.names import INNER_PRODUCER_GROUP
from trmq_lab.official.link import Link

SEND_S = 3.0
STORED = (ResponseCode.SUCCESS, ResponseCode.FLUSH_DISK_TIMEOUT, ResponseCode.FLUSH_SLAVE_TIMEOUT, ResponseCode.SLAVE_NOT_AVAILABLE)
"""The clients return these codes as a status, without an error."""
Selector = Callable[[Sequence[MessageQueue]], MessageQueue]


@attrs.define
class Sent:
    began: float
    errors: list[str] = attrs.Factory(list)
    """Those of the tries that failed."""
    answer: Command | None = None
    """The answer that says that the message is stored."""

    @property
    def is_ok(self) -> bool:
        return self.answer is not None and self.answer.code == ResponseCode.SUCCESS


class Producer:
    """It polls a route before a send, if the poll is due or the route has no queue to write to. `on_try` gets the body of each try."""

    def __init__(self, link: Link, on_try: Callable[[bytes], None] = lambda body: None) -> None:
        self._link = link
        self._on_try = on_try
        self._turns = count()

    async def send(self, topic: str, body: bytes, properties: Mapping[str, str], selector: Selector | None = None) -> Sent:
        link = self._link
        habits = self._link.habits
        if link.is_poll_due(topic) or not link.writable(topic):
            await link.poll(topic)
        sent = Sent(trio.current_time())
        if not (queues := link.writable(topic)):
            sent.errors.append("the route has no queue")
            return sent
        queue = None
        with trio.move_on_after(SEND_S) as limit:
            for _ in range(habits.keyed_send_tries if selector else habits.send_tries):
                queue = selector(queues) if selector else self._next_queue(queues, failed=queue)
                self._on_try(body)
                master = link.master(queue.broker_name)
                answer = await link.ask(master, RequestCode.SEND_MESSAGE_V2, _header(queue, properties), body, within=float("inf"))
                if answer is not None and answer.code in STORED:
                    sent.answer = answer
                    break
                sent.errors.append("the connection ended" if answer is None else f"{answer.code} {answer.remark}")
                if answer is not None and answer.code not in habits.retried_codes:
                    break
        if limit.cancelled_caught:
            sent.errors.append("no answer in time")
        return sent

    def _next_queue(self, queues: list[MessageQueue], failed: MessageQueue | None) -> MessageQueue:
        """A retry prefers another broker group."""
        queues = [one for one in queues if failed is None or one.broker_name != failed.broker_name] or queues
        return queues[next(self._turns) % len(queues)]


def _header(queue: MessageQueue, properties: Mapping[str, str]) -> SendMessageV2:
    """The two counts of a copy for a retry topic move from its properties into the header."""
    counts = {name: int(properties[name]) for name in (RECONSUME_TIME, MAX_RECONSUME_TIMES) if name in properties}
    return SendMessageV2(
        producer_group=INNER_PRODUCER_GROUP if counts else "p",
        topic=queue.topic,
        default_topic=AUTO_CREATE_TOPIC,
        default_topic_queue_nums=1,
        queue_id=queue.queue_id,
        sys_flag=0,
        born_timestamp=0,
        flag=0,
        properties=encode_properties({name: value for name, value in properties.items() if name not in counts}).decode(),
        reconsume_times=counts.get(RECONSUME_TIME),
        max_reconsume_times=counts.get(MAX_RECONSUME_TIMES),
    )
