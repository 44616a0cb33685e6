"""`client.admin.elections`: requests about broker groups that elect their master."""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TypeVar

import attrs

from trmq.client.core.instance import Instance
from trmq.client.core.parallel import ask_each
from trmq.client.core.proxied import FROM_INSIDE
from trmq.client.core.scopes import open_scope
from trmq.errors import ConfigError, ConnectionLost, RemoteRefused, TrmqError
from trmq.remoting import Dialled
from trmq.route.controller_client import ASK_S, ControllerClient
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.controller import BrokerReplicasInfo, EpochEntryCache, ReplicasInfo
from trmq.wire.codes import RequestCode, is_unknown_request
from trmq.wire.headers.controller import ChangeControllers, CleanBrokerData, GetControllerMetadataResponse

from .role_change import CHANGE_S, until_role

R = TypeVar("R")


@attrs.frozen
class ControllerReport:
    """The state of a controller's nodes, and what the controller knows of some broker groups.

    `nodes` maps each node's address to "leader", "follower" or "no answer". `error` tells why `groups` could not be read.

    `is_hidden`: no node answers a client that uses the proxy. That does not show that they are down.
    """

    nodes: dict[str, str]
    groups: dict[str, ReplicasInfo] = attrs.field(factory=dict)
    error: str = ""
    is_hidden: bool = False
    open_nodes: tuple[str, ...] = ()
    """The nodes that answer without checking users. Only a client with a user can tell."""


def controller_addresses(config: Mapping[str, str]) -> tuple[str, ...]:
    """Return the addresses of the controller in a broker's configuration. Empty if the broker has no controller."""
    text = config.get("controllerAddr", "") if config.get("enableControllerMode") == "true" else ""
    return tuple(text.replace(";", " ").split())


def _is_standby(config: Mapping[str, str]) -> bool:
    """Whether the broker with this configuration is a standby. A running broker reports the present voters as its dLegerPeers."""
    return bool(config.get("standbyPeers")) and f";{config['dLegerSelfId']}-" not in f";{config['dLegerPeers']}"


def _not_forwarded(addresses: Sequence[str]) -> str:
    return f"the controller at {';'.join(addresses)} does not answer from here, and the proxy does not forward it: {FROM_INSIDE}"


