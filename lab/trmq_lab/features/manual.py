"""A single master, or a master with a synchronous slave, with the servers and faults of `trmq_lab.elections`."""

from __future__ import annotations

from typing import Any

import trio

from trmq.broker.service import Broker
from trmq.sim.world import SimHost
from trmq_lab.cluster import SMALL
from trmq_lab.elections.faults import Faults
from trmq_lab.elections.servers import KEYS, Servers, Stop, until
from trmq_specs.elections import HEALS_S


class ManualServers(Servers):
    """`master` names the broker that starts as the master."""

    master = "b0"

    def _keys(self, name: str) -> dict[str, Any]:
        role = "SLAVE" if name != self.master else "SYNC_MASTER" if len(self.brokers) > 1 else "ASYNC_MASTER"
        flush = "SYNC_FLUSH" if self.plan.sync_flush else "ASYNC_FLUSH"
        return SMALL | KEYS | {"broker_id": int(name != self.master), "broker_role": role, "flush_disk_type": flush} | self._config

    def _round_began(self, host: SimHost, broker: Broker) -> None:
        if not host.dead:
            self.serving[host.name] = broker
            if not broker.is_slave:
                self._moment("a new master", host.name)

    def look(self) -> None:
        """A manual group has no epochs to record."""

    def log_end(self, name: str) -> int:
        return self._log(name).end

    def masters(self) -> list[str]:
        return [name for name, broker in self.serving.items() if not broker.is_slave]

    def _connected(self) -> tuple[int, int] | None:
        slaves = [broker for name, broker in self.serving.items() if name != self.master and broker.replication.link_is_up]
        if self.masters() != [self.master] or len(slaves) < len(self.brokers) - 1 or self._down_s or not self.world.is_up("names"):
            return None
        if any(broker.rounds.leaving.is_set() for broker in self.serving.values()):
            return None
        return self.world.hosts[self.master].incarnation, self.serving[self.master].store.max_phy


class PairFaults(Faults):
    """An operator promotes the slave whenever the master may have lost records, and sometimes without need."""

    _servers: ManualServers

    async def _strike(self, kind: str, node: str, lasts_s: float) -> None:
        servers = self._servers
        if kind == "blackout" and self._plan.sync_flush:
            await self._blackout(lasts_s)
        elif kind == "transfer" or (kind in ("power", "blackout", "disk") and node == servers.master):
            await self._switch("kill" if kind == "transfer" else "disk" if kind == "disk" else "power")
        elif kind in ("power", "blackout", "disk"):
            servers.crash(node, "disk" if kind == "disk" else "power", lasts_s)
        else:
            await super()._strike(kind, node, lasts_s)

    async def _switch(self, how: Stop) -> None:
        servers = self._servers
        if not await self._whole():
            return
        await trio.sleep(self._rng.random() * 0.3)
        old, (new,) = servers.master, set(servers.brokers) - {servers.master}
        servers.crash(old, how, kept=self._rng.choice(("none", None)))
        servers.master = new
        servers.crash(new, "kill", 0.0)
        servers.sometimes["a slave was promoted"] += 1
        await until(servers.masters, HEALS_S)
        await trio.sleep(self._rng.choice((0.0, 2.0)))
        servers.start(old)

    async def _blackout(self, down_s: float) -> None:
        """The broker with the longer log becomes the master."""
        servers = self._servers
        if await self._whole():
            for name in servers.brokers:
                servers.crash(name, "power", kept="none")
            await trio.sleep(down_s)
            servers.master = max(servers.brokers, key=lambda name: (servers.log_end(name), name == servers.master))
            servers.start(servers.master)
            await until(servers.masters, HEALS_S)
            servers.start(*servers.brokers)
