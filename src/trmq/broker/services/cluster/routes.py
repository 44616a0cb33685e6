"""A cache of topic routes from the name servers.

The broker needs routes to assign queues to consumers, and to find the parts of a static topic.

The members of a group ask one after the other. The cache gives them all the same route.
Source: `TopicRouteInfoManager` of Apache's broker.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable
from contextlib import suppress
from itertools import accumulate
from typing import NamedTuple

import trio

from trmq.errors import TrmqError
from trmq.message import READ, MessageQueue
from trmq.remoting import RemotingClient
from trmq.route.selection import logical_count, mapping_infos
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import TopicRouteData
from trmq.wire.codes import RequestCode, ResponseCode

GOOD_FOR_S = 10.0
KEPT_MAX = 1_000
ASK_S = 3.0
HEAD_START_S = 0.5
"""With standbys: after this time, the next name server is asked too."""


class Queues:
    """The readable queues of a topic, by position. Each is built on demand, because a route may claim any number of queues."""

    def __init__(self, topic: str, route: TopicRouteData) -> None:
        counts = {one.broker_name: max(0, one.read_queue_nums) for one in route.queue_datas if one.perm & READ}
        if route.topic_queue_mapping_by_broker:
            name, count = logical_count(mapping_infos(topic, route))
            counts = {name: max(0, count)}
        self._topic = topic
        self._brokers = sorted(counts)
        self._firsts = [0, *accumulate(counts[name] for name in self._brokers)]
        self.count = self._firsts[-1]
        self.masters = {group.broker_name: group.broker_addrs.get(0) for group in route.broker_datas}

    def any_of_each_broker(self) -> list[MessageQueue]:
        """One entry with queue id -1 for each broker group. That id lets a pop take messages from any queue."""
        return [MessageQueue(self._topic, name, -1) for name in self._brokers]

    def at(self, place: int) -> MessageQueue:
        """The queue at this position, in the order of broker name and queue id."""
        number = bisect_right(self._firsts, place) - 1
        return MessageQueue(self._topic, self._brokers[number], place - self._firsts[number])


class _Kept(NamedTuple):
    until: float
    queues: Queues


class Routes:
    """The cached routes by topic, and the state of the checks that a master makes for static topics."""

    def __init__(self, *, has_standbys: bool = False) -> None:
        self._kept: dict[str, _Kept] = {}
        self.has_standbys = has_standbys
        self._preferred = ""
        self._preferred_until = -math.inf
        self.unchecked: set[str] = set()
        """The static topics whose mapping a new master has not compared with their route yet; see `moved_queues`."""
        self.sends_wait_until = float("-inf")
        """Until this time a send to such a topic waits for the check. Later it is refused, since it holds up its connection."""
        self.moving: set[str] = set()
        """The static topics for which a task is finishing a remapping; see `remapping`."""

    def forget(self, topics: Iterable[str]) -> None:
        """Drop the cached routes of these topics. Call this when their mappings change.

        An older route may name a deposed master, which lacks the last messages of its part.
        """
        for topic in topics:
            self._kept.pop(topic, None)

    async def master(self, client: RemotingClient, name_servers: tuple[str, ...], topic: str, broker_name: str) -> str | None:
        """The master of one of the topic's broker groups. Without a name server, the last known one."""
        await self.queues(client, name_servers, topic)
        kept = self._kept.get(topic)
        return None if kept is None else kept.queues.masters.get(broker_name)

    async def queues(self, client: RemotingClient, name_servers: tuple[str, ...], topic: str) -> Queues | None:
        """The queues of `topic` that can be read, in order; None if no name server knows it."""
        kept = self._kept.get(topic)
        if kept is not None and trio.current_time() < kept.until:
            return kept.queues
        if (queues := await self._ask(client, name_servers, topic)) is not None:
            if len(self._kept) >= KEPT_MAX:
                self._kept.clear()
            self._kept[topic] = _Kept(trio.current_time() + GOOD_FOR_S, queues)
        return queues

    async def _ask(self, client: RemotingClient, name_servers: tuple[str, ...], topic: str) -> Queues | None:
        """Ask the name servers in turn for a topic's route. Returns the first one found, or None.

        With standbys, the name server that has answered last is asked first. It is preferred only for a while, so that all brokers return
        to the same one.
        """
        found: list[Queues] = []
        first = self._preferred if self.has_standbys and trio.current_time() < self._preferred_until else ""

        async def ask(name_server: str, ended: trio.Event) -> None:
            with suppress(TrmqError, OSError):  # the next one may know
                answer = await client.request(name_server, RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": topic}, timeout=ASK_S)
                if answer.code == ResponseCode.SUCCESS:
                    found.append(Queues(topic, decode_body(answer.body, TopicRouteData)))
                    if name_server != first:
                        self._preferred = name_server
                        self._preferred_until = trio.current_time() + GOOD_FOR_S
                    nursery.cancel_scope.cancel()
            ended.set()

        async with trio.open_nursery() as nursery:
            for name_server in sorted(name_servers, key=lambda one: one != first):
                nursery.start_soon(ask, name_server, ended := trio.Event())
                with trio.move_on_after(HEAD_START_S if self.has_standbys else math.inf):
                    await ended.wait()
        return found[0] if found else None
