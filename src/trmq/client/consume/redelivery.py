"""`Redelivery`: arranges the next delivery of a message that a pull consumer has nacked, or makes it a dead letter.

The consumer sends the message back to its broker, which delivers it again after a delay and makes it a dead letter in the end. If the
broker does not take it, the consumer publishes a copy to the retry topic. If that fails too, it hands the message out again after 5 s.

An orderly queue pauses instead, and hands out the same message again.

A `delay_level` above 0 chooses the delay. With 0, the group's retry policy or the default applies. Below 0, it asks for a dead letter.

Source: `ConsumeMessageConcurrentlyService`, `ConsumeMessageOrderlyService`; ref:client#6.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress

import trio

from trmq.client.fetch.group_policy import GroupPolicy
from trmq.client.send.sender import Sender
from trmq.client.values.delivery import Delivery, packed_copy
from trmq.client.values.messages import Message, Received, SendStatus, decode_intact, is_packed, read_body
from trmq.client.values.options import ConsumerOptions
from trmq.client.values.retry import Unconfirmed, fit_properties, retry_level, retry_properties
from trmq.errors import MessageIllegal, RouteNotFound, TrmqError
from trmq.message import DEAD_LETTER_REASON, DELAY, DELAY_LEVELS_MS, DLQ_PREFIX, UNIQ_KEY
from trmq.wire.codes import RequestCode
from trmq.wire.retry_policy import BY_POLICY, FAILURE, level_for

from .broker_tasks import BrokerTasks
from .ready_queues import ReadyQueues

logger = logging.getLogger("trmq.client")

LOCAL_RETRY = 5.0
"""Seconds until a message that no broker has taken back is handed out again."""
ORDERLY_RETRY = 1.0
"""Seconds for which an orderly queue pauses after a nack, unless a delay level or the group's policy gives another time."""

ROUTE_S = 2.0
"""How long a dead letter with a reason waits for the route of the retry topic. A leaving consumer waits longer."""
ROUTE_AGAIN_S = 0.1
"""The pause between two queries for that route."""
UNPACKED_MAX = 4
"""The most compressed bodies that are unpacked for their copies at one time. The memory budget counts only their stored size."""


