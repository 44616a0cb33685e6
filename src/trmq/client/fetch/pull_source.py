"""`PullSource`: pulls one queue. It chooses the master or a slave, and turns each response into an `Outcome`.

Each pull answer suggests the next broker. For example, a master suggests a slave to a consumer that lags far behind. The client follows the
suggestion if that broker answers. Otherwise it asks the master, then any slave. A slave that refuses is avoided for a while.

Only the master may correct an offset. A slave never moves a reader back. It moves a reader forward only past messages that it returns or
that the filter leaves out.

Source: `PullAPIWrapper#pullKernelImpl`; ref:client#4.1. Upholds P-SLV-4.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Generic, TypeAlias

import attrs
import trio

from trmq.client.core.broker_health import BrokerChoice
from trmq.client.core.instance import Instance
from trmq.client.core.routes import MASTER
from trmq.client.values.filters import Subscription
from trmq.client.values.messages import R, Received, decode_pulled, set_namespace
from trmq.common.message_filter import TAG
from trmq.errors import ConnectionLost, CorruptRecord, RemoteProtocolError, RequestTimeout
from trmq.message import MessageQueue
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.pull import LAST_READ, OFFSET_CHOSEN, OFFSET_RESET, OWN_PLACE, PULL_SUBSCRIPTION, PULL_SUSPEND, PullMessageResponse
from trmq.wire.names import TOOLS_GROUP
from trmq.wire.trail import Trail

READER_GROUP = TOOLS_GROUP
"""Readers without a group pull under this name, which every broker knows. They cannot commit, because they would share its offsets."""
ERROR_DELAY = 1.0
"""Seconds before a broker that has refused is asked again. It also limits the other pauses of this module."""
REFUSED = 10.0
"""Seconds for which a broker that refused is avoided, if another one can be asked."""
SHORT = 0.1
"""An empty answer that takes less than this many seconds was not held by the broker."""
IDLE_FREE = 3
"""This many fast empty answers in a row cause no pause."""
IDLE_DELAY = 0.02
"""After those, the pause is this many seconds times the number of such answers."""
BUSY = frozenset({ResponseCode.SYSTEM_BUSY, ResponseCode.SERVICE_NOT_AVAILABLE, ResponseCode.GO_AWAY})
"""After these refusals by a master, a slave may still serve the pull. Any other refusal counts for the whole broker group."""
NOTHING = frozenset({ResponseCode.PULL_NOT_FOUND, ResponseCode.PULL_RETRY_IMMEDIATELY, ResponseCode.PULL_OFFSET_MOVED})
"""The codes of an answer that has no messages, and is no refusal."""


@attrs.frozen
class Found(Generic[R]):
    """A successful answer that does not begin with a damaged record.

    `messages` have passed the tag filter. `last` is the last intact record, wanted or not. With `then_damaged`, the record at `next_offset`
    is damaged.
    """

    messages: list[R]
    next_offset: int
    last: R | None
    then_damaged: bool


@attrs.frozen
class Empty:
    """No messages, with this response `code`. `next_offset` lies behind the messages that the broker's filter left out."""

    next_offset: int
    code: int


@attrs.frozen
class Moved:
    """The master corrects the offset, because it is outside the queue or was `reset`."""

    next_offset: int
    reset: bool


@attrs.frozen
class Damaged:
    """The first record is damaged. Only if it was pulled alone is `next_offset` the offset after it."""

    problem: CorruptRecord
    next_offset: int


@attrs.frozen
class Refused:
    """The broker has refused the pull with this response code."""

    code: int
    remark: str | None


Outcome: TypeAlias = Found[R] | Empty | Moved | Damaged | Refused


