"""The deployments for the ports that expect other servers."""

from __future__ import annotations

from typing import Any

import msgspec

from fuzz.deployments.base import CLIENT_PORT, HA_PORT, IDLE, RAFT_PORT, Deployment, Port
from simulated.broker.secured import PROTECTED
from simulated.controller.rig import PORT as CONTROLLER_PORT
from simulated.controller.rig import start_controller
from simulated.failover.group import Group
from trmq.errors import StoreMismatch
from trmq.wire.codes import RequestCode, ResponseCode
from trmq_lab.testbed.nodes import until


class Replication(Deployment):
    """A manual master, which speaks Apache's default protocol, and a master under a controller, which speaks the one with epochs."""

    async def start(self) -> None:
        await self.add_names()
        await self.add_broker(broker_role="ASYNC_MASTER")
        await self.fill()
        await self.add("n0", start_controller, self.lab.world, self.lab.nursery)
        await self.add_broker("e", enable_controller_mode=True, controller_addr=f"n0:{CONTROLLER_PORT}", in_sync_replicas=1)
        assert await until(lambda: not self.lab.brokers["e"].is_slave, 10)
        self.ports = {
            "manual": Port(self.at("broker-a", HA_PORT), sends_only_frames=False),
            "elected": Port(self.at("broker-e", HA_PORT), sends_only_frames=False),
            "manual clients": Port(self.at("broker-a", CLIENT_PORT)),
            "elected clients": Port(self.at("broker-e", CLIENT_PORT)),
        }

    async def serves(self) -> bool:
        return await self.takes_send("broker-a") and await self.takes_send("broker-e")

    def facts(self) -> dict[str, str]:
        ends = {f"{name}End": str(broker.store.max_phy) for name, broker in self.lab.brokers.items()}
        return super().facts() | ends


class Electing(Deployment):
    """The base of the deployments with three members of Raft. These talk all the time, so waiting is expensive."""

    wait_s_max = 3.0
    outwaits_silence = False
    _first_term = 0

    def leader(self) -> str | None:
        """The id of the member that leads."""
        raise NotImplementedError

    def members(self) -> tuple[str, str, str]:
        """The leader, and then the two followers."""
        leader = self.leader() or "n0"
        follower, third = sorted({"n0", "n1", "n2"} - {leader})
        return leader, follower, third

    def term(self) -> int:
        raise NotImplementedError

    async def leader_serves(self) -> bool:
        raise NotImplementedError

    async def serves(self) -> bool:
        """With users, the first election must also be the last."""
        if self.has_users:
            self._first_term = self._first_term or self.term()
            return self.term() == self._first_term and await self.leader_serves()
        await until(self.leader, self.wait_s_max)  # a message in a member's name may have begun an election
        return await self.leader_serves()

    def facts(self) -> dict[str, str]:
        members = dict(zip(("leader", "follower", "third"), self.members(), strict=True))
        return super().facts() | members | {"term": str(self.term()), "nextTerm": str(self.term() + 1)}


class Voters(Electing):
    """A broker group in Raft mode."""

    stops = (StoreMismatch,)  # without users, the peer counts as a voter, and can report that another store has replaced this one

    async def start(self) -> None:
        await self.add_names()
        self._group = Group(self.lab, "vote", 3, IDLE | self.user_keys)
        for name in self._group.names:
            await self.add(f"broker-{name}", self._group.start, name)
        await self.fill(f"broker-{await self._group.master()}")

    def leader(self) -> str | None:
        return next((f"n{name}" for name, broker in self.lab.brokers.items() if not broker.is_slave), None)

    def port(self, name: str) -> Port:
        leader, follower, _ = (f"broker-{member[1:]}" for member in self.members())
        if name == "replication":
            return Port(self.at(leader, HA_PORT), sends_only_frames=False)
        if name == "clients":
            return Port(self.at(leader, CLIENT_PORT))
        return Port(self.at(follower if name == "follower" else leader, RAFT_PORT))

    @property
    def _vote(self) -> Any:
        return self._group[self.members()[0][1:]].failover.elector

    def term(self) -> int:
        return self._vote._election.term

    def facts(self) -> dict[str, str]:
        view = msgspec.json.encode(self._vote._voters.view).decode()
        return super().facts() | {"group": "a", "peers": self._group.peers, "view": view}

    async def probe(self) -> None:
        await super().probe()
        for name in self._group.names:
            await self.ask(f"broker-{name}", RAFT_PORT, RequestCode.TRMQ_NONCE)

    async def leader_serves(self) -> bool:
        return (leader := self.leader()) is not None and await self.takes_send(f"broker-{leader[1:]}")


class VotersWithUsers(Voters):
    has_users = True
    stops = ()


class Controllers(Electing):
    """Three controllers. The seeds act as their brokers, and as one of the three."""

    NODES = ("n0", "n1", "n2")

    async def start(self) -> None:
        self._running: dict[str, Any] = {}
        keys = IDLE | (PROTECTED if self.has_users else {})
        for name in self.NODES:
            self.lab.world.host(name)
        for name in self.NODES:
            await self.add(name, start_controller, self.lab.world, self.lab.nursery, name, self.NODES, self._running, **keys)
        assert await until(self.leader, 30)

    def leader(self) -> str | None:
        return next((name for name, controller in self._running.items() if controller.node.raft.settled), None)

    def port(self, name: str) -> Port:
        leader, follower, _ = self.members()
        return Port(self.at(follower if name == "follower" else leader, CONTROLLER_PORT))

    def term(self) -> int:
        return self._running[self.members()[0]].node.raft.election.term

    def facts(self) -> dict[str, str]:
        node = self._running[self.members()[0]].node
        return super().facts() | {"group": node.group.name, "peers": node.peers.group.peers, "index": str(node.raft.log.last)}

    async def probe(self) -> None:
        for name in self.NODES:
            await self.ask(name, CONTROLLER_PORT, RequestCode.CONTROLLER_GET_METADATA_INFO)

    async def leader_serves(self) -> bool:
        fields = {"clusterName": "C", "brokerName": "healthy"}
        answer = await self.ask(self.members()[0], CONTROLLER_PORT, RequestCode.CONTROLLER_GET_NEXT_BROKER_ID, fields)
        return answer.code == ResponseCode.SUCCESS


class ControllersWithUsers(Controllers):
    has_users = True
