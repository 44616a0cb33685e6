"""`SharedLookups`: lets the resends of some dead letters ask each question only once, and share their queries by key."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Mapping
from functools import partial
from typing import Any, Protocol, TypeVar

import trio

from trmq.client.core.broker_groups import BrokerGroups, GroupAddresses, GroupAnswers
from trmq.client.core.routes import TopicRoute
from trmq.client.values.messages import Received
from trmq.errors import TrmqError

from .key_query import UNCUT, KeyQuery
from .results import BrokerInfo
from .shared_query import SharedQuery

T = TypeVar("T")


class Lookups(Protocol):
    """The part of `Admin` that `SharedLookups` uses."""

    _groups: BrokerGroups

    async def route(self, topic: str) -> TopicRoute: ...
    async def cluster(self) -> list[BrokerInfo]: ...
    async def message_by_id(self, offset_message_id: str) -> Received: ...
    async def _search(self, offset_message_id: str, brokers: list[BrokerInfo]) -> Received | None: ...


class SharedLookups:
    """Keeps each answer, and each error, for its own short life. No answer is older than this object. Tasks may share it.

    `query` has the UNIQ_KEYs that will be searched for. The first search in a topic asks for all of them.
    """

    def __init__(self, admin: Lookups, query: SharedQuery | None = None) -> None:
        self._admin = admin
        self._query = query or SharedQuery()
        self._answers: dict[Hashable, Any] = {}
        self._asking: dict[Hashable, trio.Event] = {}
        """The questions on their way. A lock would let the waiting tasks go one by one, and each request would then need its own write."""

    async def route(self, topic: str) -> TopicRoute:
        return await self._once(("route", topic), partial(self._admin.route, topic))

    async def gone(self, route: TopicRoute) -> list[str]:
        """As `BrokerGroups.gone`, for a route from this object."""
        return await self._once(("gone", route.topic), partial(self._admin._groups.gone, route))

    async def collect(self, groups: Mapping[str, GroupAddresses], code: int, fields: Mapping[str, str], *, timeout: float) -> GroupAnswers:
        """As `BrokerGroups.collect`. The brokers' answers are not kept."""
        return await self._admin._groups.collect(groups, code, fields, timeout=timeout)

    async def with_key(self, key: str, route: TopicRoute) -> list[Received]:
        """The messages of the route's topic with this UNIQ_KEY. Raises like `KeyQuery.run`."""
        found = await self._once(("all", route.topic), lambda: SharedQuery(self._query.starts).run(self, route, route.topic))
        return found[key] if key in found else await KeyQuery(key, UNCUT, unique=True).run(self, route)

    async def has(self, key: str, wanted: Callable[[Received], bool], topic: str, route: TopicRoute, *, after: Received | None) -> bool:
        """Whether any message of `topic` with this UNIQ_KEY is `wanted`. See `KeyQuery.any_is`.

        No wanted message may be before the key's start offset in the shared query.
        """
        found = await self._once(("later", topic, route.topic), lambda: self._query.run(self, route, topic))
        if key in found:
            return any(map(wanted, found[key]))
        return await KeyQuery(key, UNCUT, unique=True, topic=topic).any_is(wanted, self, route, after=after)

    async def message_by_id(self, offset_message_id: str) -> Received:
        """As `Admin.message_by_id`. The list of brokers is read again only if none of them has the message."""
        brokers = await self._once("brokers", self._admin.cluster)
        found = await self._admin._search(offset_message_id, brokers)
        return await self._admin.message_by_id(offset_message_id) if found is None else found

    async def _once(self, question: Hashable, ask: Callable[[], Awaitable[T]]) -> T:
        while question in self._asking:
            await self._asking[question].wait()
        if question not in self._answers:
            self._asking[question] = trio.Event()
            try:
                self._answers[question] = await ask()
            except TrmqError as error:
                self._answers[question] = error
            finally:
                self._asking.pop(question).set()
        answer: T | TrmqError = self._answers[question]
        if isinstance(answer, TrmqError):
            raise answer.with_traceback(None)
        return answer
