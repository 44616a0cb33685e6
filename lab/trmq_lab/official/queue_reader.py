"""What an official push consumer does with one of its queues (ref:client#4, #6).

It sends no trail, and fetches far ahead of its handler. While its route has no master, it pulls from any broker, without the commit flag.
When it is told to move, it drops what it has fetched, and commits that offset.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable

import attrs
import trio
from msgspec.structs import replace

from trmq.common.record import decode_records
from trmq.message import (
    DELAY,
    FIRST_RETRY_LEVEL,
    MAX_RECONSUME_TIMES,
    ORIGIN_MESSAGE_ID,
    RECONSUME_TIME,
    RETRY_PREFIX,
    RETRY_TOPIC,
    UNIQ_KEY,
    MessageQueue,
    StoredMessage,
)
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.client import LockBatchRequestBody, LockBatchResponseBody, WireQueue
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import PULL_COMMIT_OFFSET, PULL_SUSPEND, GetMaxOffset, PullMessage, QueryConsumerOffset, UpdateConsumerOffset
from trmq.wire.headers.send import ConsumerSendMsgBack
from trmq_lab.official.link import MASTER, Link
from trmq_lab.official.producer import Producer

QUERY_S = 5.0
SEND_BACK_S = 5.0
SUSPEND_S = 15
PULL_S = 30.0

# The pause before a failed message comes again: if no broker took it back, and in an orderly consumer.
KEPT_S = 5.0
IN_PLACE_S = 1.0

RENEW_S = 20.0
LEASE_S = 30.0
GOES_ON = (ResponseCode.SUCCESS, ResponseCode.PULL_NOT_FOUND, ResponseCode.PULL_RETRY_IMMEDIATELY)
Cache = dict[int, StoredMessage]
"""The unfinished messages, by queue offset."""


@attrs.frozen(kw_only=True)
class Settings:
    """What an application tells its consumer. `handle` returns whether the message succeeded."""

    client_id: str
    group: str
    topic: str
    handle: Callable[[MessageQueue, StoredMessage], Awaitable[bool]]
    orderly: bool = False
    one_thread: bool = False
    from_first: bool = False
    retries_max: int = 16
    """An orderly consumer has no limit."""
    error_s: float = 3.0
    """The pause after a request for a queue has failed."""
    only_queue: MessageQueue | None = None
    """The consumer takes this queue without a rebalance, and reads no retry topic."""
    file: dict[MessageQueue, int] | None = None
    """With it, the consumer broadcasts: it keeps its offsets here, and reads no retry topic."""

    @property
    def retry_topic(self) -> str:
        return RETRY_PREFIX + self.group


@attrs.frozen(kw_only=True)
class Observer:
    saw: Callable[[str], None]
    """Gets the name of a rare situation."""
    moved: Callable[[int, int, int, int], None] = lambda asked, to, finished, first: None
    pull_failed: Callable[[], None] = lambda: None


@attrs.frozen
class Member:
    """What the queues of one consumer share."""

    link: Link
    settings: Settings
    observer: Observer
    rng: random.Random
    producer: Producer
    sub_version: int

    def choose(self, broker_group: str, wanted: int = MASTER) -> tuple[int, str]:
        """The id and the address of the wanted broker, or else of the master, or else of any broker."""
        brokers = self.link.brokers[broker_group]
        broker_id = wanted if wanted in brokers else MASTER if MASTER in brokers else self.rng.choice(sorted(brokers))
        return broker_id, brokers[broker_id]


class QueueReader:
    """It runs until `dropped` is set."""

    def __init__(self, member: Member, queue: MessageQueue) -> None:
        self.dropped = trio.Event()
        self.ended = trio.Event()
        self._member = member
        self._link = member.link
        self._settings = member.settings
        self._queue = queue
        self._is_serial = member.settings.orderly or member.settings.one_thread
        self._suggested = MASTER
        self._next: int | None = None
        """The offset of the next pull. None until a broker has said where to start."""
        self._cache: Cache = {}
        self._lease_ends = float("-inf") if member.settings.orderly else float("inf")
        self._changes = trio.lowlevel.ParkingLot()
        """Tasks wait here for messages or for the lock."""
        self._handling = trio.Lock()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_pulling)
            if self._is_serial:
                nursery.start_soon(self._handle_in_turn)
            if self._settings.orderly:
                nursery.start_soon(self._keep_locking)
            await self.dropped.wait()
            async with self._handling:
                nursery.cancel_scope.cancel()
        await self.commit()
        if self._settings.orderly:
            await self._link.tell(self._master, RequestCode.UNLOCK_BATCH_MQ, None, self._lock_body())
        self.ended.set()

    @property
    def _master(self) -> str:
        return self._link.master(self._queue.broker_name)

    # --- the lock

    def _may_use(self) -> bool:
        return trio.current_time() < self._lease_ends

    def _lock_body(self) -> bytes:
        settings = self._settings
        queues = [WireQueue.of(self._queue)]
        return encode_body(LockBatchRequestBody(consumer_group=settings.group, client_id=settings.client_id, mq_set=queues))

    async def _keep_locking(self) -> None:
        while True:
            asked_at = trio.current_time()
            answer = await self._link.ask(self._master, RequestCode.LOCK_BATCH_MQ, None, self._lock_body())
            if answer is not None and answer.code == ResponseCode.SUCCESS:
                is_granted = bool(decode_body(answer.body, LockBatchResponseBody).lock_ok_mq_set)
                self._lease_ends = asked_at + LEASE_S if is_granted else float("-inf")
                self._changes.unpark_all()
            await trio.sleep(RENEW_S if self._may_use() else self._settings.error_s)

    # --- offsets

    @property
    def _finished(self) -> int:
        return min(self._cache, default=self._next or 0)

    async def commit(self) -> None:
        if self._next is not None:
            await self._commit(self._finished)

    async def _commit(self, offset: int) -> None:
        if self._settings.file is not None:
            self._settings.file[self._queue] = offset
            return
        _, address = self._member.choose(self._queue.broker_name)
        fields = UpdateConsumerOffset(self._settings.group, self._queue.topic, self._queue.queue_id, offset)
        await self._link.tell(address, RequestCode.UPDATE_CONSUMER_OFFSET, fields)

    async def _start_offset(self) -> int | None:
        link = self._link
        settings = self._settings
        queue = self._queue
        if settings.file is not None:
            return settings.file[queue] if queue in settings.file else await self._first_offset()
        _, address = self._member.choose(queue.broker_name)
        fields = QueryConsumerOffset(settings.group, queue.topic, queue.queue_id)
        if (answer := await link.ask(address, RequestCode.QUERY_CONSUMER_OFFSET, fields, within=QUERY_S)) is None:
            return None
        if answer.code == ResponseCode.SUCCESS:
            return int(answer.ext["offset"])
        if answer.code != ResponseCode.QUERY_NOT_FOUND and link.habits.refused_offset_query == "wait":
            return None
        return await self._first_offset()

    async def _first_offset(self) -> int | None:
        link = self._link
        settings = self._settings
        queue = self._queue
        if settings.from_first or queue.topic == settings.retry_topic:
            return 0
        answer = await link.ask(self._master, RequestCode.GET_MAX_OFFSET, GetMaxOffset(queue.topic, queue.queue_id))
        return int(answer.ext["offset"]) if answer is not None and answer.code == ResponseCode.SUCCESS else None

    # --- pulls

    async def _keep_pulling(self) -> None:
        while True:
            while not self._may_use():
                await self._changes.park()
            if self._next is None:
                self._next = await self._start_offset()
            if self._next is None or not await self._pull(self._next):
                self._member.observer.pull_failed()
                await trio.sleep(self._settings.error_s)

    async def _pull(self, offset: int) -> bool:
        """Returns whether the next pull follows at once."""
        broker_id, address = self._member.choose(self._queue.broker_name, self._suggested)
        commits = self._finished and broker_id == MASTER and self._settings.file is None
        fields = PullMessage(
            consumer_group=self._settings.group,
            topic=self._queue.topic,
            queue_id=self._queue.queue_id,
            queue_offset=offset,
            max_msg_nums=32,
            sys_flag=PULL_SUSPEND | (PULL_COMMIT_OFFSET if commits else 0),
            commit_offset=self._finished,
            suspend_timeout_millis=SUSPEND_S * 1000,
            sub_version=self._member.sub_version,
            expression_type="TAG",
        )
        if broker_id != MASTER:
            self._member.observer.saw("a push consumer's route had no master")
        if (answer := await self._link.ask(address, RequestCode.PULL_MESSAGE, fields, within=PULL_S)) is None:
            return False
        if answer.code == ResponseCode.PULL_OFFSET_MOVED:
            await self._move(offset, int(answer.ext["nextBeginOffset"]), int(answer.ext["minOffset"]))
        elif answer.code in GOES_ON:
            self._next = int(answer.ext["nextBeginOffset"])
            self._suggested = int(answer.ext["suggestWhichBrokerId"])
            for message in decode_records(answer.body):
                self._cache[message.queue_offset] = message
                if not self._is_serial:
                    self._link.nursery.start_soon(self._handle_or_send_back, self._cache, message)
            self._changes.unpark_all()
        return answer.code in GOES_ON

    async def _move(self, asked: int, to: int, first: int) -> None:
        self._member.observer.moved(asked, to, self._finished, first)
        self._cache = {}
        self._next = None
        await self._commit(to)

    # --- messages

    def _is_current(self, cache: Cache) -> bool:
        """A handler may outlast a move or a rebalance."""
        return cache is self._cache and not self.dropped.is_set()

    async def _handle_in_turn(self) -> None:
        handle = self._handle_in_place if self._settings.orderly else self._handle_or_send_back
        while not self.dropped.is_set():
            if self._cache and self._may_use():
                cache = self._cache
                async with self._handling:
                    await handle(cache, cache[min(cache)])
            else:
                await self._changes.park()

    async def _handle_in_place(self, cache: Cache, message: StoredMessage) -> None:
        if await self._settings.handle(self._queue, message):
            del cache[message.queue_offset]
        else:
            cache[message.queue_offset] = _tried(message)
            await trio.sleep(IN_PLACE_S)

    async def _handle_or_send_back(self, cache: Cache, message: StoredMessage) -> None:
        while self._is_current(cache):
            succeeded = await self._settings.handle(self._queue, message)
            if succeeded or (self._is_current(cache) and await self._send_back(message)):
                cache.pop(message.queue_offset, None)
                return
            self._member.observer.saw("a push consumer kept a failed message")
            message = _tried(message)
            await trio.sleep(KEPT_S)

    async def _send_back(self, message: StoredMessage) -> bool:
        """Returns whether the consumer believes that a broker has the message."""
        settings = self._settings
        id = message.properties[UNIQ_KEY]
        fields = ConsumerSendMsgBack(message.phy_offset, settings.group, 0, id, settings.topic, max_reconsume_times=settings.retries_max)
        answer = await self._link.ask(self._master, RequestCode.CONSUMER_SEND_MSG_BACK, fields, within=SEND_BACK_S)
        if self._link.habits.refused_send_back == "drop":
            return answer is not None
        if answer is not None and answer.code == ResponseCode.SUCCESS:
            return True
        self._member.observer.saw("a push consumer sent its own copy of a failed message")
        properties = {
            ORIGIN_MESSAGE_ID: id,
            **message.properties,
            RETRY_TOPIC: settings.topic,
            RECONSUME_TIME: str(message.reconsume_times + 1),
            MAX_RECONSUME_TIMES: str(settings.retries_max),
            DELAY: str(FIRST_RETRY_LEVEL + message.reconsume_times),
        }
        sent = await self._member.producer.send(settings.retry_topic, message.body, properties)
        return sent.answer is not None


def _tried(message: StoredMessage) -> StoredMessage:
    return replace(message, reconsume_times=message.reconsume_times + 1)
