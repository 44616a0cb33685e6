"""`Heartbeats`: tells the brokers which producer and consumer groups a client has.

A heartbeat goes out every 30 s, and at once when the brokers of a route change. A group that leaves is unregistered. A broker that does not
answer then is told when it returns: as long as it believes that the group consumes here, some queues have no reader.

Source: `MQClientInstance`; ref:client#2.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Protocol

import attrs
import trio

from trmq.common import client_times
from trmq.errors import CLIENT_CLOSED, ConnectionLost, RemoteRefused
from trmq.remoting import RemotingClient
from trmq.runtime.signals import Signal
from trmq.wire import fastjson
from trmq.wire.bodies.client import ConsumerData, HeartbeatData, ProducerData
from trmq.wire.codes import RequestCode

from .broker_health import BrokerHealth, HeartbeatBodies
from .calls import SOON, call
from .parallel import ask_each
from .route_table import RouteTable
from .routes import MASTER

logger = logging.getLogger("trmq.client")

HEARTBEAT = client_times.HEARTBEAT_S
HEARTBEAT_WAIT = 0.5
"""`send` waits this many seconds for the answers. The task for a silent broker goes on alone."""


class RegisteredConsumer(Protocol):
    """An open consumer of this client."""

    def rebalance_soon(self) -> None: ...

    def heartbeat(self) -> ConsumerData:
        """The consumer's ConsumerData for a heartbeat."""
        ...

    def brokers_changed(self) -> None:
        """A broker was lost or has returned."""
        ...


def heartbeat_bodies(client_id: str, consumers: Mapping[str, RegisteredConsumer], producers: Mapping[str, int]) -> HeartbeatBodies:
    """The bodies of this client's heartbeats, for `BrokerHealth`.

    Each full heartbeat names the groups that the two mappings hold at that moment.
    """

    def body(some: Iterable[RegisteredConsumer], producer_groups: Iterable[str]) -> bytes:
        data = HeartbeatData(client_id, [ProducerData(group) for group in producer_groups], [consumer.heartbeat() for consumer in some])
        return fastjson.dumps(data, quoted_keys=True)

    def parts() -> dict[str, bytes]:
        return {group: body([consumer], ()) for group, consumer in consumers.items()} | ({"": body((), producers)} if producers else {})

    return HeartbeatBodies(lambda: (body(consumers.values(), producers), frozenset(consumers)), without_groups(client_id), parts)


def without_groups(client_id: str) -> bytes:
    """The body of a heartbeat that registers nothing."""
    return fastjson.dumps({"clientID": client_id, "consumerDataSet": [], "producerDataSet": []}, quoted_keys=True)


@attrs.define(eq=False)
class Heartbeats:
    """Sends the heartbeats of one client, and unregisters its groups."""

    _client_id: str
    _consumers: Mapping[str, RegisteredConsumer]
    _producers: Mapping[str, int]
    _remoting: RemotingClient
    _health: BrokerHealth
    _table: RouteTable
    _nursery: trio.Nursery
    _wanted: Signal = attrs.field(factory=Signal, init=False)
    _left: dict[tuple[str, str, str], None] = attrs.field(factory=dict, init=False)
    """(address, field, group): brokers that do not know yet that a group has left."""

    def brokers_changed(self) -> None:
        """A broker was lost or has returned. If one still has to learn that a group has left, try that soon."""
        if self._left:
            self.send_soon()

    async def run(self) -> None:
        while True:
            with trio.move_on_after(HEARTBEAT):
                await self._wanted.wait()
            self._wanted.clear()
            await self.send()
            await self._tell_again()

    def send_soon(self) -> None:
        self._wanted.set()

    async def send(self) -> None:
        """Send a heartbeat to the brokers. Returns when all have answered, or after `HEARTBEAT_WAIT`."""
        if not self._consumers and not self._producers:
            return
        addresses = self._addresses()
        left = len(addresses)
        done = trio.Event()

        async def tell(address: str) -> None:
            nonlocal left
            try:
                await self.send_to(address)
            finally:
                left -= 1
                if not left:
                    done.set()

        if self._remoting.closed:
            raise ConnectionLost(CLIENT_CLOSED, definite=True)
        for address in sorted(addresses):
            self._nursery.start_soon(tell, address)
        if addresses:
            with trio.move_on_after(HEARTBEAT_WAIT):
                await done.wait()

    def _addresses(self) -> set[str]:
        """The brokers of all routes in use. A client without consumers leaves out the slaves."""
        return {
            address
            for route in self._table.routes.values()
            for members in route.brokers.values()
            for member, address in members.items()
            if (self._consumers or member == MASTER) and not self._health.is_lost(address)
        }

    async def send_to(self, address: str) -> None:
        """Send a heartbeat to one broker, and mark the broker as lost if it does not answer."""
        if not await self._health.introduce(address):
            self._health.lost(address)

    async def unregister(self, *, producer: str = "", consumer: str = "") -> None:
        """Tell every broker that a group leaves. The caller has removed the group already, or a heartbeat would bring it back."""
        groups = [(field, group) for field, group in (("producerGroup", producer), ("consumerGroup", consumer)) if group]
        addresses = {address for route in self._table.routes.values() for address in route.addresses()} | self._health.introduced()
        left = [(address, field, group) for address in sorted(addresses) for field, group in groups]
        self._left |= dict.fromkeys(left)
        await self._tell(left)

    async def _tell(self, left: Iterable[tuple[str, str, str]]) -> None:
        """Send the unregister requests for these entries of `_left`, except to lost brokers. Any answer removes its entry."""

        async def tell(one: tuple[str, str, str]) -> None:
            address, field, group = one
            async with self._health.turn(address):  # wait for a heartbeat that still names the group
                with suppress(RemoteRefused):
                    await call(
                        self._remoting,
                        address,
                        code=RequestCode.UNREGISTER_CLIENT,
                        fields={"clientID": self._client_id, field: group},
                        body=b"",
                        timeout=SOON,
                    )
            self._left.pop(one, None)

        _, failures = await ask_each([one for one in left if not self._health.is_lost(one[0])], tell, patience=SOON)
        for (address, _, group), error in failures.items():
            logger.info("%s was not told that group %s left: %s", address, group, error)

    async def _tell_again(self) -> None:
        """Tell the brokers that have returned, unless the group has joined again."""
        here = {("consumerGroup", group) for group in self._consumers} | {("producerGroup", group) for group in self._producers}
        introduced = self._health.introduced()
        self._left = {left: None for left in self._left if (left[0] in introduced or self._table.knows(left[0])) and left[1:] not in here}
        await self._tell(list(self._left))
