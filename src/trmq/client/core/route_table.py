"""`RouteTable`: caches the routes of one client and keeps them up to date.

A route query runs in a task of the client. All tasks that wait for the same route get the same answer or error, and cancelling one of them
does not affect the others.

Routes are refreshed every 30 s, and at once after a failed send or pull. While a broker group lacks its master, they are refreshed after 2,
4, 8, 10, 10 … seconds. That covers a master that is unlisted or silent, and a whole group that has left the route. Each loss or return
restarts the sequence. A master that has left the routes is still `awaited` at its old address, because it usually returns there. Without a
name server, the client continues with the cached routes. trmq's name servers also announce each new master (`NewMasters`).

Source: `MQClientInstance#updateTopicRouteInfoFromNameServer`; ref:client#1, #3.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

import attrs
import trio

from trmq.common import client_times
from trmq.errors import CLIENT_CLOSED, ConnectionLost, RemoteRefused, RouteNotFound, TrmqError
from trmq.message import AUTO_CREATE_TOPIC
from trmq.runtime.signals import Signal
from trmq.wire.bodies.route import TopicRouteData
from trmq.wire.codes import ResponseCode

from .parallel import NO_ANSWER
from .routes import UNLISTED, TopicRoute, borrow_route, keep_groups, masterless, read_route

logger = logging.getLogger("trmq.client")

POLL_NAME_SERVER = client_times.ROUTE_POLL_S

POLL_MASTERLESS = 2.0
"""The first pause between refreshes while a master is missing, in seconds. The pause doubles each time."""
POLL_MASTERLESS_MAX = 10.0
"""The longest pause between refreshes while a master is missing."""

SETTLE = 1.0
"""The shortest pause between two refreshes, in seconds."""


class _RouteQuery:
    """One query to the name servers about one topic. When `answered` is set, `route` is the result, or else `error` is."""

    def __init__(self) -> None:
        self.answered = trio.Event()
        self.route: TopicRoute | None = None
        self.error: TrmqError = ConnectionLost(CLIENT_CLOSED, definite=True)
        """The waiters get this first value if the query is cancelled, because the client closes."""


class RouteTable:
    """The cached routes of one client, by topic.

    `ask(topic)` queries a name server, in `nursery`. `changed(old, new)` is called for each new or changed route. `master_lost()` says
    whether a listed master is lost. `has(address, topic)` says whether an unlisted broker is up and has the topic.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        ask: Callable[[str], Awaitable[TopicRouteData]],
        default_topic_queues: int,
        changed: Callable[[TopicRoute | None, TopicRoute], None],
        master_lost: Callable[[], bool],
        has: Callable[[str, str], Awaitable[bool]],
    ) -> None:
        self.routes: dict[str, TopicRoute] = {}
        self.borrowed: set[str] = set()
        """Topics whose cached route is the auto-create template's, because they did not exist yet."""
        self.closed = False
        self._nursery = nursery
        self._ask = ask
        self._default_topic_queues = default_topic_queues
        self._changed = changed
        self._master_lost = master_lost
        self._has = has
        self._questions: dict[tuple[str, bool], _RouteQuery] = {}
        """The running queries, by topic and `create`."""
        self._masterless: dict[str, dict[str, float]] = {}
        """Topic -> broker groups without a master, and since when."""
        self._masters: dict[str, str] = {}
        """Broker group -> its master's address, by the last route that named one."""
        self.replaced: dict[str, str] = {}
        """Broker group -> the address of the master before that one."""
        self.moves = 0
        """How often a master has been replaced."""
        self._fences = 0
        """Counts the calls of `fence`. A query that overlaps one is repeated."""
        self._switched: set[str] = set()
        """The broker groups that have had a forced switch."""
        self._watchers: dict[str, list[Callable[[], None]]] = {}
        self._stale: set[str] = set()
        """The topics that `refresh_soon` has named since the last refresh."""
        self._wanted = Signal()
        self._masters_changed = False
        """A master was lost or is back."""

    # --- asking

    async def route(self, topic: str, *, create: bool = False) -> TopicRoute:
        """The cached route, fetched on first use. `create`: an unknown topic borrows the route of the auto-create template.

        Raises `RouteNotFound`, or `ConnectionLost` if no name server answers.
        """
        route = self.routes.get(topic)
        if route is None or (topic in self.borrowed and not create):
            route = await self.fetch(topic, create=create)
        if topic in self.borrowed and not create:
            raise _not_found(topic)
        return route

    async def fetch(self, topic: str, *, create: bool = False) -> TopicRoute:
        """Fetch the route, or join a running query. An unknown topic keeps its old route, as brokers may restart. Raises like `route`."""
        question = self._questions.get((topic, create))
        if question is None:
            if self.closed:
                raise ConnectionLost(CLIENT_CLOSED, definite=True)
            question = self._questions[topic, create] = _RouteQuery()
            self._nursery.start_soon(self._answer, question, topic, create)
        await question.answered.wait()
        if question.route is None:
            raise question.error.with_traceback(None)  # all waiting tasks raise the same error object
        return question.route

    async def refresh(self, topic: str) -> TopicRoute:
        """Fetch the route with a query that starts after this call. Raises like `route`."""
        if (earlier := self._questions.get((topic, False))) is not None:
            await earlier.answered.wait()
        return await self.fetch(topic)

    async def _answer(self, question: _RouteQuery, topic: str, create: bool) -> None:
        """Run the query in a task of the client, cache its route, and wake all tasks that wait for it."""
        try:
            while True:
                fences = self._fences
                borrowed = self.borrowed & {topic}
                route = await self._look_up(topic, create or topic in self.borrowed)
                if fences == self._fences:  # else the route may have brokers that were fenced meanwhile
                    break
                self.borrowed |= borrowed  # the cached route is still the template's
            self._keep(topic, route)
            question.route = route
        except TrmqError as error:
            question.error = error
        finally:
            del self._questions[topic, create]
            question.answered.set()

    async def _look_up(self, topic: str, create: bool) -> TopicRoute:
        """Ask a name server, and return the route to cache. This also updates `borrowed` and `_masterless`.

        If the name server does not know the topic, the cached route stays. Without one, `create` borrows the template's route, and
        otherwise this raises `RouteNotFound`.
        """
        old = self.routes.get(topic)
        now = trio.current_time()
        try:
            route = read_route(topic, await self._ask(topic))
            known = None if topic in self.borrowed else old
            self.borrowed.discard(topic)
            self._masterless[topic] = masterless(self._masterless.get(topic, {}), old, route, now)
            return route if known is None else keep_groups(known, route, await self._unlisted(known, route, now))
        except RemoteRefused as error:
            if error.code != ResponseCode.TOPIC_NOT_EXIST:
                raise
            if old is not None and topic not in self.borrowed:
                self._masterless[topic] = masterless(self._masterless.get(topic, {}), old, None, now)
                return await self._at_new_brokers(old) if self._switched & old.brokers.keys() else old
        if create:
            try:
                route = borrow_route(topic, await self._ask(AUTO_CREATE_TOPIC), self._default_topic_queues)
                self.borrowed.add(topic)
                return route
            except RemoteRefused as error:
                if error.code != ResponseCode.TOPIC_NOT_EXIST:
                    raise
        raise _not_found(topic)

    async def _at_new_brokers(self, old: TopicRoute) -> TopicRoute:
        """Return `old` with the present addresses of the groups that have had a forced switch. They come from the auto-create template.

        The switch may have lost the topic, and a send to the new master creates it again. The route keeps its own queues, because the topic
        may only be unlisted for a moment.
        """
        try:
            template = read_route(AUTO_CREATE_TOPIC, await self._ask(AUTO_CREATE_TOPIC))
        except TrmqError:
            return old
        found = {name: template.brokers[name] for name in old.brokers if name in self._switched and template.address(name)}
        return attrs.evolve(old, brokers={**old.brokers, **found})

    async def _unlisted(self, old: TopicRoute, new: TopicRoute, now: float) -> list[str]:
        """The broker groups that keep their queues although the name server does not list them (see `UNLISTED`).

        They have recently left the topic's route, but are up and still have the topic.
        """
        gone = [name for name, since in self._masterless[old.topic].items() if name not in new.brokers and now - since < UNLISTED]
        masters = {name: address for name in gone if (address := old.address(name)) is not None}
        return [name for name, address in masters.items() if await self._has(address, old.topic)]

    def _keep(self, topic: str, route: TopicRoute) -> None:
        """Cache the route. If it has changed, record the replaced masters, and call `changed` and the topic's watchers."""
        old = self.routes.get(topic)
        self.routes[topic] = route
        if old != route:
            masters = route.masters()
            moved = {name: self._masters[name] for name, at in masters.items() if self._masters.get(name, at) != at}
            self.replaced |= moved
            self.moves += len(moved)
            self._masters |= masters
            self._changed(old, route)
            for wake in self._watchers.get(topic, []):
                wake()

    # --- refreshing

    def masterless(self, topic: str) -> tuple[str, ...]:
        """The topic's current and recent broker groups that have no master in the newest route."""
        return tuple(self._masterless.get(topic, ()))

    def topics_of(self, broker_name: str) -> list[str]:
        """The topics whose routes name this broker group, or did so recently."""
        return [topic for topic, route in self.routes.items() if broker_name in route.brokers or broker_name in self.masterless(topic)]

    def awaited(self) -> set[str]:
        """The last addresses of the masters that are missing from the routes."""
        return {self._masters[name] for names in self._masterless.values() for name in names if name in self._masters}

    def knows(self, address: str) -> bool:
        """Whether a route names this broker, or a missing master is expected at this address."""
        return any(address in route.addresses() for route in self.routes.values()) or address in self.awaited()

    def fence(self, broker_name: str) -> None:
        """Remove this group's addresses from all routes, because a forced switch has replaced its brokers.

        The old brokers may still acknowledge sends. So it is safer to have no address than an old one.
        """
        self._fences += 1
        self._switched.add(broker_name)
        for topic, old in list(self.routes.items()):
            if broker_name in old.brokers:
                route = attrs.evolve(old, brokers={**old.brokers, broker_name: {}})  # the queues stay, or sharding keys would move
                self._masterless[topic] = masterless(self._masterless.get(topic, {}), old, route, trio.current_time())
                self._keep(topic, route)
                self.masters_changed()

    def forget(self, topic: str) -> None:
        """Drop the route of a topic that was deleted."""
        self.routes.pop(topic, None)
        self.borrowed.discard(topic)
        self._masterless.pop(topic, None)

    def refresh_soon(self, topic: str) -> None:
        """Fetch the route without waiting for the next period. Call this after a failure that an old route may explain."""
        self._stale.add(topic)
        self._wanted.set()

    def masters_changed(self) -> None:
        """Restart the sequence of short refresh pauses: a master was lost, or one that is missing from the routes is back."""
        self._masters_changed = True
        self._wanted.set()

    def watch(self, topic: str, wake: Callable[[], None]) -> None:
        """Call `wake` whenever the topic's route changes, until `unwatch`."""
        self._watchers.setdefault(topic, []).append(wake)

    def unwatch(self, topic: str, wake: Callable[[], None]) -> None:
        self._watchers[topic].remove(wake)

    async def run(self) -> None:
        """Fetch routes again until cancelled."""
        try:
            await self._refresh_periodically()
        finally:
            self.closed = True

    async def _refresh_periodically(self) -> None:
        """Refresh all routes when the period ends. Between those times, refresh only the topics of `refresh_soon`."""
        pause = POLL_MASTERLESS
        polled = trio.current_time()
        while True:
            lacking = any(self._masterless.values()) or self._master_lost()
            if self._masters_changed or not lacking:
                pause = POLL_MASTERLESS
            self._masters_changed = False
            with trio.move_on_at(polled + (pause if lacking else POLL_NAME_SERVER)) as period:
                await self._wanted.wait()
            topics = sorted(self._stale)
            if period.cancelled_caught:
                topics = list(self.routes)
                polled = trio.current_time()
                pause = min(2 * pause, POLL_MASTERLESS_MAX)
            self._wanted.clear()
            self._stale.clear()
            await self._fetch_again(topics)
            await trio.sleep(SETTLE)

    async def _fetch_again(self, topics: list[str]) -> None:
        for topic in topics:
            try:
                await self.fetch(topic)
            except NO_ANSWER:
                return  # the other topics would fail too, and `ask` has logged the failure
            except TrmqError as error:
                logger.info("route of %s not refreshed: %s", topic, error)


def _not_found(topic: str) -> RouteNotFound:
    return RouteNotFound(
        f"no route for topic {topic!r}: check its name, or create it with `trmq topic create {topic}`; "
        "a send creates a topic only with create_topics=True and a broker with autoCreateTopicEnable=true"
    )
