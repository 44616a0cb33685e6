"""The deployments for the ports of clients."""

from __future__ import annotations

from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import trio

from fuzz.deployments.base import CLIENT_PORT, FEATURES, GRPC_PORT, HA_PORT, IDLE, NAMES_PORT, PEER_IP, VIP_PORT, Deployment, Port
from simulated.client.lab import NAMES, SMALL
from simulated.relay.rig import MASTER_PORT
from simulated.relay.rig import PORT as PROXY_PORT
from simulated.tls.certificates import Authority
from trmq.config import BrokerConfig
from trmq.host import Host
from trmq.relay.one_port import OnePortRelay
from trmq.wire.codes import RequestCode, ResponseCode
from trmq_lab.testbed.servers import BrokerWithEndpoint


class Names(Deployment):
    """A name server alone. The seeds register the brokers."""

    async def start(self) -> None:
        await self.add_names()
        self.ports = {"names": Port((NAMES, NAMES_PORT))}

    async def serves(self) -> bool:
        answer = await self.ask("names", NAMES_PORT, RequestCode.GET_BROKER_CLUSTER_INFO)
        return answer.code == ResponseCode.SUCCESS


class Broker(Deployment):
    """A master and its slave."""

    async def start(self) -> None:
        await self.add_names()
        await self.add_broker(broker_role="ASYNC_MASTER")
        await self.add_broker("a1", broker_name="a", broker_role="SLAVE", broker_id=1)
        await self.fill()
        self.ports = {
            "broker": Port(self.at("broker-a", CLIENT_PORT)),
            "vip": Port(self.at("broker-a", VIP_PORT)),
            "slave": Port(self.at("broker-a1", CLIENT_PORT)),
        }

    async def serves(self) -> bool:
        return await self.takes_send("broker-a")


class BrokerWithUsers(Broker):
    has_users = True


def _broker_with_endpoint(config: BrokerConfig, host: Host) -> BrokerWithEndpoint:
    broker = BrokerWithEndpoint(host, config)
    broker.on_round = broker.before_master = lambda: None
    return broker


class Grpc(Deployment):
    """An endpoint on a host of its own, and one in the broker's process."""

    async def start(self) -> None:
        await self.add_names()
        config = BrokerConfig(**SMALL, **IDLE, **FEATURES, **self.user_keys, broker_name="a", grpc_server_port=GRPC_PORT)
        await self.add("broker-a", self.lab.nodes.serve, "broker-a", partial(_broker_with_endpoint, config))
        await self.fill()
        await self.add_grpc()
        self.ports = {
            "grpc": Port(self.at("grpc", GRPC_PORT), sends_only_frames=False),
            "in the broker": Port(self.at("broker-a", GRPC_PORT), sends_only_frames=False),
        }

    async def serves(self) -> bool:
        return await self.takes_grpc_send("grpc") and await self.takes_grpc_send("broker-a")


class GrpcWithUsers(Grpc):
    has_users = True


class Proxies(Deployment):
    """The proxy for remoting clients, and one with a shared port. Both also read what the peer has registered at the name server."""

    wait_s_max = 5.0  # each proxy polls twice a second

    async def start(self) -> None:
        await self.add_names()
        await self.add_broker()
        await self.fill()
        await self.add("proxy", self.lab.start_proxy, **IDLE, **self.user_keys)
        await self.add("shared", self.lab.start_proxy, "shared", kind=OnePortRelay, **IDLE, **self.user_keys)
        self.ports = {
            "broker": Port(self.at("proxy", MASTER_PORT)),
            "vip": Port(self.at("proxy", MASTER_PORT - 2)),
            "names": Port(self.at("proxy", PROXY_PORT)),
            "shared": Port(self.at("shared", PROXY_PORT)),
            "name server": Port((NAMES, NAMES_PORT)),
        }

    async def probe(self) -> None:
        await super().probe()
        for proxy in "proxy", "shared":
            await self.ask(proxy, PROXY_PORT, RequestCode.GET_NAMESRV_CONFIG)

    async def serves(self) -> bool:
        return await self.takes_send("proxy", MASTER_PORT) and await self.takes_send("shared", PROXY_PORT)


class ProxiesWithUsers(Proxies):
    """The name server checks users, as in a cluster of `trmq cluster init`."""

    has_users = True
    _first_route = b""

    async def serves(self) -> bool:
        """The route must also stay as it was."""
        if not (route := await self._route()):  # the broker registers again after its idle connection was closed
            await trio.sleep(1)
            route = await self._route()
        self._first_route = self._first_route or route
        return route == self._first_route and await super().serves()

    async def _route(self) -> bytes:
        return (await self.ask("names", NAMES_PORT, RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "T"})).body


@cache
def _certificate_folder() -> TemporaryDirectory[str]:
    return TemporaryDirectory(prefix="trmq-fuzz-")


@cache
def _tls_keys() -> dict[str, Any]:
    return Authority(Path(_certificate_folder().name) / "ca").server("mq")


class Openings(Deployment):
    """The servers look for a header of the PROXY protocol and for TLS. They trust the peer as a balancer, except at the port "names"."""

    wait_s_max = 12.0  # a header and a handshake may take ten seconds

    async def start(self) -> None:
        trusting = {"proxy_protocol_trusted_addresses": f"{PEER_IP}; 10.0.0.0/24"}
        permissive = _tls_keys() | {"tls_mode": "permissive"}
        await self.add("names", self.lab.start_names, **IDLE, **permissive)
        await self.add_broker(**trusting, **permissive)
        await self.fill()
        await self.add_grpc(**trusting, **permissive)
        await self.add("proxy", self.lab.start_proxy, send_proxy_protocol=True, **IDLE, **trusting)
        await self.add("strict", self.lab.start_proxy, "strict", remoting_tls_ends_at_proxy=True, **IDLE, **trusting, **_tls_keys())
        addresses = {
            "broker": self.at("broker-a", CLIENT_PORT),
            "replication": self.at("broker-a", HA_PORT),
            "names": (NAMES, NAMES_PORT),
            "grpc": self.at("grpc", GRPC_PORT),
            "proxy": self.at("proxy", MASTER_PORT),
            "proxy names": self.at("proxy", PROXY_PORT),
            "only TLS": self.at("strict", MASTER_PORT),
            "only TLS names": self.at("strict", PROXY_PORT),
        }
        self.ports = {name: Port(address, sends_only_frames=False) for name, address in addresses.items()}

    async def serves(self) -> bool:
        return await self.takes_send("proxy", MASTER_PORT)
