"""`Inquiries`: asks all broker groups of a topic what has happened to a message (its *fate*), and which messages wait.

`survey` turns the answers into text.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Generic, TypeVar

import attrs

from trmq.client.core.broker_groups import BrokerGroups, GroupAddresses
from trmq.client.core.routes import TopicRoute
from trmq.client.values.messages import Received
from trmq.errors import RemoteRefused, TrmqError
from trmq.message import MessageQueue
from trmq.wire.bodies import decode_body
from trmq.wire.codes import RequestCode, is_unknown_request
from trmq.wire.fate import MessageFate
from trmq.wire.waiting import Kind, WaitingCounts, WaitingList

from .apache_fate import ApacheFate
from .key_query import QUERY_TIMEOUT

T = TypeVar("T")


@attrs.frozen
class Told(Generic[T]):
    """The answers and failures of one inquiry, by broker group."""

    answers: dict[str, T] = attrs.Factory(dict)
    failures: dict[str, TrmqError] = attrs.Factory(dict)
    apache: list[str] = attrs.Factory(list)
    """The groups that do not know trmq's request."""
    by_slave: list[str] = attrs.Factory(list)
    """The groups for which a slave has answered, because the master is away."""
    gone: list[str] = attrs.Factory(list)
    """The groups of which no broker can be asked."""


class Inquiries:
    """Makes the inquiries for `Admin`, which gives `route` and `cluster`. A broker group's failure is a part of the result."""

    def __init__(
        self,
        groups: BrokerGroups,
        route: Callable[[str], Awaitable[TopicRoute]],
        cluster: Callable[[], Awaitable[Mapping[str, GroupAddresses]]],
    ) -> None:
        self._groups = groups
        self._route = route
        self._cluster = cluster

    async def fate(
        self, topic: str, key: str | None, place: tuple[MessageQueue, int] | None, message: Received | None
    ) -> Told[MessageFate]:
        """Ask what has happened to the message of `topic` with the UNIQ_KEY `key`.

        `place` is the queue and offset of its record, in that topic or in a system topic. It is None if the brokers have to find the
        record. `message` is that record, unless it has expired. Raises `RouteNotFound`.
        """
        route = await self._route(topic)
        told = Told[MessageFate]()
        told.gone.extend(await self._groups.gone(route))
        fields = {"topic": topic} | ({"key": key} if key else {})
        others = dict(route.brokers)
        if place is None:
            fields["findOriginal"] = "true"
        elif (home := route.home(place[0])) in others:
            own = {"storedIn": place[0].topic, "queueId": str(place[0].queue_id), "offset": str(place[1])}
            await self._ask(told, {home: others.pop(home)}, RequestCode.TRMQ_GET_MESSAGE_FATE, fields | own, MessageFate)
        else:
            told.gone.append(home)
        await self._ask(told, others, RequestCode.TRMQ_GET_MESSAGE_FATE, fields, MessageFate)
        for name in told.apache:
            try:
                told.answers[name] = await ApacheFate(self._groups, name, route, key).run(place, message)
            except TrmqError as error:
                told.failures[name] = error
        return told

    async def waiting(self, topic: str, kind: Kind, limit: int) -> Told[WaitingList]:
        """Ask each broker group for up to `limit` waiting messages of this kind. Raises `RouteNotFound`."""
        route = await self._route(topic)
        told = Told[WaitingList]()
        told.gone.extend(await self._groups.gone(route))
        await self._ask(told, route.brokers, RequestCode.TRMQ_GET_WAITING, {"topic": topic, "kind": kind, "limit": str(limit)}, WaitingList)
        return told

    async def waiting_counts(self) -> Told[WaitingCounts]:
        told = Told[WaitingCounts]()
        await self._ask(told, await self._cluster(), RequestCode.TRMQ_COUNT_WAITING, {}, WaitingCounts)
        return told

    async def _ask(self, told: Told[T], groups: Mapping[str, GroupAddresses], code: int, fields: Mapping[str, str], body: type[T]) -> None:
        """Send one request to these broker groups, and add their answers and failures to `told`."""
        result = await self._groups.collect(groups, code, fields, timeout=2 * QUERY_TIMEOUT)
        told.by_slave.extend(result.by_slave)
        told.answers.update({name: decode_body(answer.body, body) for name, answer in result.answers.items()})
        for name, error in result.failures.items():
            if isinstance(error, RemoteRefused) and is_unknown_request(error.code, error.remark):
                told.apache.append(name)
            else:
                told.failures[name] = error
