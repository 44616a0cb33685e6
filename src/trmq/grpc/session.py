"""`ClientSession`: the endpoint's state for one gRPC client. Towards the brokers it acts as a remoting client.

The session owns the client's connections to the brokers (`links`) and its leases (`leases`, `keeper`). It sends the client's heartbeats,
and passes the brokers' requests on to the client (`broker_requests`). `Service` creates it at the client's first call.

A lost connection does not end a session: the client is usually back within a second, and nginx uses a new connection for each call. Behind
a balancer, a client has a session at each endpoint, and each sees only some of its calls.

A `Flow` is a generator that waits without a task: read `yield from` as `await`, and `start` as starting a task (see `flow`).

Source: ref:grpc#3.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, TypeVar

import attrs
import trio
from msgspec.structs import replace

from trmq.broker.services.access.policy import on_group, on_topic
from trmq.client.core.calls import API_TIMEOUT
from trmq.client.core.instance import Instance
from trmq.client.core.new_masters import LAST_ANSWERS_S
from trmq.common import client_times
from trmq.common.message_filter import ALL_TAGS, SQL92, TAG, split_tags
from trmq.config import BrokerConfig
from trmq.errors import TrmqError
from trmq.host import Address, Host
from trmq.message import tags_code
from trmq.remoting import Limits, RemotingClient
from trmq.runtime.signals import Broadcast, Signal, paced
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.client import ConsumerData, HeartbeatData, ProducerData, SubscriptionData
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode
from trmq.wire.frame import ANSWER_HEADER_BYTES_MAX, FRAME_BYTES_MAX
from trmq.wire.headers.admin import GetSubscriptionGroupConfig
from trmq.wire.headers.pull import UnregisterClient
from trmq.wire.pop import LIMITS_ATTEMPTS, ORDERS_FIFO

from . import schema as pb
from .access import Access, User
from .broker_requests import BrokerRequests
from .flow import Background, BugHandler, Flow, Tasks, gather, ignoring_errors
from .http2 import Call, Channel
from .keeper import Keeper, holder_of
from .leases import ALIVE_S, ALIVE_S_OF, Leases
from .links import Caller, Links
from .meter import Meter
from .receive_plan import ReceivePlan
from .status import check_count
from .ticker import Ticker
from .topics import Topic, Topics
from .unanswered import Unanswered

T = TypeVar("T")
TICK_S = 5.0
"""At each tick a session renews leases, and probes its brokers with a heartbeat."""
ROUTES_S = client_times.ROUTE_POLL_S
"""A session looks for the brokers that may check its transactions as often as a client asks for a route."""
GROUP_FRESH_S = 5.0
"""How long the sessions share a broker's answer about a group."""
ANNOUNCE_S = 1.0
"""The longest time for which a consumer's start waits until the brokers know its filters."""
IDLE_AFTER_S = 60.0
"""A push consumer is idle when it has got no message for this long."""
IDLE_PROBE_S = 30.0
"""The session of an idle consumer probes its brokers only at this interval. The consumer has a receive open at each broker group, so a
silent group delays no other."""
LINK_TIMEOUT_S = 600.0
"""The timeout of an idle connection to a broker, and of an incomplete answer. The probes find a silent broker much sooner, and shorter
timeouts would only make each session check them more often."""
FILTER_CHARS_MAX = 16 << 10
_LANGUAGES = {"GOLANG": "GO", "DOT_NET": "DOTNET", "HTTP": "NODE_JS"} | {
    same: same for same in ("GO", "JAVA", "CPP", "PYTHON", "RUST", "PHP", "DOTNET")
}
"""Maps the header `x-mq-language` to the remoting protocol's name of the language."""


class KnownGroup(NamedTuple):
    """A broker's cached answer about a consumer group. With `limits_attempts`, that broker makes the dead letters itself."""

    config: SubscriptionGroupConfig
    fifo_config: SubscriptionGroupConfig
    """The configuration in FIFO topics. It is orderly unless an operator has chosen otherwise."""
    limits_attempts: bool
    fresh_until: float

    def config_in(self, topic: Topic | None) -> SubscriptionGroupConfig:
        return self.fifo_config if topic is not None and topic.is_fifo else self.config