class PullSource(Generic[R]):
    """Pulls one queue from the best broker of its group. The caller keeps the offset.

    `group` is the consumer group that a broker must know from a heartbeat before a pull (None: no heartbeat is needed). `trail` names the
    last messages read. It is sent to each broker until that broker returns messages. `kind` is the class of the messages.
    """

    def __init__(
        self,
        instance: Instance,
        queue: MessageQueue,
        subscription: Subscription,
        kind: type[R],
        group: str | None = None,
        trail: Trail | None = None,
    ) -> None:
        self.instance = instance
        self.queue = queue
        self.wanted = MASTER
        """The id of the broker that was suggested last."""
        self.max_offset = 0
        """The queue's end in the last response that was no refusal."""
        self._subscription = subscription
        self._kind = kind
        self._group = group
        self.trail = trail or Trail()
        self._refused: dict[str, float] = {}
        """Address -> when that broker last refused, returned a damaged record, or answered too fast without progress."""
        self._idle = 0
        """The number of fast answers in a row that have not moved the offset."""

    def order(self) -> list[BrokerChoice]:
        """All brokers of the group: first those that answer, then those that refused recently, then the lost ones."""
        health = self.instance.health
        found = health.order(self.instance.known_route(self.queue.topic), self.instance.home(self.queue), self.wanted)
        if not self._refused:
            return found
        now = trio.current_time()
        self._refused = {address: at for address, at in self._refused.items() if now - at < REFUSED}
        return sorted(found, key=lambda choice: (health.is_lost(choice.address), choice.address in self._refused))

    def choose(self) -> BrokerChoice | None:
        """The broker to ask now. None if all brokers are lost or have just refused."""
        for choice in self.order():
            if self.instance.health.is_lost(choice.address):
                continue
            refused = self._refused.get(choice.address)
            if refused is None or trio.current_time() - refused >= ERROR_DELAY:
                return choice
        return None

    async def wait_for_broker(self) -> None:
        """Wait a moment for a broker to return."""
        self.instance.refresh_soon(self.queue.topic)
        with trio.move_on_after(ERROR_DELAY):
            await self.instance.health.wait_for_change()

    async def fetch(self, choice: BrokerChoice, fields: Mapping[str, str], timeout: float) -> Outcome[R] | None:
        """Send one pull, and return its outcome. None: `BrokerHealth` has cancelled the pull, so choose a broker again.

        Raises `RemoteProtocolError`. After `ConnectionLost` or `RequestTimeout` the broker counts as lost.
        """
        response = await self._ask(choice, fields, timeout)
        if response is None:
            return None
        code = response.code
        position = int(fields["queueOffset"])
        if code != ResponseCode.SUCCESS and code not in NOTHING:
            return Refused(code, response.remark)
        header = response.header(PullMessageResponse)
        self.wanted = header.suggest_which_broker_id
        self.max_offset = header.max_offset
        if code == ResponseCode.SUCCESS:
            return self._decode(response.body, position, header)
        told = header.next_begin_offset
        outside = code == ResponseCode.PULL_OFFSET_MOVED
        if outside and choice.broker_id == MASTER:
            return Moved(told, reset=response.remark == OFFSET_RESET)
        # A slave may lag, so its next offset counts only if it lies behind messages that the filter has left out.
        may_skip = choice.broker_id == MASTER or (self._subscription.selects and not outside)
        return Empty(max(position, told) if may_skip else position, code)

    def _decode(self, body: bytes, position: int, header: PullMessageResponse) -> Found[R] | Damaged:
        """Decode the records of a pull from `position`, up to the first damaged one, and apply the tag filter."""
        end = header.next_begin_offset
        if end < position:
            raise RemoteProtocolError(f"the broker's answer to a pull from offset {position} is invalid: it ends at the lower offset {end}")
        messages, problem = _decode_logical(
            data=body, queue=self.queue, kind=self._kind, first=position, end=end, delta=header.offset_delta
        )
        last = messages[-1] if messages else None
        if problem is not None:
            if last is None:
                return Damaged(problem, end)
            end = last.offset + 1
        if tags := self._subscription.tags:
            messages = [message for message in messages if message.tag in tags]
        set_namespace(messages, self.instance.namespace)
        return Found(messages, end, last, problem is not None)

    async def _ask(self, choice: BrokerChoice, fields: Mapping[str, str], timeout: float) -> Command | None:
        """Send the pull, after a heartbeat if the broker does not know the group. None if the scope of `holding` was cancelled."""
        health = self.instance.health
        deadline = trio.current_time() + timeout
        try:
            with health.holding(choice):
                conn = await self.instance.remoting.connection(choice.address, timeout=timeout)
                if self._group is not None and not health.knows(conn, self._group):
                    await health.introduce(choice.address)
                trail = self.trail
                if shown := trail.fields(conn):
                    fields = {**fields, **shown}
                answer = await conn.request(RequestCode.PULL_MESSAGE, fields, timeout=max(0.0, deadline - trio.current_time()))
                trail.shown_to = conn if answer.code == ResponseCode.SUCCESS else None
                return answer
        except (ConnectionLost, RequestTimeout):
            health.lost(choice.address)
            self.instance.refresh_soon(self.queue.topic)
            raise
        return None

    def refused(self, choice: BrokerChoice, code: int) -> bool:
        """Record a refusal, and return whether another broker may be asked."""
        if choice.broker_id == MASTER and code not in BUSY:
            return False
        self._refused[choice.address] = trio.current_time()
        return True

    def mark_corrupt(self, choice: BrokerChoice) -> None:
        """Avoid this broker, because it has returned a damaged record. Another one may have a good copy."""
        self._refused[choice.address] = trio.current_time()

    async def back_off(self, choice: BrokerChoice, started: float, *, moved: bool) -> bool:
        """Pause if a broker repeatedly answers at once without progress, and return whether it paused. This prevents a tight loop. Such a
        slave is also avoided for a while. `moved`: the answer changed the offset."""
        if moved or trio.current_time() - started >= SHORT:
            self._idle = 0
            return False
        self._idle += 1
        if self._idle <= IDLE_FREE:
            return False
        if choice.broker_id != MASTER:
            self._refused[choice.address] = trio.current_time()
        await trio.sleep(min(ERROR_DELAY, IDLE_DELAY * self._idle))
        return True


