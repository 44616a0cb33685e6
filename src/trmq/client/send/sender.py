"""`Sender`: carries out one send. It chooses the queue, retries, and reports the outcome.

Retries follow `DefaultMQProducerImpl#sendDefaultImpl`: at most 1 + `retries` tries within one `timeout`, on another broker if possible. A
send to a fixed queue has one try, because another queue would break its order. A retry after an unknown outcome can store the message
twice, with the same UNIQ_KEY.

Before such a retry, a send that has lost a trmq master is *repeated* at that group's next master, which stores it once (`Backlog`). That is
still the same try.

All sends of a producer avoid a lost master (`BrokerHealth`) until it answers, and a master that timed out for ten seconds. Java does this
only with `sendLatencyFaultEnable`. Connecting never uses up the time of later tries. If no master is left, a send that certainly stored
nothing waits for one until its `timeout`. So a short restart fails no send, even in a program that is just starting. A send also
waits while its last master is handing over. It prefers a master that answers, even one that it has tried, to a silent one.

A send that a rate limit refuses (FLOW_CONTROL) has stored nothing. It is tried again after a pause, until its `timeout`. For enqueued
messages the `Outbox` does the waiting.

`Window` limits the sends in flight to each broker. The other sends wait in line, and that wait does not count for their `timeout`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import inf

import attrs
import trio

from trmq.client.core.broker_session import BrokerSession
from trmq.client.core.instance import Instance
from trmq.client.core.key_homes import ELECTION_S
from trmq.client.core.parallel import NO_ANSWER
from trmq.client.core.routes import TopicRoute
from trmq.client.core.unsupported import send_remedy
from trmq.client.core.window import Window
from trmq.client.values.messages import Message, SendResult, SendStatus, StoredInRetryTopic
from trmq.client.values.options import check_group_name
from trmq.client.values.packing import COMPRESS_OVER, compress
from trmq.client.values.retry import Verdict, is_definite, shard
from trmq.common import client_times
from trmq.errors import ConfigError, ConnectionLost, RemoteProtocolError, RemoteRefused, SendFailed, TrmqError
from trmq.host import Buffer
from trmq.message import AUTO_CREATE_TOPIC, MessageQueue, java_hash
from trmq.remoting import Connection
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.hand_over import master_is_changing
from trmq.wire.headers.send import SendMessageResponse

from .backlog import Backlogs, Carried, is_for_next_master, next_number
from .born_times import BornTimes
from .failover import RETRIES, QueueChooser, SendTries
from .lite_homes import LiteHomes
from .message_needs import refusal_at
from .publish_routes import PublishRoutes

Selector = Callable[[Sequence[MessageQueue], Message], MessageQueue]
Reconsumed = tuple[int, int | None]
"""For a retry copy: the number of redeliveries, and their limit (None: the group's setting)."""
_Slot = tuple[Window | None, MessageQueue, str]
"""The window that a send has entered, its queue, and the address of the master. Without a window, it joins the group's backlog."""
STATUSES = {int(status): status for status in SendStatus}
SEND_TIMEOUT = client_times.TIMEOUT_S
CLOSED = "this producer is closed: send inside its `async with`"

LIMITED_FIRST_S = 0.02
"""The first pause after a refusal by a rate limit. It doubles each time."""
LIMITED_MAX_S = 0.5
"""The longest such pause."""

LAST_TRY_S = 0.2
"""After a rate limit, no try begins with less time than this, because a timeout would leave its outcome unknown."""
KEY_LOOK_S = 0.25
"""A send that waits for a master looks this often whether its sharding key has moved to another group."""
NAME_SERVER_PAUSE_S = 0.2
"""The pause after no name server has answered. A client is not notified when one starts."""
OFF_LOOP = 64 << 10
"""Longer bodies are compressed in a thread, because they would block the loop for a millisecond or more."""


@attrs.define
class Send:
    """One send, over all its tries."""

    message: Message
    code: int
    queue: MessageQueue | None
    selector: Selector | None
    fixed_queue: bool
    """A queue, a selector or a sharding key decides the queue, so the send must keep its order."""
    reconsume: Reconsumed | None
    tries: SendTries
    wait_for_rate: bool = True
    """False if the caller handles a refusal by a rate limit itself, as `Outbox` does."""
    deadline: float = inf
    """When the timeout ends. It moves later by the time that does not count, such as a wait for a window."""
    packed: tuple[Buffer, int] | None = None
    """The body as it is sent, and its sysFlag. A send compresses it only when its turn has come."""
    waited: bool = False
    """The send has waited for a window before."""
    pause_s: float = LIMITED_FIRST_S
    """The upper limit of the next pause after a rate limit."""
    problem: TrmqError | None = None
    """Why the last failed try has failed."""
    stored: SendResult | None = None
    number: int = attrs.Factory(next_number)
    """Its place in the order of the calls, for a backlog."""
    carried: Carried | None = None
    """Its request in a backlog. A later try at that queue repeats it."""
    stays_until: float = inf
    """For `GroupSender`: when its time at the present group is over."""

    @property
    def waits_for_rate(self) -> bool:
        """Whether the send itself tries again after a rate limit.

        After a try with an unknown outcome it always does, because its caller would not send it again.
        """
        return self.wait_for_rate or self.tries.unknown


@attrs.define(eq=False, slots=False)
class Sender:
    """Sends prepared messages with the producer's rules. Shared by `Producer` and by consumers that re-publish a message.

    Its methods are the steps of one send, in their order.
    """

    instance: Instance
    group: str
    retries: int = RETRIES
    timeout: float = SEND_TIMEOUT
    compress_over: int | None = COMPRESS_OVER
    create_topics: bool = True
    avoid_slow: bool = False
    retry_not_ok: bool = False
    keys_stay: bool = False

    def __attrs_post_init__(self) -> None:
        check_group_name(self.group)
        if self.retries < 0 or self.timeout <= 0:
            raise ConfigError(f"retries={self.retries}, timeout={self.timeout}: retries must be at least 0 and timeout more than 0 seconds")
        self.routes = PublishRoutes(self.instance, create_topics=self.create_topics)
        self.lite_homes = self.instance.feature(LiteHomes)
        self._born_times = self.instance.feature(BornTimes)
        self.backlogs = self.instance.feature(Backlogs)
        self.chooser = QueueChooser(self.instance.host.random.getrandbits(16))
        self.on_stored: Callable[[Send, str, Command, float], None] | None = None
        """Called when a message is stored, with the send, the broker's address, its answer, and the time at which the try began."""
        self.topic_groups: list[str] = []
        """The further groups that `Checkers` has registered for this producer."""
        self._active = 0
        """The number of running calls, for which `drain` waits."""
        self._closed = False
        self._idle = trio.Event()

    def fields(
        self, message: Message, queue: MessageQueue, sys_flag: int, *, batch: bool = False, reconsume: Reconsumed | None = None
    ) -> dict[str, str]:
        """The header of SEND_MESSAGE_V2 (310) and SEND_BATCH_MESSAGE (320), whose field names are single letters."""
        found = {
            "a": self.group,
            "b": message.topic,
            "c": AUTO_CREATE_TOPIC,
            "d": str(self.instance.default_topic_queues),
            "e": str(queue.queue_id),
            "f": str(sys_flag),
            "g": str(self._born_times.next_ms(message.unique_key)),
            "h": str(message.flag),
            "i": message.properties,
            "j": "0",
            "k": "false",
            "m": "true" if batch else "false",
            "n": queue.broker_name,
        }
        if reconsume is not None:
            found["j"] = str(reconsume[0])
            if reconsume[1] is not None:
                found["l"] = str(reconsume[1])
        return found

    async def send(
        self,
        message: Message,
        *,
        timeout: float | None = None,
        queue: MessageQueue | None = None,
        selector: Selector | None = None,
        code: int = RequestCode.SEND_MESSAGE_V2,
        reconsume: Reconsumed | None = None,
        tries: SendTries | None = None,
        wait_for_rate: bool = True,
    ) -> SendResult:
        """Send the message with all its tries, and return the result. Raises `SendFailed` or `RouteNotFound`.

        A cancellation gets a note with the unique key, because the message may be stored.
        """
        key = message.unique_key
        if self._closed:
            raise SendFailed(CLOSED, key, unknown=False)
        fixed = queue is not None or selector is not None or message.sharding_key is not None
        tries = tries or SendTries(self.retries, fixed_queue=fixed, retry_not_ok=self.retry_not_ok)
        self._active += 1
        try:
            return await self._send(Send(message, code, queue, selector, fixed, reconsume, tries, wait_for_rate), timeout)
        except trio.Cancelled as cancelled:
            note_unknown(cancelled, message)
            raise
        finally:
            self._active -= 1
            if self._closed and not self._active:
                self._idle.set()

    @contextmanager
    def in_use(self, unique_key: str) -> Iterator[None]:
        """Count the block as a running call, so that `drain` waits for it. Raises `SendFailed` if the producer is closed.

        This is for calls that do more than one plain send. `send` does the same inline, for speed.
        """
        if self._closed:
            raise SendFailed(CLOSED, unique_key, unknown=False)
        self._active += 1
        try:
            yield
        finally:
            self._active -= 1
            if self._closed and not self._active:
                self._idle.set()

    async def drain(self) -> None:
        """Take no more sends, and wait for those that have begun."""
        self._closed = True
        if self._active:
            await self._idle.wait()

    async def _send(self, send: Send, timeout: float | None) -> SendResult:
        """Make tries until none is left or the time is over. Returns the result if a try has stored the message, or raises `SendFailed`."""
        now = trio.current_time()
        send.deadline = now + (self.timeout if timeout is None else timeout)
        while now < send.deadline:
            if self.instance.health.down.addresses and not send.fixed_queue:
                await self._avoid_silent_masters(send)
                now = trio.current_time()
            slot = await self._find_slot(send, now)
            if slot is not None and (not (send.message.delayed or send.message.lite) or await self._is_able(send, *slot, now)):
                await self._try(send, *slot, send.deadline - now)
            if not send.tries.left:
                break
            now = trio.current_time()
        if send.stored is None:
            text = f"send to topic {send.message.topic!r} failed: {send.problem or 'no answer in time'}{send_remedy(send.problem)}"
            raise SendFailed(text, send.message.unique_key, unknown=send.tries.unknown) from send.problem
        return send.stored

    async def _is_able(self, send: Send, window: Window | None, target: MessageQueue, address: str, now: float) -> bool:
        """Whether this master honours the message's delay or lite topic. If not, the send leaves the window, and the try counts."""
        name = target.broker_name
        address = address or self.instance.live_master(target.topic, name) or ""  # it may wait in the backlog only for its order
        is_able = False
        try:
            try:
                patience_s = send.tries.connect_s(send.deadline - now)
                asked_at = trio.current_time()
                refusal = await refusal_at(self.instance, send.message, name, address, patience_s)
                if is_able := refusal is None:
                    send.deadline -= trio.current_time() - asked_at  # the try restarts the deadline with the time that was left at `now`
            finally:
                if window is not None and not is_able:
                    window.leave(len(send.message.body))
        except NO_ANSWER as error:
            if address:
                self._note_failure(name, address, error)
            await self._unanswered(send, target, error)
        else:
            if not is_able:
                send.problem = refusal
                send.tries.unanswered(name, definite=True)
        return is_able

    async def _avoid_silent_masters(self, send: Send) -> None:
        """If a master is silent and no untried group is left, allow the tried groups again whose masters answer.

        A try at a silent master would use up the timeout. If no master answers, this waits up to half of the remaining time for one.
        """
        topic = send.message.topic
        if self.routes.has_silent_master(topic) and not self.routes.has_other_group(topic, send.tries.avoid):
            patience_s = (send.deadline - trio.current_time()) / 2
            send.tries.allow_again(await self.routes.answering_groups(topic, patience_s))

    async def _find_slot(self, send: Send, now: float) -> _Slot | None:
        """Choose the queue and enter its broker's window. None: this try cannot be made.

        The slot has no window and no address if the send must join its group's backlog.
        """
        message = send.message
        left = send.deadline - now
        try:
            route, target = await self.choose_queue(message, send.queue, send.selector, send.tries.avoid, left)
            if send.fixed_queue and self._must_wait(send, route, target):
                return None, target, ""
            address = self.master_of(route, target)
        except RemoteRefused as error:
            raise SendFailed(f"no route for topic {message.topic!r}: {error}", message.unique_key, unknown=send.tries.unknown) from error
        except NO_ANSWER as error:
            await self._unanswered(send, None, error)
            return None
        window = self.instance.windows[target.broker_name]
        if window.enter_now(len(message.body)):
            return window, target, address
        slot = await self._wait_for_window(send, target, address)
        send.waited = True
        if slot is None:
            send.deadline = trio.current_time() + left  # the time in line does not count
        return slot

    def _must_wait(self, send: Send, route: TopicRoute, target: MessageQueue) -> bool:
        """Whether a send to this fixed queue must join its group's backlog.

        It must if the master is missing or lost, if the send is a repeat, or if it could overtake earlier sends.
        """
        if self.instance.remoting.closed:
            return False
        if (address := route.address(target.broker_name)) is None:
            return not route.leaders  # a static topic's queue may get a leader in any group
        name = target.broker_name
        health = self.instance.health
        is_repeat = send.carried is not None and send.carried.unknown and self._repeats_at(name)
        # Dialling a silent master could use up the timeout. One that has never answered is dialled, because that error names the remedy.
        has_left = health.is_lost(address) and name in health.elects
        return is_repeat or has_left or self.backlogs[target.topic, name].holds_back(address)

    async def _wait_for_window(self, send: Send, target: MessageQueue, address: str) -> _Slot | None:
        """Wait for room in a window: at the broker of a fixed queue, and otherwise at any broker that is not lost, slow or tried.

        None: the broker has become unusable meanwhile, so the caller chooses again. After its second wait, a send tries a lost or slow
        broker all the same.
        """
        windows = self.instance.windows
        route = self.instance.known_route(target.topic)
        size = len(send.message.body)
        if send.fixed_queue or route is None:
            window = await windows.enter((target.broker_name,), size)
            route = self.instance.known_route(target.topic)
            # During the wait, the master has changed, or earlier sends have joined the backlog. A direct try could overtake them.
            if route is not None and (route.address(target.broker_name) != address or self._must_wait(send, route, target)):
                window.leave(size)
                return (None, target, "") if send.fixed_queue and not (route.leaders or self.instance.remoting.closed) else None
            return window, target, address
        bad = self._bad_brokers(route).union(send.tries.avoid)
        names = dict.fromkeys(queue.broker_name for queue in route.targets)
        window = await windows.enter(
            tuple(name for name in names if name in route.brokers and name not in bad) or (target.broker_name,), size
        )
        route = self.instance.known_route(target.topic) or route
        found = route.address(window.name)
        queue = self.chooser.choose_at(window.name, route.targets)
        if found is None or queue is None or (not send.waited and window.name in self._bad_brokers(route)):
            window.leave(size)
            return None
        return window, queue, found

    async def _try(self, send: Send, window: Window | None, target: MessageQueue, address: str, left: float) -> None:
        """Make one try at `target` with `left` seconds, leave the window, and handle the outcome.

        The try goes on in the group's backlog if it has no window, or if it must wait for the next master.
        """
        message = send.message
        began = trio.current_time()
        batch = send.code == RequestCode.SEND_BATCH_MESSAGE
        size = len(message.body)
        dial_s = send.tries.connect_s(left)
        send.deadline = began + left  # the search for the route and the time in line do not count
        backlog = self.backlogs[target.topic, target.broker_name]
        connection: Connection | None = None
        outcome: Command | TrmqError | None = None
        try:
            if send.fixed_queue and window is not None:
                backlog.opened(send.number, address)
            plain = batch or self.compress_over is None or size <= self.compress_over
            body, sys_flag = send.packed = (message.body, 0) if plain else send.packed or await self.compress(message.body)
            # This try goes to another queue than the earlier one, so it is no repeat of that request.
            if send.carried is not None and send.carried.queue != target:
                send.carried = None
            # All tries at one queue have one born time, or a repeat would miss the first copy.
            fields = send.carried.fields if send.carried else self.fields(message, target, sys_flag, batch=batch, reconsume=send.reconsume)
            if window is not None:
                dial = backlog.dial if send.fixed_queue else self.instance.remoting.connection
                connection = await dial(address, timeout=dial_s)
                if (now := trio.current_time()) >= send.deadline:  # only if the loop was busy, which is not the broker's fault
                    send.deadline = now + dial_s
                # Other sends wait in the backlog or for this connection. This one must not overtake them, so it joins the backlog below.
                if send.fixed_queue and backlog.has_unposted:
                    self.instance.health.probe_now(address)  # a backlog waits while this master counts as lost
                else:
                    outcome = await connection.request(send.code, fields, body, timeout=send.deadline - now)
        except NO_ANSWER as error:
            self._note_failure(target.broker_name, address, outcome := error)
        finally:
            if window is not None:
                window.leave(size)
                backlog.closed(send.number)
        # An answer ends the try, unless a fixed queue's broker says that it is not the master. An error ends the try, unless the send waits
        # for the next master. In all other cases the backlog takes over.
        if isinstance(outcome, Command) and not (outcome.code and send.fixed_queue and is_for_next_master(outcome)):
            await self._answered(send, target, address, outcome, began)
        elif isinstance(outcome, TrmqError) and not self._waits_for_next_master(send, target, outcome):
            await self._unanswered(send, target, outcome)
        else:
            if send.carried is None:
                send.carried = Carried(send.number, target, send.code, fields, body)
            if outcome is not None:
                backlog.note_failure(send.carried, address, connection, outcome)
            await self._carry(send, send.carried, began)

    def _repeats_at(self, broker_name: str) -> bool:
        """Whether a send with an unknown outcome may be repeated at this broker group.

        Apache's brokers would store a repeat again. A program that wants no retries gets no repeats either.
        """
        return self.retries > 0 and broker_name in self.instance.health.elects

    def _waits_for_next_master(self, send: Send, target: MessageQueue, error: TrmqError) -> bool:
        """Whether a try that has failed with `error` goes on in the group's backlog.

        A send that may go to any queue waits only to avoid a second copy, and only if a master is likely to come.
        """
        if not isinstance(error, ConnectionLost) or self.instance.remoting.closed:
            return False
        if error.definite:
            return send.fixed_queue and not self.routes.is_static(target.topic)
        return self._repeat_until(send, target) > trio.current_time()

    def _repeat_until(self, send: Send, target: MessageQueue) -> float:
        """Until when a send with an unknown outcome waits for the next master of its group. `-inf`: it does not wait."""
        name = target.broker_name
        if not self._repeats_at(name):
            return -inf
        if send.fixed_queue or not self.routes.has_other_group(target.topic, (name,)):
            return send.deadline
        if not self.instance.health.elects[name]:
            return -inf
        # Another group could take the message. Wait only as long as an election takes, and keep time for a retry there.
        return min(send.deadline - client_times.RETRY_MARGIN_S, trio.current_time() + ELECTION_S)

    async def _carry(self, send: Send, request: Carried, began: float) -> None:
        """Go on with a try in its group's backlog, and handle the outcome.

        A try that returns before the deadline, and certainly stored nothing, does not count. `_send` then chooses the queue again.
        """
        target = request.queue
        route = self.instance.known_route(request.queue.topic)
        has_other_group = route is not None and route.brokers.keys() != {target.broker_name}
        key_may_move = has_other_group and send.queue is None and not (self.keys_stay or send.message.lite)
        # A sharding key or a static topic's queue may move to another group. Such a send leaves the backlog regularly to check that.
        leave_at = trio.current_time() + KEY_LOOK_S if key_may_move or self.routes.is_static(target.topic) else inf
        request.is_ordered = send.fixed_queue
        request.deadline = send.deadline
        request.repeat_until = self._repeat_until(send, target)
        await self.backlogs[target.topic, target.broker_name].carry(request, leave_at)
        send.tries.unknown |= request.unknown
        if request.answer is not None:
            await self._answered(send, target, request.address, request.answer, began)
            return
        send.problem = request.problem or self.backlogs[target.topic, target.broker_name].no_master()
        if request.unknown or trio.current_time() >= send.deadline:
            send.tries.unanswered(target.broker_name, definite=not request.unknown)

    async def _answered(self, send: Send, target: MessageQueue, address: str, answer: Command, began: float) -> None:
        """Handle a broker's answer: keep the result of a stored message, or prepare the next try after a refusal."""
        verdict = send.tries.answered(target.broker_name, answer.code, answer.remark)
        if verdict is Verdict.STORED:
            if self.avoid_slow:
                now_ms = trio.current_time() * 1000
                self.chooser.report_latency(target.broker_name, now_ms - began * 1000, now_ms)
            route = self.instance.table.routes.get(target.topic)
            named = route.publish[0] if route is not None and route.leaders else target  # the answer has the queue id
            send.stored = _result(answer, named, send.message.unique_key)
            if self.on_stored is not None:
                self.on_stored(send, address, answer, began)
            if target.topic in self.instance.table.borrowed:  # the broker has just created the topic
                await self.routes.create_elsewhere(target)
            return
        send.problem = RemoteRefused(answer.code, answer.remark, definite=is_definite(answer.code, answer.remark))
        if verdict is Verdict.TRY_ANOTHER:
            # Answers to earlier sends may still come on this connection. With this flag, `NewMasters` waits for them before it resets it.
            if master_is_changing(answer.code, answer.remark, answer.ext) and (conn := self.instance.remoting.connected(address)):
                conn.state_of(BrokerSession).hands_over = True
            if await self.routes.was_replaced(answer.code, target, address) or await self._waited_for_successor(send, answer):
                send.tries.master_changed()
        elif answer.code == ResponseCode.FLOW_CONTROL:
            await self._wait_for_rate(send)
        elif answer.code == ResponseCode.NOT_LEADER_FOR_QUEUE:
            await self.routes.follow_leader(target)
            send.tries.queue_moved()
        # The topic may have fewer queues than the cached route says. Then the send goes on with the new route.
        elif send.queue is None and answer.code == ResponseCode.INVALID_PARAMETER and await self.routes.queue_is_gone(target, self.timeout):
            send.tries.queue_removed()

    async def _wait_for_rate(self, send: Send) -> None:
        """Pause after a rate limit, and grant another try. Does nothing if the send does not wait, or if too little time is left.

        The pauses vary, so that sends that were refused together do not return together.
        """
        if send.waits_for_rate and (left := send.deadline - LAST_TRY_S - trio.current_time()) > 0:
            await trio.sleep(min(left, send.pause_s * self.instance.host.random.uniform(0.5, 1.0)))
            send.pause_s = min(2 * send.pause_s, LIMITED_MAX_S)
            send.tries.limited()

    async def _waited_for_successor(self, send: Send, answer: Command) -> bool:
        """Pause if the master is handing over and the send can go nowhere else. Returns whether it has paused.

        A hand-over lasts longer than all tries of a send. So the caller does not count a try after which the send has paused.
        """
        if not master_is_changing(answer.code, answer.remark, answer.ext):
            return False
        if send.tries.left and self.routes.has_other_group(send.message.topic, send.tries.avoid):
            return False
        return await self.routes.wait_for_successor(send.deadline)

    async def _unanswered(self, send: Send, target: MessageQueue | None, error: TrmqError) -> None:
        """Count a try that got no answer, or found no broker (`target` is None).

        If the send then has to wait for a name server or for a master, the try is given back.
        """
        send.problem = error
        send.tries.unanswered(None if target is None else target.broker_name, definite=error.definite)
        self.instance.refresh_soon(send.message.topic)
        wanted = (send.queue or target or self.lite_homes.queue_of(send.message)) if send.fixed_queue else None
        has_no_route = target is None and self.instance.known_route(send.message.topic) is None
        if has_no_route and self.instance.waits_for_name_server and not self.instance.remoting.closed:
            await trio.sleep_until(min(send.deadline, trio.current_time() + NAME_SERVER_PAUSE_S))
            send.tries.master_changed()
        elif await self.routes.master_is_back(send.message.topic, wanted, send.deadline, definite=error.definite):
            send.tries.master_changed()

    def _note_failure(self, broker_name: str, address: str, error: TrmqError) -> None:
        """Record a try without an answer. Later sends avoid a lost master until it returns, and a master that timed out for a while."""
        if isinstance(error, ConnectionLost):
            self.instance.health.lost(address)
        else:
            self.instance.health.suspect(address)
            self.chooser.report_timeout(broker_name, trio.current_time() * 1000)

    def _bad_brokers(self, route: TopicRoute) -> set[str]:
        """The broker groups whose master is missing, lost or slow."""
        return self.routes.lost(route) | self.chooser.slow(trio.current_time() * 1000)

    async def compress(self, body: bytes) -> tuple[Buffer, int]:
        """The body as it is sent, and its sysFlag. A body above `OFF_LOOP` is compressed in a thread."""
        if len(body) <= OFF_LOOP:
            return compress(body, self.compress_over)
        return await self.instance.host.calculate(lambda: compress(body, self.compress_over))

    def key_queues(self, topic: str) -> Sequence[MessageQueue]:
        """The queues among which a sharding key or a selector chooses. Empty while they are unknown."""
        if self.keys_stay:
            return self.lite_homes.queues(topic)
        route = self.instance.table.routes.get(topic)
        return () if route is None else self.instance.key_homes.queues(route)

    async def choose_queue(
        self, message: Message, queue: MessageQueue | None, selector: Selector | None, avoid: tuple[str, ...], timeout: float
    ) -> tuple[TopicRoute, MessageQueue]:
        """The queue for this try, and its route. Raises `ConnectionLost` (definite) when there is none now."""
        route = self.instance.table.routes.get(message.topic)
        has_key = selector is not None or message.sharding_key is not None
        if route is None or not (route.publish or ((has_key or queue is not None) and self.key_queues(message.topic))):
            route = await self.routes.search(message.topic, timeout)
        if queue is None:
            lacks_homes = has_key and self.keys_stay and not self.key_queues(message.topic)
            # A lite topic, or a key with `keys_stay`, must not move while a group is down. So its choice includes the queues of such
            # groups.
            if route.publish and (lacks_homes or (message.lite and selector is None)):
                route = await self.lite_homes.follow(route, timeout)
            if not (queues := self.key_queues(message.topic) or route.publish if has_key else route.publish):
                self.instance.refresh_soon(message.topic)
                raise ConnectionLost(f"topic {message.topic!r} has no writable queue with a master", definite=True)
            if selector is not None:
                queue = selector(queues, message)
            elif message.sharding_key is not None:
                queue = self.lite_homes.queue_of(message) or shard(queues, java_hash(message.sharding_key), lite=message.lite)
            else:
                normal = not avoid and not self.instance.health.down.addresses and not self.instance.windows.waiting
                if normal and self.chooser.faults is None:
                    queue = self.chooser.turns.choose(route.targets)
                else:
                    queue = self.chooser.choose(route.targets, avoid, self.routes.passed_over(route, avoid), trio.current_time() * 1000)
                assert queue is not None
        return route, route.located(queue) if route.leaders else queue

    def master_of(self, route: TopicRoute, queue: MessageQueue) -> str:
        """The address of the master of the queue's group. Raises `ConnectionLost` (definite) if the route has none."""
        address = route.address(queue.broker_name)
        if address is None:
            self.instance.refresh_soon(route.topic)
            raise self.backlogs[queue.topic, queue.broker_name].no_master()
        return address


def note_unknown(cancelled: BaseException, message: Message) -> None:
    """Add a note to a cancellation: the message may be stored, and this unique key finds it."""
    cancelled.add_note(f"the outcome of a send to {message.topic!r} is unknown; its unique key is {message.unique_key}")


def _result(answer: Command, queue: MessageQueue, key: str) -> SendResult:
    """The result in the answer to a stored send. Raises `SendFailed` with an unknown outcome if the header cannot be read."""
    try:
        header = answer.header(SendMessageResponse)
    except RemoteProtocolError as error:
        raise SendFailed(f"the broker's answer to a send cannot be understood: {error}", key, unknown=True) from error
    if header.queue_id != queue.queue_id:
        queue = MessageQueue(queue.topic, queue.broker_name, header.queue_id)
    kind = StoredInRetryTopic if header.trmq_in_retry_topic else SendResult
    return kind(STATUSES[answer.code], key, header.msg_id, queue, header.queue_offset, header.recall_handle)
