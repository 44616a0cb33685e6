"""`PublishRoutes`: finds the route for a producer's send, and checks the route again after a try has failed."""

from __future__ import annotations

from contextlib import suppress

import trio

from trmq.client.core.first_routes import AGAIN, absent_brokers
from trmq.client.core.instance import Instance
from trmq.client.core.name_servers import REMEDY
from trmq.client.core.parallel import ask_each
from trmq.client.core.routes import TopicRoute
from trmq.errors import ConnectionLost, RemoteRefused, RouteNotFound, TrmqError
from trmq.message import AUTO_CREATE_TOPIC, READ, WRITE, MessageQueue
from trmq.remoting.pending import LATE
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import fields_of
from trmq.wire.headers.admin import IF_ABSENT, CreateTopic

CREATE_S = 1.0
"""A send that created its topic waits this long for the other broker groups to create it too."""
LOOK_S = 1.0
"""A send looks this long for a new master. Then it goes on as if there were none."""
HAND_OVER_S = 0.1
"""After this time, a send asks again at a master that is handing over. No notice says that a hand-over has failed."""


class _RouteSearch:
    """One search for a route. All sends to the topic wait for it."""

    __slots__ = ("over", "problem", "route")

    def __init__(self) -> None:
        self.over = trio.Event()
        self.route: TopicRoute | None = None
        self.problem: TrmqError | None = None