@attrs.define(eq=False)
class Shared:
    """What all sessions of a proxy use. `host_for` gives the `Host` that connects to the brokers for the client at an address."""

    config: BrokerConfig
    instance: Instance
    tasks: Tasks
    topics: Topics
    access: Access
    host_for: Callable[[Address], Host]
    on_bug: BugHandler
    meter: Meter = attrs.Factory(Meter)
    ticker: Ticker = attrs.Factory(Ticker)
    groups: dict[tuple[str, str], KnownGroup] = attrs.Factory(dict)
    """By broker group and consumer group."""

    def forget_old_groups(self) -> None:
        now = trio.current_time()
        self.groups = {key: known for key, known in self.groups.items() if now < known.fresh_until}


@attrs.define(eq=False)
class Chores:
    """The pending work of a session's task, and the signal that wakes the task.

    The session's `Links` refers to this object and not to the session, which would be a reference cycle.
    """

    due: Signal = attrs.Factory(Signal)
    has_news: bool = False
    """The brokers must hear of a change, or there is a new connection or route."""
    must_probe: bool = False
    """A heartbeat is due that also tests whether the brokers still answer (`Links.drop_silent`)."""

    def note_change(self) -> None:
        self.has_news = True
        self.due.set()


class ClientSession:
    """One client at one endpoint. `call` is the client's first call. A client has at most one consumer group."""

    def __init__(self, shared: Shared, call: Call, user: str) -> None:
        self.shared = shared
        self.client_id = call.text(b"x-mq-client-id")
        self.background = Background(self.client_id, shared.on_bug)
        """Owns the flows that no call of the client waits for."""
        self.heard = call.channel.now
        """When the client's last request arrived, in Trio's time."""
        self.channel = call.channel
        """The connection of that request."""
        self.telemetry: Call | None = None
        """The Telemetry stream on which the client last sent its settings. It may have ended."""
        self.group = ""
        self.request_timeout_s = API_TIMEOUT
        """The client's timeout for a request, from its settings."""
        self.subscriptions: dict[str, SubscriptionData] = {}
        self.plans: dict[tuple[str, str, int], ReceivePlan] = {}
        """The fast path's plans for the receives since the last tick, by topic, broker group and queue id."""
        self.transactional: dict[str, None] = {}
        """The topics whose open transactions the client may be asked about."""
        self.lite_topics: dict[str, int] | None = None
        """The client's lite topics, with the times of `LiteSubscription.trmq_since_ms`. None until the client has named them."""
        self.limits_attempts: dict[str, bool] = {}
        """For each broker group: whether it makes the dead letters itself."""
        self.limited_sender = ""
        """The client's user, if its sends have a rate limit. The brokers count them, so the endpoint names that user."""
        self.leaving = self._is_asked = False
        """`leaving`: the client has said that it shuts down. `_is_asked`: the last heartbeat named the client as a producer, so the brokers
        may send it transaction checks."""
        self.language = _LANGUAGES.get(call.text(b"x-mq-language"), "OTHER")
        self._alive_s = ALIVE_S_OF.get(self.language, ALIVE_S)
        self._at_work = 0
        """How many pieces of work have begun and not ended. See `work`."""
        self._work_ended = Broadcast()
        self.receiving: set[Call] = set()
        """The receives that may have a pop at a broker."""
        self._receives_peak = self._receives_peak_before = 0
        """The most receives that were open at once since the last tick, and in the interval before. Two intervals count, because a tick may
        fall between two receives."""
        self._resting: Channel | None = None
        """The connection that `begin_receive` has told to rest."""
        self.got_message_at = self._probed_at = self._routes_asked_at = self.heard
        self._chores = Chores()
        config = shared.config
        instance = shared.instance
        limits = Limits(FRAME_BYTES_MAX + config.max_message_size, ANSWER_HEADER_BYTES_MAX, outbox_bytes_max=config.buffer_bytes_max)
        limits = attrs.evolve(limits, idle_timeout=LINK_TIMEOUT_S, frame_timeout=LINK_TIMEOUT_S)
        host = shared.host_for(call.channel.peer)
        credentials = instance.remoting.credentials
        self.requests = BrokerRequests(self)
        remoting = RemotingClient(host, instance.nursery, on_request=self.requests.answer, limits=limits, credentials=credentials)
        self.unanswered = Unanswered()
        self.links = Links(instance, shared.tasks, remoting, self._chores.note_change)
        self.leases = Leases(self.links, self.background)
        self.leases.alive_until = self.heard + self._alive_s
        self.keeper = Keeper(holder_of(user, self.client_id), shared.topics, self.links, self.leases, self.background)

    # --- input from the client's calls

    def subscribe(self, group: str, topic: str, filter_type: int, expression: str) -> SubscriptionData:
        """Record the client's filter for a topic, and return the subscription. A change causes a heartbeat to the brokers.

        An unchanged filter returns the same object. Another `group` drops all earlier subscriptions. Raises `Refused` if the filter is too
        long, or if the client has too many subscriptions.
        """
        kind = SQL92 if filter_type == pb.FilterType.SQL else TAG
        text = expression or ALL_TAGS
        if group != self.group:
            self.group = group
            self.subscriptions = {}
        known = self.subscriptions.get(topic)
        if known is None or (known.expression_type, known.sub_string) != (kind, text):
            check_count(len(text), "characters in its filter", most=FILTER_CHARS_MAX)
            count = len(self.subscriptions)
            if known is None:
                count += 1
            check_count(count, "subscriptions, with the client's earlier ones")
            tags = list(split_tags(text) or ()) if kind == TAG else []
            version = self.shared.instance.host.wall_ms()
            known = self.subscriptions[topic] = SubscriptionData(
                topic, sub_string=text, tags_set=tags, code_set=list(map(tags_code, tags)), sub_version=version, expression_type=kind
            )
            self._chores.note_change()
        return known

    def require_sub(self, call: Call, user: User, topic: str, group: str) -> None:
        """Raise `Refused` unless the user may read the topic in this consumer group. `leases` and `keeper` learn the result."""
        if user.policy is not None:
            try:
                self.shared.access.require(call, user, on_topic(("Sub",), topic))
                self.shared.access.require(call, user, on_group(("Sub",), group))
            except TrmqError:
                self.note_denied(topic)
                raise
        self.leases.denied.discard(topic)
        self.keeper.note_subscription(group, topic)

    def note_denied(self, topic: str) -> None:
        """Record that the client may not read this topic, so that its leases there are no longer kept or renewed."""
        self.keeper.note_denied(topic)
        if topic in self.subscriptions:
            self.leases.denied.add(topic)

    def answers_checks(self, topic: str) -> None:
        """Register the client for the transaction checks of this topic. Raises `Refused` if it has too many topics."""
        if topic not in self.transactional:
            check_count(len(self.transactional) + 1, "topics, with the client's earlier ones")
            self.transactional[topic] = None
            self._chores.note_change()

    def work(self, flow: Flow[T]) -> Flow[T]:
        """Run a flow that has popped messages, or may get some. The session and a stop of the endpoint wait for its end."""
        self.begin_work()
        try:
            return (yield from flow)
        finally:
            self.end_work()

    def begin_work(self) -> None:
        self._at_work += 1

    def end_work(self) -> None:
        self._at_work -= 1
        if not self._at_work:
            self._work_ended.notify_all()

    def begin_receive(self, call: Call) -> None:
        """Record an open receive. If all receives of an idle consumer are open now, let its connection rest (`Channel.rest`).

        Such a consumer only asks for its routes and queues, and sends heartbeats. No message waits for these calls, so they may be read
        late.
        """
        self.receiving.add(call)
        if (count := len(self.receiving)) > self._receives_peak:
            self._receives_peak = count
        # The client does not say how many receives it keeps open. The recent peak stands for that number.
        are_all_open = count >= self._receives_peak and count >= self._receives_peak_before
        if are_all_open and self._resting is None and self.is_idle_at(call.channel.now):
            self._resting = call.channel
            call.channel.rest(True)

    def end_receive(self, call: Call) -> None:
        """Record the end of a receive, and end the connection's rest: the client's next call may be an ack, or its next receive."""
        self.receiving.remove(call)
        if self._resting is not None:
            self._resting.rest(False)
            self._resting = None

    def is_idle_at(self, now: float) -> bool:
        """Whether the client is a push consumer that has got no message for `IDLE_AFTER_S`, and that answers no transaction checks."""
        return now >= self.got_message_at + IDLE_AFTER_S and bool(self.keeper.is_push_consumer) and not self.transactional

    def leave(self) -> None:
        """Record that the client shuts down. The session's task then ends the session."""
        self.leaving = True
        # The next version of the application may start at once. The brokers must not take the two for members that disagree.
        for conn in self.links.connections() if self.group else ():
            conn.request_then(RequestCode.UNREGISTER_CLIENT, UnregisterClient(self.client_id, None, self.group), b"", lambda answer: None)
        self._chores.note_change()

    def announce(self) -> Flow[None]:
        """Send the client's subscriptions to the masters of its topics, and wait up to `ANNOUNCE_S` for their answers.

        Until a broker knows them, members of the group with other filters may skip this client's messages.
        """
        body = encode_body(HeartbeatData(self.client_id, [], self._consumers()))
        topics = filter(None, map(self.shared.topics.known.get, self.subscriptions))
        masters = {broker: topic.name for topic in topics for broker in topic.brokers if self.shared.topics.is_up(topic.name, broker)}
        answered = trio.Event()

        def tell(broker: str, topic: str) -> Flow[None]:
            conn = self.links.connected(topic, broker) or (yield from self.links.connect(topic, broker))
            if not self.leaving:
                yield lambda resume: conn.request_then(RequestCode.HEART_BEAT, None, body, resume, self.language)

        def tell_all() -> Flow[None]:
            yield from gather([ignoring_errors(tell(broker, topic)) for broker, topic in masters.items()])
            answered.set()

        async def wait() -> None:
            with trio.move_on_after(ANNOUNCE_S):
                await answered.wait()

        self.background.start(tell_all())
        yield from self.shared.tasks.wait(wait)

    def _consumers(self) -> list[ConsumerData]:
        return [ConsumerData(self.group, "CONSUME_POP", subscription_data_set=list(self.subscriptions.values()))] if self.group else []

    def group_config(self, caller: Caller, topic: str, broker: str, group: str, *, fresh: bool = False) -> Flow[SubscriptionGroupConfig]:
        """Return a consumer group's configuration for a topic at a broker group, and update `limits_attempts`.

        `fresh` bypasses the shared cache.
        """
        if (known := self.shared.groups.get((broker, group))) is None or fresh or trio.current_time() >= known.fresh_until:
            fields = GetSubscriptionGroupConfig(group)
            answer = yield from self.links.request_with_retry(caller, topic, broker, RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG, fields)
            config = decode_body(answer.body, SubscriptionGroupConfig)
            fifo_config = replace(config, consume_message_orderly=True) if ORDERS_FIFO in answer.ext else config
            fresh_until = trio.current_time() + GROUP_FRESH_S
            known = self.shared.groups[broker, group] = KnownGroup(config, fifo_config, LIMITS_ATTEMPTS in answer.ext, fresh_until)
        self.limits_attempts[broker] = known.limits_attempts
        return known.config_in(self.shared.topics.known.get(topic))

    # --- the session's task

    async def run(self) -> None:
        """Do the session's regular work: heartbeats, renewals and the keeper's reports. Returns when the client has gone.

        Then call `aclose`.
        """
        self.shared.ticker.call_at(trio.current_time() + TICK_S, self._tick)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.keeper.run)
                await self._follow_client()
                nursery.cancel_scope.cancel()
        finally:
            self.shared.ticker.cancel(self._tick)

    @property
    def _listens(self) -> bool:
        """Whether the client has a Telemetry stream open at this endpoint, so that it can get the brokers' requests."""
        return self.telemetry is not None and self.telemetry.open

    def _is_gone(self, now: float) -> bool:
        """Whether the session should end: the client has shut down, or has been silent for too long with no `work` running.

        An open Telemetry stream is enough to stay: a balancer may give all other calls of the client to other endpoints.
        """
        silence_max = self._alive_s if self.channel.closed else self.shared.config.server_channel_max_idle_time_seconds
        return self.leaving or (not self._listens and not self._at_work and now > self.heard + silence_max)

    async def _follow_client(self) -> None:
        """Send a heartbeat if one is due, and renew leases, each time that `Chores` wakes the task. Returns when the client has gone."""
        while True:
            await self._chores.due.wait()
            if self._chores.has_news:
                # The news may be a new master. The old one gets this time for its last answers, before its connection is reset. Changes
                # during the pause also share one heartbeat.
                await trio.sleep(LAST_ANSWERS_S)
            now = trio.current_time()
            if not self._follows_on(now):
                return
            is_probe = self._chores.must_probe
            has_news = self._chores.has_news
            self._chores.must_probe = self._chores.has_news = False
            if is_probe or has_news:
                await self._heartbeat(is_probe=is_probe)
            async for key in paced(list(self.leases.tracked)):
                self.leases.renew(key, now)

    def _follows_on(self, now: float) -> bool:
        """Extend the client's liveness from its last call, and reset the connections to former masters. False if the client has gone."""
        self.leases.alive_until = self.heard + self._alive_s
        if self._is_gone(now):
            return False
        self.links.drop_replaced()
        return True

    def _tick(self, due: float) -> None:
        """Do the regular work that needs no waiting. The ticker calls this every `TICK_S`, with the time for which the tick was `due`.

        It wakes the session's task only if that has work, which is rare for an idle consumer.
        """
        now = trio.current_time()
        is_idle = self.is_idle_at(now)
        self.shared.ticker.call_at(now + TICK_S, self._tick)
        if not self._follows_on(now):
            self._chores.due.set()
            return
        self.links.drop_silent()
        self.unanswered.expire(now)
        self.plans.clear()
        self.keeper.tick(is_idle=is_idle)
        self._receives_peak_before = self._receives_peak
        self._receives_peak = len(self.receiving)
        # The client has cancelled a receive, but a broker still holds its pop. A pop skips the messages that its filter rejects. So the
        # client would miss messages if it came back with a wider filter.
        if not all(call.open for call in self.receiving):
            self.keeper.end_held_pops()
        # A broker drops a client that sends no heartbeat for `channelExpiredTimeout` (ms). So an idle session's interval is at most a
        # quarter of that.
        interval_s = min(IDLE_PROBE_S, self.shared.config.channel_expired_timeout / 4000) if is_idle else 0
        if due >= self._probed_at + interval_s:
            self._probed_at = due
            self._chores.must_probe = True
        if self._chores.must_probe or self.leases.tracked:
            self._chores.due.set()

    async def _heartbeat(self, *, is_probe: bool) -> None:
        """Send the client's heartbeat on all connections, and begin to connect to the masters of its topics that have none.

        A broker can send a transaction check only over an open connection. The heartbeat names each transactional topic as a producer
        group, but only while the client can get the checks here.
        """
        producers = [ProducerData(topic) for topic in self.transactional] if self._listens else []
        if self._is_asked and not producers:
            await self._withdraw_producer()
        self._is_asked = bool(producers)
        self.links.send_heartbeat(
            encode_body(HeartbeatData(self.client_id, producers, self._consumers())), self.language, is_probe=is_probe
        )
        if producers and trio.current_time() >= self._routes_asked_at + ROUTES_S:
            self._routes_asked_at = trio.current_time()
            async for name in paced(list(self.transactional)):
                self.background.start(self.shared.topics.keep_fresh(name))
        async for topic in paced(list(filter(None, map(self.shared.topics.known.get, (*self.transactional, *self.subscriptions))))):
            for broker in topic.brokers:
                if self.links.connected(topic.name, broker) is None:
                    self.background.start(self.links.connect(topic.name, broker))

    async def _withdraw_producer(self) -> None:
        """Unregister the client as a producer at the brokers, because its Telemetry stream has ended or moved to another endpoint.

        A transaction check that came here would count as one of the transaction's checks, and get no answer.
        """
        async for topic in paced(list(self.transactional)):
            for conn in self.links.connections():
                conn.request_then(RequestCode.UNREGISTER_CLIENT, UnregisterClient(self.client_id, topic), b"", lambda answer: None)

    async def hand_over(self) -> None:
        """Prepare for a stop of this endpoint: tell the brokers all that they need to keep the client's leases.

        This also ends the held pops, and waits until the messages of receives that were cut short are given back. Otherwise these messages
        would stay invisible, and lose an attempt.
        """
        self.leases.alive_until = self.heard + self._alive_s
        if self._at_work:
            self.keeper.end_held_pops()
        await self.keeper.finish(leaves=False)
        while self._at_work:
            await self._work_ended.wait()

    async def aclose(self) -> None:
        """Close the connections to the brokers. If the client has said that it shuts down, give its messages back first.

        A client that has only vanished may still work on its messages, so their leases are left to end by themselves.
        """
        if self.leaving:
            with trio.move_on_after(API_TIMEOUT):
                async for key in paced(list(self.leases.tracked)):
                    self.background.start(self.leases.settle(*key, self.leases.give_back))
                while self.leases.tracked:  # noqa: ASYNC110
                    await trio.sleep(LAST_ANSWERS_S)
                await self.keeper.finish(leaves=True)
        await self.links.aclose()
        # `requests` refers to this session, and a server's garbage collector does not free old reference cycles.
        del self.requests