class Elections:
    """Shows and steers the elections of masters, under Raft or a controller. This is `client.admin.elections`.

    `config_of` reads the configuration of the broker at an address.
    """

    def __init__(self, instance: Instance, config_of: Callable[[str], Awaitable[dict[str, str]]]) -> None:
        self._instance = instance
        self._config_of = config_of

    async def epochs(self, address: str) -> EpochEntryCache:
        """The epochs of a broker's log.

        >>> async def main(cluster):
        ...     async with trmq.connect(cluster.namesrv) as mq:
        ...         (master,) = await mq.admin.masters()
        ...         print((await mq.admin.elections.epochs(master.address)).epoch_list[0].start_offset)
        >>> with trmq.testing.cluster(mode="controller") as cluster:
        ...     trio.run(main, cluster)
        0
        """
        return decode_body((await self._instance.ask(address, RequestCode.GET_BROKER_EPOCH_CACHE)).body, EpochEntryCache)

    async def transfer(self, master: str, slave: str) -> None:
        """Let a trmq master hand its role and its consumer offsets to a slave. Returns when that slave serves as the master.

        >>> async def main():
        ...     async with trmq.testing.cluster(mode="raft", seed=1) as cluster, trmq.connect(cluster.namesrv) as mq:
        ...         master = await cluster.master()
        ...         slave = next(name for name in cluster.brokers if name != master)
        ...         await mq.admin.elections.transfer(cluster.address(master), cluster.address(slave))
        ...         print(await cluster.master() == slave)
        >>> import trio.testing
        >>> trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
        True
        """
        master = await self._instance.proxied.own_address(master)
        slave = await self._instance.proxied.own_address(slave)
        config = await self._slave(slave)
        if _is_standby(config):
            raise ConfigError(
                f"the broker at {slave} is a standby, which does not vote and cannot be elected: name a voter, "
                "or make the standbys the voters with `trmq ha switch`"
            )
        broker_id = config["brokerId"]
        try:
            await self._instance.ask(master, RequestCode.TRMQ_TRANSFER_MASTER, {"brokerId": broker_id}, timeout=CHANGE_S)
        except ConnectionLost as error:
            if error.definite:  # otherwise the master may have closed its connections, because it has become a slave
                raise
        except RemoteRefused as error:
            if not is_unknown_request(error.code, error.remark):
                raise
            raise ConfigError(
                f"the master at {master} is Apache's, and cannot transfer leadership: ask the controller (trmq ha elect)"
            ) from None
        await self._confirm_choice(slave, config)

    async def elect(self, slave: str) -> None:
        """Ask the controller of this slave to elect it. Returns when it serves as the master. The former master need not answer.

        >>> async def main():
        ...     async with trmq.testing.cluster(mode="controller", seed=1) as cluster, trmq.connect(cluster.namesrv) as mq:
        ...         master = await cluster.master()
        ...         slave = next(name for name in cluster.brokers if name != master)
        ...         await mq.admin.elections.elect(cluster.address(slave))
        ...         print((await mq.admin.broker_config(cluster.address(slave)))["brokerRole"])
        >>> import trio.testing
        >>> trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
        SYNC_MASTER
        """
        slave = await self._instance.proxied.own_address(slave)
        config = await self._slave(slave)
        if not controller_addresses(config):
            raise ConfigError(
                f"the broker at {slave} has no controller: in Raft mode, the master can transfer leadership (trmq ha transfer)"
            )
        broker_id = int(config["brokerId"])
        await self._at_controller(
            controller_addresses(config),
            lambda controller: controller.designate(config["brokerClusterName"], config["brokerName"], broker_id),
        )
        await self._confirm_choice(slave, config)

    async def change_voters(self, master: str, peers: str) -> None:
        """Give the group of this master a list of voters that has one more or less. Start a new voter first, with an empty store.

        Returns when the list counts for good. After a timeout or a lost connection, call it again.

        >>> async def main():
        ...     async with trmq.testing.cluster(mode="raft", seed=1) as cluster, trmq.connect(cluster.namesrv) as mq:
        ...         master = cluster.address(await cluster.master())
        ...         config = await mq.admin.broker_config(master)
        ...         voters = config["dLegerPeers"].split(";")
        ...         voters.remove(next(one for one in voters if not one.startswith(config["dLegerSelfId"])))
        ...         await mq.admin.elections.change_voters(master, ";".join(voters))
        ...         print(len((await mq.admin.broker_config(master))["dLegerPeers"].split(";")))
        >>> import trio.testing
        >>> trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
        2
        """
        await self._instance.ask(master, RequestCode.TRMQ_CHANGE_VOTERS, {"peers": peers}, timeout=CHANGE_S)

    async def change_controllers(self, peers: str) -> None:
        """Give trmq's controller this list of nodes, which has one node more or less. Returns when a new node can vote.

        After a timeout, or the answer that a node cannot vote yet, call it again.

        Start a new node first, and append it, as in "n0-host:port;n1-host:port". The list that the controller has already changes nothing:

        >>> async def main(cluster):
        ...     async with trmq.connect(cluster.namesrv) as mq:
        ...         await mq.admin.elections.change_controllers(f"n0-{cluster.address('controller')}")
        >>> with trmq.testing.cluster(mode="controller") as cluster:
        ...     trio.run(main, cluster)
        """
        from trmq.config.fields import peer_entries  # a client that never calls this starts without the configuration

        if not (addresses := [address for _, address in peer_entries(peers) if address]):
            raise ConfigError(f"{peers!r} is not a list of nodes: write it as n0-host:port;n1-host:port")
        code = RequestCode.TRMQ_CHANGE_CONTROLLERS
        fields = ChangeControllers(peers)
        await self._at_controller(addresses, lambda controller: controller.ask(code, fields, timeout=CHANGE_S))

    async def controller(self, addresses: Sequence[str], groups: Sequence[str]) -> ControllerReport:
        """The nodes of the controller at these addresses, and what it knows of these broker groups.

        >>> async def main(cluster):
        ...     async with trmq.connect(cluster.namesrv) as mq:
        ...         (master,) = await mq.admin.masters()
        ...         report = await mq.admin.elections.controller([cluster.address("controller")], [master.broker_name])
        ...         print(list(report.nodes.values()), report.groups[master.broker_name].master_address == master.address)
        >>> with trmq.testing.cluster(mode="controller") as cluster:
        ...     trio.run(main, cluster)
        ['leader'] True
        """
        told = await self._nodes(addresses)
        if not told and self._instance.proxied.has_proxy:
            return ControllerReport({}, error=_not_forwarded(addresses), is_hidden=True)
        # The leader lists all nodes as `id:host:port;...`. The caller may have named only some of them.
        listed = [one for node in told.values() if node.is_leader for one in re.findall(r"(?:^|;)[^;:]+:([^;]+:\d+)", node.peers or "")]
        told |= await self._nodes([address for address in listed if address not in addresses])
        nodes = dict.fromkeys(listed or addresses, "no answer")
        nodes |= {address: "leader" if told[address].is_leader else "follower" for address in nodes if address in told}
        code = RequestCode.CONTROLLER_GET_SYNC_STATE_DATA
        body = json.dumps(list(groups)).encode()
        try:
            answer = await self._at_controller(addresses, lambda controller: controller.ask(code, None, body))
            infos = decode_body(answer.body, BrokerReplicasInfo).replicas_info_table
        except TrmqError as error:
            return ControllerReport(nodes, error=str(error))
        return ControllerReport(nodes, infos, open_nodes=tuple(filter(self._is_open, told)))

    def _is_open(self, address: str) -> bool:
        """Whether this client signs its requests to the node at `address`, and the node does not check users."""
        conn = self._instance.remoting.connected(address)
        return conn is not None and conn.signer is not None and not conn.states[Dialled].checks_users

    async def forget(self, addresses: Sequence[str], cluster: str, group: str, broker_id: int) -> None:
        """Remove the id of a broker from the controller. It refuses while that broker is alive.

        >>> async def main():
        ...     async with trmq.testing.cluster(mode="controller", seed=1) as cluster, trmq.connect(cluster.namesrv) as mq:
        ...         slave = next(broker for broker in await mq.admin.cluster() if broker.broker_id != 0)
        ...         await cluster.kill(next(name for name in cluster.brokers if cluster.address(name) == slave.address))
        ...         await trio.sleep(30)
        ...         nodes = [cluster.address("controller")]
        ...         await mq.admin.elections.forget(nodes, slave.cluster, slave.broker_name, slave.broker_id)
        ...         group = (await mq.admin.elections.controller(nodes, [slave.broker_name])).groups[slave.broker_name]
        ...         print(len(group.in_sync_replicas), group.not_in_sync_replicas)
        >>> import trio.testing
        >>> trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
        2 []
        """
        fields = CleanBrokerData(group, cluster, str(broker_id), False, self._instance.host.wall_ms())
        await self._at_controller(addresses, lambda controller: controller.ask(RequestCode.CLEAN_BROKER_DATA, fields))

    async def _nodes(self, addresses: Sequence[str]) -> dict[str, GetControllerMetadataResponse]:
        """Ask these nodes of a controller for their metadata, in parallel. A node that fails is left out."""

        async def ask(address: str) -> GetControllerMetadataResponse:
            answer = await self._instance.ask(address, RequestCode.CONTROLLER_GET_METADATA_INFO, timeout=ASK_S)
            return answer.header(GetControllerMetadataResponse)

        told, _ = await ask_each(addresses, ask)
        return told

    async def _at_controller(self, addresses: Sequence[str], work: Callable[[ControllerClient], Awaitable[R]]) -> R:
        """Call `work` with a client of the controller at these addresses. The client's tasks end with the call.

        Raises `ConnectionLost` if this client uses the proxy and reaches no node.
        """
        if self._instance.proxied.has_proxy and not await self._nodes(addresses):
            raise ConnectionLost(_not_forwarded(addresses), definite=True)
        async with open_scope() as nursery:
            return await work(ControllerClient(self._instance.host, nursery, addresses, lambda: None, self._instance.remoting.credentials))

    async def _confirm_choice(self, address: str, slave_config: Mapping[str, str]) -> None:
        """Wait until this broker is the master, and then tell it that an operator has chosen it.

        Otherwise the spread of masters would begin 6 s later. The notice is a transfer to the broker's own id.
        """
        await until_role(self._instance, address, "SYNC_MASTER", 0)
        if int(slave_config.get("masterSpreadNumber", "0")) > 0:
            await self._instance.ask(address, RequestCode.TRMQ_TRANSFER_MASTER, {"brokerId": slave_config["brokerId"]}, timeout=CHANGE_S)

    async def _slave(self, address: str) -> dict[str, str]:
        """Return the configuration of a slave. Raises `ConfigError` if the broker is the master, or if its group has no elections."""
        config = await self._config_of(address)
        if "true" not in (config.get("enableControllerMode"), config.get("enableDLegerCommitLog")):
            raise ConfigError(
                f"the broker group at {address} does not elect its master: make a slave the master yourself (trmq ha promote)"
            )
        if config.get("brokerId") == "0":
            raise ConfigError(f"the broker at {address} is the master of its group already")
        return config