class PublishRoutes:
    """Answers the questions of one `Sender` about routes and masters, and does its waiting for them.

    With `create_topics`, an unknown topic borrows the route of the auto-create template.
    """

    def __init__(self, instance: Instance, *, create_topics: bool) -> None:
        self._instance = instance
        self._create_topics = create_topics
        self._created: set[str] = set()
        """The topics for which `create_elsewhere` has run."""
        self._searches: dict[str, _RouteSearch] = {}

    async def route(self, topic: str) -> TopicRoute:
        """The topic's cached route, which is fetched on first use. Raises like `RouteTable.route`."""
        route = self._instance.known_route(topic)
        if route is None or not route.publish:
            route = await self._instance.route(topic, create=self._create_topics)
        return route

    async def search(self, topic: str, timeout: float) -> TopicRoute:
        """Fetch the route. Raises `RouteNotFound`, or a definite `ConnectionLost`.

        The first send searches, and later sends share its result. They have no time limit of their own, because a program that starts ten
        thousand sends keeps the loop busy for longer than that.
        """
        while (search := self._searches.get(topic)) is not None:
            await search.over.wait()
            if search.problem is not None:
                raise search.problem.with_traceback(None)
            if search.route is not None:
                return search.route
        return await self._lead_search(topic, timeout)

    async def _lead_search(self, topic: str, timeout: float) -> TopicRoute:
        """Search for the route, and share the result or the error with the sends that wait in `search`."""
        search = self._searches[topic] = _RouteSearch()
        try:
            search.route = await self._look_for_route(topic, timeout)
        except TrmqError as error:
            search.problem = error
            raise
        finally:  # after a cancellation, one of the waiting sends takes over
            del self._searches[topic]
            search.over.set()
        return search.route

    async def _look_for_route(self, topic: str, timeout: float) -> TopicRoute:
        """Ask for the route. Ask again while a broker that may have the topic is down."""
        deadline = trio.current_time() + timeout
        while True:
            try:
                return await self._ask_for_route(topic, timeout)
            except RouteNotFound:
                if not (missing := await absent_brokers(self._instance, topic)):
                    raise
            left = deadline - trio.current_time()
            if left <= 0:
                raise ConnectionLost(missing, definite=True)
            await trio.sleep(min(AGAIN, left))

    async def _ask_for_route(self, topic: str, timeout: float) -> TopicRoute:
        """Fetch the route once. Raises a definite `ConnectionLost` if no name server answers within `timeout`."""
        while True:
            with trio.move_on_after(timeout) as limit:
                return await self._instance.fresh_route(topic, create=self._create_topics)
            if trio.current_time() - limit.deadline < LATE:
                break  # otherwise the loop was busy, and the answer may be waiting unread
        names = self._instance.name_servers.text("; ")
        raise ConnectionLost(f"no name server answers in time ({names}){REMEDY}", definite=True)

    def lost(self, route: TopicRoute) -> set[str]:
        """The broker groups of the route that have no master, or a master that does not answer."""
        return self._instance.health.down.groups(route.brokers, route.address)

    def passed_over(self, route: TopicRoute, tried: tuple[str, ...]) -> set[str]:
        """The broker groups that can take no message now: their master is lost, or their window is full.

        If that leaves no untried group, only the lost ones are returned. A wait at a full window is better than a try at a lost master.
        """
        windows = self._instance.windows
        lost = self.lost(route)
        unable = lost.union(name for name in route.brokers if windows.waiting and windows[name].full)
        if lost and all(queue.broker_name in unable or queue.broker_name in tried for queue in route.targets):
            return lost
        return unable

    async def master_is_back(self, topic: str, wanted: MessageQueue | None, deadline: float, *, definite: bool) -> bool:
        """If no master can take the message now, wait for one. `wanted` is the fixed queue of the send, if it has one.

        Returns False if the failure was not `definite`, if a master can be tried at once, or if no master returned in time.
        """
        route = self._instance.known_route(topic)
        health = self._instance.health
        if route is None:
            return False
        if not health.down.send_waits(route.brokers if wanted is None else (route.home(wanted),), route.address, definite=definite):
            return False
        with trio.move_on_at(deadline):
            await health.wait_for_change()
            return True
        return False

    async def answering_groups(self, topic: str, patience_s: float) -> set[str]:
        """The writable groups whose master is not lost. Waits for the first one. Empty if the route leaves no choice between groups."""
        with trio.move_on_after(max(0.0, patience_s)):
            while (route := self._instance.known_route(topic)) is not None:
                writable = {queue.broker_name for queue in route.targets}
                if len(writable) < 2:
                    break
                if answering := writable - self.lost(route):
                    return answering
                await self._instance.health.wait_for_change()
        return set()

    async def wait_for_successor(self, deadline: float) -> bool:
        """Pause until there is news of a master. Returns False at once if too little time would be left for another try."""
        if deadline - trio.current_time() < 2 * HAND_OVER_S:
            return False
        with trio.move_on_after(HAND_OVER_S):
            await self._instance.health.wait_for_change()
        return True

    def is_static(self, topic: str) -> bool:
        """Whether the topic is a static topic, whose queues can move between broker groups."""
        route = self._instance.known_route(topic)
        return route is not None and bool(route.leaders)

    def has_silent_master(self, topic: str) -> bool:
        """Whether a master of the topic is lost, and its machine does not even refuse connections."""
        route = self._instance.known_route(topic)
        return route is not None and any(address in route.masters().values() for address in self._instance.health.silent())

    def has_other_group(self, topic: str, tried: tuple[str, ...]) -> bool:
        """Whether the topic has a writable broker group that is not in `tried`, and whose master is not lost."""
        route = self._instance.known_route(topic)
        return route is not None and bool({queue.broker_name for queue in route.targets}.difference(tried, self.lost(route)))

    async def queue_is_gone(self, queue: MessageQueue, timeout: float) -> bool:
        """Refresh the route, and say whether the topic has lost this queue."""
        with suppress(TrmqError), trio.move_on_after(timeout):
            return queue not in (await self._instance.refresh(queue.topic)).publish
        return False

    async def was_replaced(self, code: int, queue: MessageQueue, address: str) -> bool:
        """Whether the broker refused with `code` because it is no longer the master of its group."""
        self._instance.refresh_soon(queue.topic)
        if code != ResponseCode.SERVICE_NOT_AVAILABLE or self._instance.health.is_stable(address):
            return False  # a master becomes a slave only after its connections have ended
        with suppress(TrmqError), trio.move_on_after(LOOK_S):
            return (await self._instance.refresh(queue.topic)).address(queue.broker_name) != address
        return False

    async def follow_leader(self, queue: MessageQueue) -> None:
        """Fetch the route after a static topic's queue has left the group that `queue` names. Pause if the route does not show that yet."""
        with suppress(TrmqError), trio.move_on_after(LOOK_S):
            if (await self._instance.refresh(queue.topic)).home(queue) != queue.broker_name:
                return
        await trio.sleep(AGAIN)

    async def create_elsewhere(self, made: MessageQueue) -> None:
        """Create a new topic in the other broker groups, after the broker of the queue `made` has created it for its first message.

        Otherwise all later messages would depend on that one broker. Java's producer gets the same result by sending to each group.
        """
        topic = made.topic
        route = self._instance.known_route(made.topic)
        if route is None or topic in self._created:
            return
        self._created.add(topic)
        queues = sum(queue.broker_name == made.broker_name for queue in route.publish)
        others = [address for name, address in route.masters().items() if name != made.broker_name]
        await ask_each(others, lambda at: self._create_at(at, topic, queues), patience=CREATE_S)
        self._instance.refresh_soon(topic)

    async def _create_at(self, address: str, topic: str, queues: int) -> None:
        """Create the topic at this broker, unless the broker has it.

        This asks first, because a broker that ignores `IF_ABSENT` would change a topic that it has.
        """
        header = CreateTopic(
            topic,
            default_topic=AUTO_CREATE_TOPIC,
            read_queue_nums=queues,
            write_queue_nums=queues,
            perm=READ | WRITE,
            topic_filter_type="SINGLE_TAG",
            order=False,
            topic_sys_flag=0,
        )
        try:
            await self._instance.ask(address, RequestCode.GET_TOPIC_CONFIG, {"topic": topic, "lo": "true"})
        except RemoteRefused as error:
            if error.code == ResponseCode.TOPIC_NOT_EXIST:
                await self._instance.ask(address, RequestCode.UPDATE_AND_CREATE_TOPIC, fields_of(header) | {IF_ABSENT: "true"})
