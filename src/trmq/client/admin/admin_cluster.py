"""The calls of `Admin` about the cluster and its brokers. All other calls build on them."""

from __future__ import annotations

import logging
from collections.abc import Mapping

import attrs

from trmq.client.core.broker_groups import BrokerGroups, GroupAddresses, without_master
from trmq.client.core.instance import Instance
from trmq.client.core.routes import MASTER
from trmq.errors import ConfigError, ConnectionLost
from trmq.wire import fastjson
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.report import HARuntimeInfo
from trmq.wire.codes import RequestCode

from .access import Access
from .elections import Elections
from .role_change import change_role

logger = logging.getLogger("trmq.client")


@attrs.frozen
class BrokerInfo:
    """One broker process as the name server knows it."""

    cluster: str
    broker_name: str
    broker_id: int
    address: str


class ClusterAdmin:
    def __init__(self, instance: Instance) -> None:
        self.access = Access(instance, self.cluster)
        self.elections = Elections(instance, self.broker_config)
        self.name_servers = instance.name_servers
        self._instance = instance
        self._groups = BrokerGroups(instance)

    async def cluster(self) -> list[BrokerInfo]:
        """All brokers, sorted by cluster, name and id.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq:
        ...         (master,) = await mq.admin.masters()
        ...         print(master.broker_name, await mq.admin.cluster() == [master], (await mq.admin.ha_status(master.address)).master)
        ...         await mq.admin.update_broker_config(master.address, {"defaultQueryMaxNum": "50"})
        ...         await mq.admin.change_role(master.address, "SYNC_MASTER")
        ...         config, runtime = await mq.admin.broker_config(master.address), await mq.admin.broker_runtime(master.address)
        ...         print(config["defaultQueryMaxNum"], config["brokerRole"], runtime["commitLogMaxOffset"])
        >>> trio.run(main)
        broker-a True True
        50 SYNC_MASTER 0
        """
        answer = await self._instance.name_servers.ask(RequestCode.GET_BROKER_CLUSTER_INFO)
        found = fastjson.loads(answer.body)
        return sorted(
            (
                BrokerInfo(str(data.get("cluster") or ""), str(name), int(member), str(address))
                for name, data in (found.get("brokerAddrTable") or {}).items()
                for member, address in (data.get("brokerAddrs") or {}).items()
            ),
            key=lambda info: (info.cluster, info.broker_name, info.broker_id),
        )

    async def masters(self, cluster: str | None = None) -> list[BrokerInfo]:
        """Brokers with id 0. Raises `ConfigError` when there is none (of that cluster)."""
        found = [info for info in await self.cluster() if info.broker_id == MASTER and cluster in (None, info.cluster)]
        if not found:
            raise ConfigError(f"no master broker is registered{f' in cluster {cluster!r}' if cluster else ''}")
        return found

    async def _broker_groups(self, cluster: str | None = None) -> dict[str, GroupAddresses]:
        """The broker groups that the name server knows. Raises `ConfigError` when there is none (of that cluster)."""
        found: dict[str, dict[int, str]] = {}
        for info in await self.cluster():
            if cluster in (None, info.cluster):
                found.setdefault(info.broker_name, {})[info.broker_id] = info.address
        if not found:
            raise ConfigError(f"no broker is registered{f' in cluster {cluster!r}' if cluster else ''}")
        return dict(found)

    async def _available_masters(self, cluster: str | None, what: str) -> list[str]:
        """The addresses of the registered masters. A warning names the broker groups that miss the setting `what`."""
        found, missing = self._groups.masters(await self._broker_groups(cluster))
        if not found:
            raise ConnectionLost(without_master(missing), definite=True)
        if missing:
            logger.warning("%s: %s is not set there; set it again when the master is back", without_master(missing), what)
        return found

    async def broker_runtime(self, address: str) -> dict[str, str]:
        """A broker's runtime statistics (rates, offsets, versions), as text by name."""
        answer = await self._instance.ask(address, RequestCode.GET_BROKER_RUNTIME_INFO)
        return {str(name): str(value) for name, value in sorted((fastjson.loads(answer.body).get("table") or {}).items())}

    async def ha_status(self, address: str) -> HARuntimeInfo:
        """The replication status of a broker. A master reports its slaves; a slave reports its connection to the master."""
        return decode_body((await self._instance.ask(address, RequestCode.GET_BROKER_HA_STATUS)).body, HARuntimeInfo)

    async def broker_config(self, address: str) -> dict[str, str]:
        """A broker's configuration, as text by key."""
        return _properties((await self._instance.ask(address, RequestCode.GET_BROKER_CONFIG)).body)

    async def change_role(self, address: str, role: str, broker_id: int = 0) -> None:
        """Make a running trmq broker a SYNC_MASTER, an ASYNC_MASTER, or a SLAVE with `broker_id`. Returns when it serves in that role."""
        await change_role(self._instance, address, role, broker_id)

    async def update_broker_config(self, address: str, values: Mapping[str, str]) -> None:
        """Change keys of a running broker. Raises `RemoteRefused` if the broker does not allow that."""
        body = "".join(f"{name}={value}\n" for name, value in values.items()).encode()
        await self._instance.ask(address, RequestCode.UPDATE_BROKER_CONFIG, {}, body)


def require(problem: str | None) -> None:
    if problem is not None:
        raise ConfigError(problem)


def _properties(text: bytes) -> dict[str, str]:
    pairs = (line.partition("=") for line in text.decode("utf-8", "replace").splitlines() if line and not line.startswith("#"))
    return dict(sorted((name.strip(), value.strip()) for name, _, value in pairs))
