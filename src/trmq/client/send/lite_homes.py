"""`LiteHomes`: finds the queue of a lite topic, its *home*.

One broker group keeps the order of a lite topic. So the home must not move while any group is down.

A route lacks the queues of a group without a master. The name servers' roster has them, until the group is retired or drops the topic.
Where the roster does not know a group's topics, the client's memory of the earlier routes counts. If neither knows, sends fail.

Upholds P-LITE-2.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from math import inf

import trio

from trmq.client.core.instance import Instance
from trmq.client.core.name_servers import REMEDY
from trmq.client.core.routes import TopicRoute
from trmq.client.values.messages import Message
from trmq.client.values.retry import shard
from trmq.errors import ConfigError, ConnectionLost, RemoteRefused, TrmqError
from trmq.message import MessageQueue, java_hash
from trmq.remoting.pending import LATE
from trmq.route.selection import QUEUES_MAX
from trmq.runtime.signals import Broadcast, Signal
from trmq.wire.codes import ResponseCode, usual_code

POLL_S = 10.0
"""While a group is away, the roster is read this often, because a retirement does not change the route."""
FIRST_ANSWER_S = 1.0
"""The pause between the questions until a name server has answered one."""
LASTING_REFUSALS = ResponseCode.REQUEST_CODE_NOT_SUPPORTED, ResponseCode.NO_PERMISSION


class LiteHomes:
    """The homes of the lite topics for one client. Each parent topic in use has a `_Parent`."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._parents: dict[str, _Parent] = {}

    def queues(self, topic: str) -> Sequence[MessageQueue]:
        """The queues among which the lite topics of this parent topic have their homes. Empty while they are unknown."""
        parent = self._parents.get(topic)
        return () if parent is None else parent.queues

    def queue_of(self, message: Message) -> MessageQueue | None:
        """The home of the message's lite topic. None if the home is unknown, or if the message has no lite topic."""
        if not message.lite or message.sharding_key is None or not (queues := self.queues(message.topic)):
            return None
        return shard(queues, java_hash(message.sharding_key), lite=True)

    async def follow(self, route: TopicRoute, timeout: float) -> TopicRoute:
        """Wait until the topic's homes are known, and return its route as it is then. Raises a definite `ConnectionLost`."""
        parent = self._parents.get(route.topic)
        if parent is None:
            parent = self._parents[route.topic] = _Parent(self._instance, route)
            self._instance.nursery.start_soon(parent.run)
        await parent.wait(timeout)
        return parent.route


