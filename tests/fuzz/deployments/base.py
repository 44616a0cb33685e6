"""`Deployment`: starts servers, names their ports, and sends the healthy requests."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

import trio

from fuzz.encoding import APP
from simulated.broker.harness import Client, send_header
from simulated.broker.secured import INNER, PROTECTED, SECURED, create, grant
from simulated.client.lab import SMALL
from simulated.relay.rig import ProxyRig
from trmq.config import BrokerConfig
from trmq.errors import TrmqError
from trmq.grpc.proxy import Proxy
from trmq.host import Address
from trmq.remoting import RemotingClient
from trmq.sim.world import World
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.admin import CreateTopic
from trmq_lab.grpc_client import GrpcClient

NAMES_PORT = 9876
CLIENT_PORT = 10911
VIP_PORT = 10909
HA_PORT = 10912
RAFT_PORT = 40911
GRPC_PORT = 8081
PEER_IP = "10.7.0.5"
PRIVATE = b"a message for the operator's eyes"
"""Deployments with users store it in the topic "private", on which `APP` has no right."""
IDLE = {"server_channel_max_idle_time_seconds": 15}
"""For all servers. It is short, because waiting costs time in a simulation too."""
FEATURES = {"transaction_time_out": 500, "transaction_check_interval": 1000, "transaction_check_max": 2, "recall_message_enable": True}
FEATURES |= {"enable_property_filter": True, "duplicate_window_keys": 1000, "max_message_size": 100_000}
TOPICS = {"T": "", "L": "+message.type=LITE", "B": "+queue.type=BatchCQ", "K": "+cleanup.policy=COMPACTION", "P": "+message.type=PRIORITY"}
"""With their attributes. Consumers of the lite topic L belong to the group "l"."""


class Port(NamedTuple):
    address: Address
    sends_only_frames: bool = True
    """It speaks only the remoting protocol."""


class Deployment:
    """A cluster in a world of its own. A subclass starts the servers with `add`, and names the ports."""

    has_users = False
    """With users, no script may disturb the cluster. Without them, a valid request may: it can delete a topic, for example."""
    wait_s_max = 20.0
    """The sum of a script's waits."""
    outwaits_silence = True
    """Whether the wait at a round's end is long enough for the servers to close idle connections."""
    stops: tuple[type[TrmqError], ...] = ()
    """The errors with which a server may stop, and so end the round."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.lab = ProxyRig(World("fuzz"), nursery)
        self.peer = self.lab.world.host("peer", PEER_IP)
        self.ports: dict[str, Port] = {}
        self._client = RemotingClient(self.lab.world.host("client"), nursery, credentials=INNER if self.has_users else None)
        self._private_id = "0"
        self._starters: dict[str, Callable[[], Awaitable[object]]] = {}

    async def start(self) -> None:
        raise NotImplementedError

    async def probe(self) -> None:
        """Send each server a request that it answers in any state. Raises `TrmqError` if one does not."""
        for name in self._starters:
            if name.startswith("broker-"):
                await self.ask(name, CLIENT_PORT, RequestCode.GET_BROKER_RUNTIME_INFO)
        await self.ask("names", NAMES_PORT, RequestCode.GET_BROKER_CLUSTER_INFO)

    async def serves(self) -> bool:
        """Whether an ordinary request succeeds, on a new connection. It may raise `TrmqError` instead."""
        raise NotImplementedError

    def facts(self) -> dict[str, str]:
        """The values for a script's placeholders."""
        now_ms = self.peer.wall_ms()
        private = {"privateId": self._private_id, "privateOffset": str(int(self._private_id[-16:], 16))}
        return {"now": str(now_ms), "soon": str(now_ms + 1500)} | private

    def port(self, name: str) -> Port:
        return self.ports.get(name) or next(iter(self.ports.values()))

    async def restart(self) -> None:
        """Kill all servers, and start them again on their disks."""
        for name in self._starters:
            self.lab.nodes.halt(name)
        async with trio.open_nursery() as nursery:  # a server may wait for another one
            for start in self._starters.values():
                nursery.start_soon(start)

    # --- for the subclasses

    async def add(self, host: str, start: Callable[..., Awaitable[object]], *args: Any, **keys: Any) -> None:
        self._starters[host] = partial(start, *args, **keys)
        await self._starters[host]()

    async def add_names(self) -> None:
        await self.add("names", self.lab.start_names, **IDLE, **(PROTECTED if self.has_users else {}))

    async def add_broker(self, name: str = "a", **keys: Any) -> None:
        await self.add(f"broker-{name}", self.lab.start_broker, name, **IDLE, **FEATURES, **self.user_keys, **keys)

    async def add_grpc(self, **keys: Any) -> None:
        config = BrokerConfig(**SMALL, **IDLE, **self.user_keys, grpc_server_port=GRPC_PORT, max_message_size=100_000, **keys)
        await self.add("grpc", self.lab.nodes.serve, "grpc", lambda host: Proxy(host, config))

    @property
    def user_keys(self) -> dict[str, Any]:
        return SECURED if self.has_users else {}

    def at(self, host: str, port: int) -> Address:
        return self.lab.ip(host), port

    async def ask(self, host: str, port: int, code: int, fields: Any = None, body: bytes = b"") -> Command:
        """Send one request on a new connection."""
        try:
            return await self._client.request(self.at(host, port), code, fields, body, timeout=10)
        finally:
            self._client.abandon(self.at(host, port))

    async def takes_send(self, host: str, port: int = CLIENT_PORT) -> bool:
        answer = await self.ask(host, port, RequestCode.SEND_MESSAGE_V2, send_header("T", "TAGS\1a\2KEYS\1k\2"), b"healthy")
        return answer.code == ResponseCode.SUCCESS

    async def takes_grpc_send(self, host: str) -> bool:
        async with trio.open_nursery() as nursery:
            client = GrpcClient(self.lab.world.host("client"), self.at(host, GRPC_PORT), nursery, "healthy")
            if self.has_users:
                client.sign(INNER)
            try:
                await client.send("T", b"healthy")
            except TrmqError:
                return False
            finally:
                nursery.cancel_scope.cancel()
        return True

    async def fill(self, host: str = "broker-a") -> None:
        """Create the topics, groups and users that the seeds name, and store a first message."""
        admin = Client(await self._client.connection(self.at(host, CLIENT_PORT)), [], "admin")
        answers = []
        for topic, attributes in TOPICS.items():
            header = CreateTopic(topic, "TBW102", 1, 1, 6, "SINGLE_TAG", order=False, attributes=attributes)
            answers.append(await admin.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, header))
        for group in {"groupName": "g"}, {"groupName": "l", "attributes": {"+lite.bind.topic": "L"}}:
            answers.append(await admin.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, json.dumps(group).encode()))
        if self.has_users:
            answers.append(await admin.send("private", PRIVATE, {"KEYS": "k"}))
            self._private_id = answers[-1].ext["msgId"]
            answers.append(await create(admin, APP.access_key))
            for resource in [*(f"Topic:{topic}" for topic in TOPICS), "Group:g", "Group:l"]:
                answers.append(await grant(admin, APP.access_key, resource, "Pub Sub Get"))
        answers.append(await admin.send("T", b"first", {"KEYS": "k"}))
        for answer in answers:
            assert answer.code == ResponseCode.SUCCESS, answer.remark