def pull_fields(group: str, queue: MessageQueue, offset: int, count: int, hold_ms: int, kind: str, expression: str) -> dict[str, str]:
    """The header of a pull that commits nothing."""
    return {
        "consumerGroup": group,
        "topic": queue.topic,
        "queueId": str(queue.queue_id),
        "bname": queue.broker_name,
        "queueOffset": str(offset),
        "maxMsgNums": str(count),
        "sysFlag": str(PULL_SUBSCRIPTION | (PULL_SUSPEND if hold_ms else 0)),
        "commitOffset": "0",
        "suspendTimeoutMillis": str(hold_ms),
        "subscription": expression,
        "subVersion": "0",
        "expressionType": kind,
    }


def plain_pull(queue: MessageQueue, offset: int, count: int) -> dict[str, str]:
    """The header of a pull without a group, a filter or a wait."""
    return pull_fields(group=READER_GROUP, queue=queue, offset=offset, count=count, hold_ms=0, kind=TAG, expression="*") | {
        LAST_READ: "",
        OFFSET_CHOSEN: "true",
        OWN_PLACE: "true",
    }


def _decode_logical(
    data: bytes, queue: MessageQueue, kind: type[R], first: int, end: int, delta: int | None
) -> tuple[list[R], CorruptRecord | None]:
    """Decode like `decode_pulled`, and translate a static topic's records to the logical queue.

    Such records have the offsets and the id of a physical queue. `delta` is the answer's `offsetDelta`: the logical offset minus the
    physical one. It is None if the answer has no such field.
    """
    if delta is None:
        return decode_pulled(data, queue, kind, first, end)
    messages, problem = decode_pulled(data, queue, kind, first - delta, end - delta)
    for message in messages:
        message.queue = queue
        message.offset = message.offset + delta
    return messages, problem


async def read_at(instance: Instance, queue: MessageQueue, kind: type[R], offset: int, count: int, group: str = READER_GROUP) -> list[R]:
    """Pull up to `count` messages from `offset` on, without keeping a position. The result ends before the first damaged record.

    Raises `RemoteRefused` if there is no message, and other `TrmqError`s.
    """
    response = await instance.ask_queue(queue, RequestCode.PULL_MESSAGE, plain_pull(queue, offset, count) | {"consumerGroup": group})
    return _decode_logical(
        data=response.body,
        queue=queue,
        kind=kind,
        first=offset,
        end=offset + count,
        delta=response.header(PullMessageResponse).offset_delta,
    )[0]


async def start_trail(instance: Instance, queue: MessageQueue, offset: int, trail: Trail) -> None:
    """Add the message before `offset` to the trail. Raises `TrmqError`.

    The caller has not reached this offset by reading. The added message shows a broker to which log the offset belongs.
    """
    for message in await read_at(instance, queue, Received, offset - 1, 1):
        trail.add(message.offset, message.phy_offset, message.store_ms)