class _Parent:
    """The homes in one parent topic. Its task reads the roster after each change of the route."""

    def __init__(self, instance: Instance, route: TopicRoute) -> None:
        self.route = route
        self.queues: Sequence[MessageQueue] = ()
        self._instance = instance
        self._counts: dict[str, int] = {}
        """Broker group -> the last known number of its writable queues."""
        self._listed: set[str] = set()
        """The groups that have the topic, or may have it, by the last roster."""
        self._closed: set[str] = set()
        """The route's read-only groups that really have a master."""
        self._uncounted: list[str] = []
        """The groups that are away, and whose number of queues is unknown. While there is one, no home is known."""
        self._ever_answered = False
        self._route_is_new = True
        """The route has changed since the last question for the roster began."""
        self._wanted = Signal()
        self._looked = Broadcast()
        instance.watch(route.topic, self._route_changed)
        self._route_changed()

    async def wait(self, timeout: float) -> None:
        """Wait until the homes are known for the present route. Raises a definite `ConnectionLost` if they are unknown after `timeout`.

        If the roster for a new route does not come in time, the former roster counts.
        """
        deadline = trio.current_time() + timeout
        while (self._route_is_new or not self._is_known) and trio.current_time() < deadline:
            with trio.move_on_at(deadline):
                await self._looked.wait()
            if trio.current_time() - deadline >= LATE:  # the loop was busy, and the answer may be waiting unread
                deadline = trio.current_time() + timeout
        if not self._ever_answered:
            names = self._instance.name_servers.text("; ")
            raise ConnectionLost(f"no name server lists the broker groups in time ({names}){REMEDY}", definite=True)
        if self._uncounted:
            problem = f"broker group {self._uncounted[0]!r} has no master, so the client cannot tell which lite topics belong to it"
            raise ConnectionLost(f"{problem}: start it, or remove it with `trmq ha retire`", definite=True)

    @property
    def _is_known(self) -> bool:
        return self._ever_answered and not self._uncounted

    async def run(self) -> None:
        """Read the roster and update `queues` after each change of the route. Poll while a group is away, or no name server answers."""
        while True:
            self._wanted.clear()
            route = self.route
            answered = await self._ask()
            self._ever_answered |= answered
            self._route_is_new = self.route is not route
            self._place()
            self._looked.notify_all()
            is_complete = answered and not self._away()
            pause_s = POLL_S if self._ever_answered else FIRST_ANSWER_S
            with trio.move_on_after(inf if is_complete else pause_s):
                await self._wanted.wait()

    def _route_changed(self) -> None:
        self.route = self._instance.known_route(self.route.topic) or self.route
        self._closed &= self.route.read_only()
        self._route_is_new = True
        self._place()
        self._wanted.set()

    def _with_master(self) -> set[str]:
        """The groups that certainly have a master. A read-only group counts only if it is in `_closed`."""
        return self.route.masters().keys() - (self.route.read_only() - self._closed)

    def _away(self) -> list[str]:
        """The groups that have the topic, or may have it, and have no certain master.

        A group that no roster lists counts as long as the route table waits for its master.
        """
        if self.route.leaders:  # a static topic's route always has all queues
            return []
        return sorted(self._listed.union(self.route.read_only(), self._instance.table.masterless(self.route.topic)) - self._with_master())

    def _place(self) -> None:
        """Set `queues` to the route's writable queues, plus the last known queues of the groups that are away."""
        route = self.route
        away = self._away()
        routed = Counter(queue.broker_name for queue in route.publish)
        self._counts |= {name: routed[name] for name in (*routed, *self._with_master())}
        self._uncounted = [name for name in away if name not in self._counts]
        if not self._is_known:
            self.queues = ()
            return
        missing: list[MessageQueue] = []
        for name in away:
            count = min(self._counts[name], QUEUES_MAX - len(missing))
            missing += [MessageQueue(route.topic, name, number) for number in range(routed[name], count)]
        self.queues = sorted([*route.publish, *missing]) if missing else route.publish  # orderTopicConf lists all queues: keep its order

    async def _ask(self) -> bool:
        """Read the roster, and return whether a name server has answered.

        A lasting refusal counts as an answer, because such a name server has no roster to wait for.
        """
        try:
            await self._read_roster()
        except TrmqError as error:
            is_lasting = isinstance(error, RemoteRefused) and usual_code(error.code, error.remark) in LASTING_REFUSALS
            has_no_roster = is_lasting or isinstance(error, ConfigError)
            if not has_no_roster:
                return False
            self._closed = self.route.read_only()
        return True

    async def _read_roster(self) -> None:
        """Update from the roster which groups have the topic, how many queues they have, and which are really read-only."""
        name_servers = self._instance.name_servers
        topic = self.route.topic
        in_doubt = self.route.read_only() - self._closed
        roster = await name_servers.roster()
        beside = {name: roster.write_queues(name, topic) for name in roster.groups.keys() - self._with_master()}
        if in_doubt or None in beside.values():  # only a route that is newer than the roster tells what a running group has
            await self._instance.table.refresh(topic)
        self._closed |= (in_doubt & self.route.read_only()).difference(roster.masterless())
        self._listed = roster.homes(topic).union(roster.unrouted(self.route))
        away = self._away()
        self._counts |= {name: count or 0 for name, count in beside.items() if count is not None or name not in away}
        for name in away:
            if name not in roster.groups and await name_servers.was_retired(name):
                self._counts[name] = 0
