"""A consumer whose application pulls one queue, and chooses its offsets: Java's lite pull consumer with `assign`, or its plain one.

Each pull has the subscription. The lite one's heartbeat has none, and the plain one's has the version 0.
Source: `DefaultLitePullConsumerImpl`, `DefaultMQPullConsumerImpl`.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from trmq.common.record import decode_records
from trmq.message import MessageQueue, StoredMessage
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.client import ConsumerData, HeartbeatData, SubscriptionData
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import (
    PULL_LITE,
    PULL_SUBSCRIPTION,
    PULL_SUSPEND,
    PullMessage,
    QueryConsumerOffset,
    UnregisterClient,
    UpdateConsumerOffset,
)
from trmq_lab.official.link import Link
from trmq_lab.official.queue_reader import GOES_ON, PULL_S

SUSPEND_S = 20
ERROR_S = 1.0
FIRST_BEAT_S = 1.0


class PullConsumer:
    """It needs a link of its own. `position` is the offset of the next message for `handle`."""

    def __init__(self, link: Link, group: str, queue: MessageQueue, handle: Callable[[StoredMessage], None], *, is_lite: bool) -> None:
        self.position = 0
        self._link = link
        self._group = group
        self._queue = queue
        self._handle = handle
        self._is_lite = is_lite
        self._pulling = trio.CancelScope()
        link.on_connect = self._connected

    @property
    def _address(self) -> str:
        """The master, or else any broker."""
        name = self._queue.broker_name
        return self._link.master(name) or min(self._link.brokers.get(name, {}).values(), default="")

    async def open(self) -> None:
        await self._link.poll(self._queue.topic)
        self._link.nursery.start_soon(self._keep_polling)
        self._link.nursery.start_soon(self._keep_beating)

    async def close(self) -> None:
        await self._link.ask(self._address, RequestCode.UNREGISTER_CLIENT, UnregisterClient(self._group, consumer_group=self._group))

    def seek(self, offset: int) -> None:
        """The answer to a pull that is under way is dropped."""
        self.position = offset
        self._pulling.cancel()

    async def commit(self, offset: int) -> None:
        fields = UpdateConsumerOffset(self._group, self._queue.topic, self._queue.queue_id, offset)
        await self._link.tell(self._address, RequestCode.UPDATE_CONSUMER_OFFSET, fields)

    async def committed(self) -> int | None:
        fields = QueryConsumerOffset(self._group, self._queue.topic, self._queue.queue_id)
        answer = await self._link.ask(self._address, RequestCode.QUERY_CONSUMER_OFFSET, fields)
        return int(answer.ext["offset"]) if answer is not None and answer.code == ResponseCode.SUCCESS else None

    async def keep_pulling(self) -> None:
        while True:
            with trio.CancelScope() as self._pulling:
                await self._pull()

    async def _pull(self) -> None:
        fields = PullMessage(
            consumer_group=self._group,
            topic=self._queue.topic,
            queue_id=self._queue.queue_id,
            queue_offset=self.position,
            max_msg_nums=10,
            sys_flag=PULL_SUSPEND | PULL_SUBSCRIPTION | PULL_LITE * self._is_lite,
            commit_offset=0,
            suspend_timeout_millis=SUSPEND_S * 1000,
            sub_version=0,
            subscription="*",
            expression_type="TAG",
        )
        code = RequestCode.LITE_PULL_MESSAGE if self._is_lite and self._link.habits.beats_on_connect else RequestCode.PULL_MESSAGE
        answer = await self._link.ask(self._address, code, fields, within=PULL_S)
        await trio.lowlevel.checkpoint()  # a seek may have come with the answer
        if answer is None or answer.code not in (*GOES_ON, ResponseCode.PULL_OFFSET_MOVED):
            await trio.sleep(ERROR_S)
            return
        self.position = int(answer.ext["nextBeginOffset"])
        for message in decode_records(answer.body):
            self._handle(message)

    async def _keep_polling(self) -> None:
        while True:
            await trio.sleep(self._link.habits.route_s)
            await self._link.poll(self._queue.topic)

    async def _keep_beating(self) -> None:
        await trio.sleep(FIRST_BEAT_S)
        while True:
            for address in list(self._link.brokers.get(self._queue.broker_name, {}).values()):
                await self._heartbeat(address)
            await trio.sleep(self._link.habits.heartbeat_s)

    async def _heartbeat(self, address: str) -> None:
        topics = [] if self._is_lite else [SubscriptionData(topic=self._queue.topic, sub_string="*", sub_version=0)]
        group = ConsumerData(self._group, "CONSUME_ACTIVELY", subscription_data_set=topics)
        await self._link.ask(address, RequestCode.HEART_BEAT, None, encode_body(HeartbeatData(self._group, consumer_data_set=[group])))

    def _connected(self, address: str) -> None:
        if self._link.habits.beats_on_connect and address in self._link.brokers.get(self._queue.broker_name, {}).values():
            self._link.nursery.start_soon(self._heartbeat, address)