class Redelivery:
    """Carries out the nacks of one consumer. The pauses run in `timers`, which is cancelled when the consumer leaves.

    A message is finished only when a broker has stored its copy. Until then, the queue's committed offset cannot pass the message.
    """

    def __init__(self, sender: Sender, options: ConsumerOptions, ready: ReadyQueues, tasks: BrokerTasks, timers: trio.Nursery) -> None:
        self._instance = sender.instance
        self._sender = sender
        self._options = options
        self._ready = ready
        self._tasks = tasks
        self._timers = timers
        self._unconfirmed = Unconfirmed()
        self._policy = GroupPolicy(sender.instance, options.group)
        self._route_deadline = math.inf
        self._unpacking = trio.Semaphore(UNPACKED_MAX)

    async def give_back(self, message: Delivery, delay_level: int) -> None:
        """Carry out the nack of a concurrent consumer."""
        if await self._copy(message, delay_level, self.send_back, self.republish):
            message.cache.finish(message)
            return
        logger.warning("%r could not be returned to the broker for a retry; this consumer delivers it again in %s s", message, LOCAL_RETRY)
        self.offer_later(message, LOCAL_RETRY)

    def retry_in_place(self, message: Delivery, delay_level: int) -> None:
        """Orderly nack: the queue waits and the same message is tried again, until its limit makes it a dead letter."""
        if delay_level < 0 or self._is_last_try(message.reconsume_times):
            self._tasks.start(message.queue.broker_name, self._dead_letter, packed_copy(message))
            return
        waiting = _next_try(message)
        if not self._ready.stopped:
            self._timers.start_soon(self._follow_policy, waiting, delay_level)

    def _is_last_try(self, retries: int) -> bool:
        """Whether an orderly message has used up its retries. The consumer's own limit overrides that of the group."""
        own = self._options.max_reconsume_times
        limit = self._policy.orderly_limit if own is None else own
        return limit is not None and retries >= limit

    async def _follow_policy(self, waiting: Delivery, delay_level: int) -> None:
        """Get the group's retry policy, and then offer an orderly message again after its delay, or make it a dead letter.

        The queue is paused, and not busy, while the broker is asked for the policy. So a seek or a rebalance need not wait.
        """
        failed_at = trio.current_time()
        retries = waiting.reconsume_times - 1
        delay_ms = await self._policy.delay_ms(waiting.queue, retries)
        cache = waiting.cache
        # The group's limit may be known only now. If the message has reached it, undo `_next_try` and make the dead letter.
        if self._is_last_try(retries) and not (cache.dropped or cache.closing):
            cache.pending.remove(waiting)
            cache.paused = False
            cache.busy = True
            waiting.reconsume_times = retries
            self._tasks.start(waiting.queue.broker_name, self._dead_letter, waiting)
            return
        if delay_level:
            delay_ms = DELAY_LEVELS_MS[delay_level - 1]
        due = failed_at + (ORDERLY_RETRY if delay_ms is None else delay_ms / 1000)
        await self._offer_after(waiting, max(0.0, due - trio.current_time()))

    def offer_later(self, message: Delivery, delay: float) -> None:
        """Hand the message out again after `delay` seconds. An orderly queue pauses until then."""
        waiting = _next_try(message)
        waiting.cache.retry_pull()  # the nack may have kept the queue from being pulled
        if not self._ready.stopped:
            self._timers.start_soon(self._offer_after, waiting, delay)

    async def _offer_after(self, message: Delivery, delay: float) -> None:
        await trio.sleep(delay)
        cache = message.cache
        cache.paused = False
        if not cache.orderly:
            cache.put_back(message)
        self._ready.offer(cache)

    async def _dead_letter(self, message: Delivery) -> None:
        """Make an orderly message a dead letter, and let its queue go on. If no broker stores it, the message is offered again.

        The consumer publishes the dead letter. If that fails (a body that cannot be unpacked), the broker copies the message as it is.
        """
        if await self._copy(message, -1, self.republish, self.send_back):
            message.cache.finish(message)
            self._ready.advance(message.cache)
        else:
            self.offer_later(message, ORDERLY_RETRY)

    async def refuse(self, message: Delivery) -> None:
        """Make a dead letter of a message that the application never sees. `message.failure` has the reason.

        On Apache's broker, only a copy that the consumer publishes can carry the reason. So the broker's own copy is made only if
        publishing fails, or if the body cannot be sent again.
        """
        reason = message.failure
        async with self._turn_to_unpack(message):
            with_reason = [self.republish] if _can_be_sent(message, self._instance.body_bytes_max) else []
        if with_reason:
            await self._wait_for_retry_route()
        if not await self._copy(message, -1, *with_reason, self.send_back):
            logger.warning("%r stays in its queue until a broker accepts it as a dead letter: %s", message, reason)
            self.offer_later(message, LOCAL_RETRY)
            return
        logger.warning("%r has been moved to the dead-letter topic %s%s: %s", message, DLQ_PREFIX, self._options.group, reason)
        message.cache.finish(message)
        if message.cache.orderly:
            self._ready.advance(message.cache)

    def _turn_to_unpack(self, message: Delivery) -> AbstractAsyncContextManager[None]:
        """Use the result of `read_body` only inside this block."""
        return self._unpacking if is_packed(message) else nullcontext()

    async def _wait_for_retry_route(self) -> None:
        """Wait up to `ROUTE_S` for the route of the retry topic. All calls share the deadline of the first one.

        The first heartbeat of a group creates its retry topic, and the name server learns that later.
        """
        self._route_deadline = min(self._route_deadline, trio.current_time() + ROUTE_S)
        with suppress(TrmqError), trio.move_on_at(self._route_deadline):
            while True:
                try:
                    await self._instance.route(self._options.retry_topic)
                    return
                except RouteNotFound:
                    await trio.sleep(ROUTE_AGAIN_S)

    async def _copy(self, message: Delivery, delay_level: int, *ways: Callable[[Delivery, int], Awaitable[bool]]) -> bool:
        """Call the `ways` in order, and last `_send_back_to_part`, until one has stored a safe copy. Returns whether one has.

        After all have failed, further tries for this message id pause for a while (`Unconfirmed`). They return False without a request.
        """
        if self._unconfirmed.take_turn(message.message_id, trio.current_time()):
            for way in (*ways, self._send_back_to_part):
                if await way(message, delay_level):
                    self._unconfirmed.discard(message.message_id)
                    return True
            self._unconfirmed.add(message.message_id, trio.current_time())
        return False

    async def send_back(self, message: Delivery, delay_level: int) -> bool:
        """Ask the master of the message's queue to copy it from its own log. Returns whether the master has done so."""
        # A static topic's queue names no real broker group, so no master is found. Its message is published again instead, because it
        # may come from an older part of the queue, at another broker group.
        address = self._instance.live_master(message.queue.topic, message.queue.broker_name)
        if address is None:
            return False
        return await self._send_back_to(message.queue.broker_name, address, message, delay_level)

    async def _send_back_to_part(self, message: Delivery, delay_level: int) -> bool:
        """Send a static topic's message back to the master that stores it. Returns False for any other topic.

        This is the last way, for example if the body cannot be unpacked. Any broker group may have the message's part of the queue.
        """
        route = self._instance.known_route(message.queue.topic)
        if route is not None and route.leaders:
            for name, address in route.masters().items():
                if not self._instance.health.is_lost(address) and await self._stores(name, address, message):
                    return await self._send_back_to(name, address, message, delay_level)
        return False

    async def _stores(self, broker_name: str, address: str, message: Delivery) -> bool:
        """Whether the broker has this very message at its log offset.

        Without this check, Apache's broker would take back whichever message it has at that offset.
        """
        fields = {"offset": str(message.phy_offset), "topic": message.queue.topic}
        try:
            answer = await self._instance.ask(address, RequestCode.VIEW_MESSAGE_BY_ID, fields, timeout=5.0)
        except TrmqError:
            return False
        found, _ = decode_intact(bytes(answer.body), broker_name, Received)
        return any((one.offset_message_id, one.store_ms) == (message.offset_message_id, message.store_ms) for one in found)

    async def _send_back_to(self, broker_name: str, address: str, message: Delivery, delay_level: int) -> bool:
        """Send CONSUMER_SEND_MSG_BACK to this broker, and return whether it has confirmed the request."""
        fields = self._send_back_fields(message, delay_level) | {"bname": broker_name}
        # Apache's broker does not apply the group's retry policy, so the consumer asks for the matching delay level.
        if not delay_level and (level := await self._policy_level(message)):
            fields |= {"delayLevel": str(level), BY_POLICY: "true"}
        try:
            await self._instance.ask(address, RequestCode.CONSUMER_SEND_MSG_BACK, fields, timeout=5.0)
        except TrmqError as error:
            logger.info(
                "%r could not be sent back to broker %s for a retry or as a dead letter; the consumer keeps it until a copy is stored: %s",
                message,
                broker_name,
                error,
            )
            return False
        return True

    async def _policy_level(self, message: Delivery) -> int:
        """The delay level for the group's retry policy, or 0 if it has none."""
        delay_ms = await self._policy.delay_ms(message.queue, message.reconsume_times)
        return 0 if delay_ms is None else level_for(delay_ms)

    def _send_back_fields(self, message: Delivery, delay_level: int) -> dict[str, str]:
        fields = {
            "offset": str(message.phy_offset),
            "group": self._options.group,
            "delayLevel": str(delay_level),
            "originMsgId": message.message_id,
            "originTopic": message.full_topic,
            "unitMode": "false",
        }
        if message.failure:
            fields[FAILURE] = message.failure
        if self._options.max_reconsume_times is not None:
            fields["maxReconsumeTimes"] = str(self._options.max_reconsume_times)
        return fields

    async def republish(self, message: Delivery, delay_level: int) -> bool:
        """Publish a copy to the retry topic with a normal send, and return whether it is stored safely.

        The broker makes a dead letter of a copy with more tries than its limit. So a limit of 0 asks for a dead letter at once.
        """
        times = message.reconsume_times + 1
        limit = self._options.max_reconsume_times if delay_level >= 0 else 0
        properties = retry_properties(message, times, limit)
        if message.failure and limit is not None and times > limit:
            properties[DEAD_LETTER_REASON] = message.failure
        if not self._options.orderly and delay_level >= 0:
            properties[DELAY] = str(delay_level or await self._policy_level(message) or retry_level(message.reconsume_times))
        key = properties.setdefault(UNIQ_KEY, self._instance.new_key())
        encoded, dropped = fit_properties(properties)
        if dropped:
            logger.error(
                "%r is delivered again without its properties %s: they are too long to be stored in a retry copy", message, dropped
            )
        try:
            async with self._turn_to_unpack(message):
                copy = Message(self._options.retry_topic, read_body(message), key, encoded, flag=message.flag)
                result = await self._sender.send(copy, reconsume=(times, limit))
        except TrmqError as error:
            logger.info(
                "%r could not be published to the group's retry topic; the consumer keeps it until a copy is stored: %s",
                message,
                str(error),  # the error's traceback has the unpacked body
            )
            return False
        return result.status not in (SendStatus.FLUSH_DISK_TIMEOUT, SendStatus.FLUSH_SLAVE_TIMEOUT)  # such a copy may still be lost


def _next_try(message: Delivery) -> Delivery:
    """Return a copy of the message for its next delivery, with one more retry. An orderly queue takes the copy back at once, and pauses."""
    cache = message.cache
    waiting = message.again()
    waiting.reconsume_times += 1
    if cache.orderly:
        cache.paused = True
        cache.put_back(waiting)
    return waiting


def _can_be_sent(message: Delivery, size_max: int) -> bool:
    """Whether the body can be decompressed, and has a size that a send allows."""
    try:
        return 0 < len(read_body(message)) <= size_max
    except MessageIllegal:
        return False
