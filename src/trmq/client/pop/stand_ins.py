"""`StandIns`: finds the slave that serves pops while its group has no master.

A slave must first show that it does. Apache's would take a pop too, and move the group's offset without a record of the popped messages.
"""

from __future__ import annotations

import trio

from trmq.client.core.broker_session import BrokerSession
from trmq.client.core.calls import API_TIMEOUT
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import NO_ANSWER
from trmq.client.core.routes import MASTER
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.keeping import KeepLeases

AGAIN_S = 0.5
"""The pause between two searches in one broker group."""


class StandIns:
    """Searches for slaves that stand in, and notes the result at their connections. One per client: get it with `Instance.feature`."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._searching: set[str] = set()

    def known(self, topic: str, broker: str) -> str | None:
        """The address of the slave to ask. None if the master is up, or if no such slave is known."""
        if self._instance.live_master(topic, broker) is not None:
            return None
        for address in self._slaves(topic, broker):
            if (conn := self._instance.remoting.connected(address)) is not None and conn.state_of(BrokerSession).stands_in:
                return address
        return None

    def find(self, topic: str, broker: str, group: str) -> str | None:
        """Like `known`, but it begins a search for a later call. No request waits for that, because a new master may come sooner."""
        if self._instance.live_master(topic, broker) is not None:
            return None
        if (address := self.known(topic, broker)) is None and broker not in self._searching and not self._instance.remoting.closed:
            self._searching.add(broker)
            self._instance.nursery.start_soon(self._search, topic, broker, group)
        return address

    def _slaves(self, topic: str, broker: str) -> list[str]:
        """The addresses of the group's slaves that are not lost. They are ordered by id, so that all consumers choose the same one."""
        health = self._instance.health
        members = health.order(self._instance.known_route(topic), broker)
        return [one.address for one in members if one.broker_id != MASTER and not health.is_lost(one.address)]

    async def _search(self, topic: str, broker: str, group: str) -> None:
        try:
            for address in self._slaves(topic, broker):
                if await self._serves_pops(address, group):
                    return
            await trio.sleep(AGAIN_S)
        finally:
            self._searching.remove(broker)

    async def _serves_pops(self, address: str, group: str) -> bool:
        """Ask a slave whether it stands in, and note a yes at its connection.

        The question is TRMQ_KEEP_LEASES. Only trmq knows it, and it changes nothing for a holder without leases. A slave refuses it as it
        would refuse a pop.
        """
        try:
            conn = await self._instance.remoting.connection(address, timeout=API_TIMEOUT)
            answer = await conn.request(RequestCode.TRMQ_KEEP_LEASES, KeepLeases(group, holder=1, alive_ms=0), timeout=API_TIMEOUT)
        except NO_ANSWER:
            self._instance.health.lost(address)
            return False
        if answer.code == ResponseCode.SUCCESS:
            conn.state_of(BrokerSession).stands_in = True
        return conn.state_of(BrokerSession).stands_in
