"""`Unheard`: asks a consumer for its filter, if its pulls name none and its heartbeat has not come, as at a new master.

Another member's filter cannot stand in for it, not even `*`: the client drops each message that its own filter rejects. Nor do equal
versions prove equal filters, because a rebalance renews those of all members at once. So the pull waits for the answer or the heartbeat.

Java's client answers GET_CONSUMER_RUNNING_INFO for any client id. Go's answers only for its own, which a broker knows from the heartbeats
that it got as a slave.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import msgspec
import trio

from trmq.broker.base.turns import finished
from trmq.common import client_times
from trmq.errors import TrmqError
from trmq.remoting import Connection
from trmq.runtime.signals import paced
from trmq.wire.bodies import Body, decode_in_steps
from trmq.wire.bodies.client import SubscriptionData
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import GetConsumerRunningInfo

from .history import remember
from .registry import Clients
from .subscription import Subscription, parse

ASK_S = 3.0
ASKED_MAX = 10_000
ANSWER_BYTES_MAX = 1 << 20
FILTER_CHARS_MAX = 1024
"""A consumer with a longer filter waits for its heartbeat."""
CLIENT_ID_CHARS_MAX = 255
IDS_AN_ADDRESS_MAX = 8
ANY_CLIENT = "unknown"


class _Answer(Body):
    """The part of `ConsumerRunningInfo` that is needed here."""

    subscription_set: list[SubscriptionData] = msgspec.field(default_factory=list)


class Unheard:
    """The filters that consumers have named on request. `on_told` is called with the group after each answer."""

    def __init__(self, clients: Clients[Connection], on_told: Callable[[str], None]) -> None:
        self._clients = clients
        self._on_told = on_told
        self._told: dict[tuple[Connection, str], dict[str, Subscription]] = {}
        """By connection and group, and then by topic. An entry lasts from the question until a heartbeat is overdue."""
        self._client_ids: dict[tuple[str, str], tuple[str, ...]] = {}
        """By group and IP address: the members that this broker has heard as a slave, the latest first."""
        self._nursery: trio.Nursery | None = None

    def begin_round(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._told = {}

    def note_member(self, conn: Connection, group: str, client_id: str) -> None:
        """Note a heartbeat at a slave. Its connection ends with a promotion."""
        key = group, conn.peer[0]
        known = self._client_ids.get(key, ())
        if client_id not in known and len(client_id) <= CLIENT_ID_CHARS_MAX:
            remember(self._client_ids, key, (client_id, *known[: IDS_AN_ADDRESS_MAX - 1]))

    def subscription(self, conn: Connection, group: str, topic: str) -> Subscription | None:
        """The subscription that this consumer has named, if any."""
        return self._told.get((conn, group), {}).get(topic)

    def ask(self, conn: Connection, group: str) -> None:
        """Begin to ask this consumer, unless it was asked a short time ago."""
        if self._nursery is not None and (conn, group) not in self._told and len(self._told) < ASKED_MAX:
            self._told[conn, group] = {}
            self._nursery.start_soon(self._learn, conn, group)

    async def _learn(self, conn: Connection, group: str) -> None:
        with suppress(TrmqError):
            for client_id in self._client_ids.get((group, conn.peer[0]), (ANY_CLIENT,)):
                if found := await self._request(conn, group, client_id):
                    self._told[conn, group] = found
                    self._on_told(group)
                    break
        await trio.sleep(client_times.NEXT_HEARTBEAT_S)
        del self._told[conn, group]

    async def _request(self, conn: Connection, group: str, client_id: str) -> dict[str, Subscription]:
        """The consumer's subscriptions, by topic. Empty if it names none."""
        with self._clients.asking(len(group) + len(client_id)):
            answer = await conn.request(RequestCode.GET_CONSUMER_RUNNING_INFO, GetConsumerRunningInfo(group, client_id), timeout=ASK_S)
        if answer.code != ResponseCode.SUCCESS or len(answer.body) > ANSWER_BYTES_MAX:
            return {}
        told = await finished(decode_in_steps(answer.body, _Answer))
        found = {}
        async for one in paced(told.subscription_set):
            if len(one.sub_string) <= FILTER_CHARS_MAX:
                found[one.topic] = parse(one.topic, one.sub_string, one.expression_type, one.sub_version)
        return found
