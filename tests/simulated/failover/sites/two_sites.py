"""The steps of a group with two sites on the testbed. They record the events of the page `sites`. The broker "b3" has the id n3."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from math import inf

import trio

import trmq
from trmq.client.admin.resend import resend
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import TopicRouteData
from trmq.wire.bodies.sites import SiteState
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.replica import SwitchVoters
from trmq.wire.headers.route import GetRouteInfo
from trmq_lab.clients import TOPIC
from trmq_lab.group_clients.clients import Clients, id_of
from trmq_lab.group_clients.official import LoneConsumer
from trmq_lab.testbed.cluster import Testbed, running
from trmq_lab.testbed.nodes import Stop, until
from trmq_lab.testbed.plan import Plan
from trmq_lab.testbed.scripted import ScriptedFaults
from trmq_lab.testbed.settings import VOTE_PORT
from trmq_specs import sites
from trmq_specs.history import QueueListed

MAIN, STANDBY = ("b0", "b1", "b2"), ("b3", "b4", "b5")
SILENCE_S = 2.5
"""After this time, each broker has given up a master that it does not hear."""
REGISTERED_S, DRAINED_S = 15.0, 80.0


def ids(nodes: Sequence[str]) -> str:
    return ",".join(f"n{node[1:]}" for node in nodes)


def nodes_of(members: Sequence[str]) -> frozenset[str]:
    return frozenset(f"b{member[1:]}" for member in members)


def is_success(answer: Command | None) -> bool:
    return answer is not None and answer.code == ResponseCode.SUCCESS


class TwoSites:
    """The clients reach both sites. Operators send bare requests, so that no command protects them from each other."""

    def __init__(self, bed: Testbed) -> None:
        self.bed, self.servers, self.note = bed, bed.first, bed.first.events.append
        self.clients = Clients(self.servers)
        self.faults = ScriptedFaults(bed, self.clients)
        self.consumer = LoneConsumer(self.servers, "push", poll_s=3.0, handle_s=0.0)
        self.sites = MAIN, self.servers.brokers[len(MAIN) :]
        self.voters: Sequence[str] = MAIN
        """Those of the last settled moment."""
        self._sending = 0
        self._routed: dict[int, int] = {}

    # --- applications

    async def send(self, count: int = 1, *, undisturbed: bool = False) -> None:
        """To each broker that takes itself for the master."""
        self._sending += 1
        for node, broker in [(node, self.bed.serving[node]) for node in self.servers.masters()] * count:
            body, began = self.clients.new_body(), trio.current_time()
            if await self.clients.send(node, body):
                clock_ms = self.bed.serving.get(node, broker).now_ms()
                self.note(sites.AckTimed(id_of(body), clock_ms, trio.current_time() - began, undisturbed))
            elif undisturbed:
                self.note(sites.UndisturbedSendFailed(id_of(body)))
        self._sending -= 1

    async def route(self) -> sites.RouteListed:
        """A process of the name server knows each generation that one of its routes has had."""
        process = self.bed.world.hosts["names"]
        answer = await self.clients.ask("names", RequestCode.GET_ROUTEINFO_BY_TOPIC, GetRouteInfo(TOPIC), port=9876)
        groups = decode_body(answer.body, TopicRouteData).broker_datas if is_success(answer) else []
        listed = {id: self.bed.node_at(address) for group in groups for id, address in group.broker_addrs.items()}
        known = 0 if process.dead else self._routed.get(process.incarnation, 0)
        generation = self._routed[process.incarnation] = max([known, *(group.generation for group in groups)])
        return sites.RouteListed(frozenset(listed.values()), listed.get(0, ""), generation)

    async def look_at_the_route(self) -> None:
        self.note(await self.route())

    # --- operators

    async def state(self, node: str) -> SiteState | None:
        for _ in range(2 if node in self.bed.serving else 0):  # a connection from before a power cut fails at its first use
            if is_success(answer := await self.clients.ask(node, RequestCode.TRMQ_GET_SITE_STATE, None)):
                return decode_body(answer.body, SiteState)
        return None

    async def switch(self, voters: Sequence[str]) -> bool:
        """Returns whether a master has confirmed the goal. It does not wait for the end of the switch."""
        for master in self.servers.masters()[:1]:
            self.note(sites.SwitchAsked(frozenset(voters)))
            if is_success(await self.clients.ask(master, RequestCode.TRMQ_SWITCH_VOTERS, SwitchVoters(ids(voters)))):
                self.note(sites.SwitchConfirmed(frozenset(voters)))
                return True
        return False

    async def force(self, voters: Sequence[str]) -> bool:
        """Returns whether a broker has saved the list. The operator asks only the brokers of that list."""
        states = {node: await self.state(node) for node in voters}
        if any(state is None or state.master for state in states.values()) or all(state.blank for state in states.values()):
            return False
        best = max(states.values(), key=lambda state: (state.last_epoch, state.log_end, state.complete_until_ms))
        self.note(sites.ForceAsked(frozenset(voters), best.complete_until_ms))
        asked = next(node for node in voters if not states[node].blank)
        fields = SwitchVoters(ids(voters), max(state.generation for state in states.values()))
        return is_success(await self.clients.ask(asked, RequestCode.TRMQ_FORCE_VOTERS, fields))

    async def await_a_master(self, among: Sequence[str]) -> None:
        await until(lambda: set(among) & set(self.servers.masters()), 10)
        await trio.sleep(0.5)

    async def resend(self) -> None:
        """An operator repeats this while the status counts messages, because a standby may register late."""
        async with trmq.connect(self.bed.entrance, host=self.bed.world.host("client")) as mq:
            with trio.move_on_after(REGISTERED_S):
                while any(broker.forced_tails.lost_messages for broker in self.servers.serving.values()):
                    with suppress(trmq.TrmqError):
                        await resend(mq.admin, self.servers.name)
                    await trio.sleep(0.5)

    # --- faults

    def crash(self, nodes: Sequence[str], how: Stop = "kill", down_s: float = inf) -> None:
        for node in nodes:
            self.bed.crash(node, how, down_s)

    def split(self, without_names: Sequence[str] = ()) -> None:
        """Cut the links between the sites, and those between these brokers and the name server."""
        for node in MAIN:
            self.faults.cut(node, *self.sites[1])
        for node in without_names:
            self.faults.cut(node, "names")

    async def empty_the_voters(self, *, survivors: int) -> None:
        """For a settled group. After some seconds an operator consents, with a list that has a store if the voters have none."""
        kept, wiped = self.voters[:survivors], self.voters[survivors:]
        self.crash(kept, "kill", 1.0)
        self.crash(wiped, "disk", 1.0)
        self.note(sites.MajorityEmptied(frozenset(wiped)))
        await trio.sleep(8)
        self.note(sites.ConsentSought(nodes_of([member for state in self._states() for member in state.empty_majority])))
        await self.force(self.voters if kept else [node for node in self.servers.brokers if node not in wiped][:3])

    # --- the end of the faults

    def _states(self) -> list[SiteState]:
        return [broker.failover.sites.state() for broker in self.servers.serving.values()]

    def _agreement(self) -> sites.SitesSettled | None:
        states = self._states()
        said = {(tuple(one.voters), one.generation, one.master, one.last_epoch, one.log_end) for one in states}
        if len(said) != 1 or self._sending or any(one.goal for one in states):
            return None
        return sites.SitesSettled(nodes_of(states[0].voters), states[0].generation)

    async def settle(self) -> bool:
        """End all faults. Returns whether the group has settled in time."""
        await self.faults.mend()
        self.faults.heal()
        with trio.move_on_after(sites.SETTLES_S) as waiting:
            while not (await self.servers.is_whole() and (settled := self._agreement())):
                pass
        if waiting.cancelled_caught:
            self.note(sites.NeverSettled(tuple(map(repr, self._states()))))
            return False
        self.note(settled)
        self.voters = sorted(settled.voters)
        with trio.move_on_after(REGISTERED_S):
            while (route := await self.route()).brokers != settled.voters or [route.master] != self.servers.masters():
                await trio.sleep(0.5)
        await self.look_at_the_route()
        return True

    async def finish(self) -> None:
        """Settle, send the lost messages again, read the master's queue, and let the consumer catch up."""
        if not await self.settle():
            return
        await self.resend()
        await self.send()
        await trio.sleep(0.5)
        self.servers.look()
        await self.clients.list_queue(self.servers.masters()[0])
        assert any(self.bed.history().all(QueueListed)), "the master of a settled group serves no pull"
        await self.consumer.drained(DRAINED_S)


@asynccontextmanager
async def two_sites(
    seed: int, *, standbys: int = 3, sync_flush: bool = True, kinds: tuple[str, ...] = (), **config
) -> AsyncIterator[TwoSites]:
    """A settled group with one message and a consumer. `config` has further keys for the brokers."""
    plan = Plan(seed, brokers=len(MAIN) + standbys, sync_flush=sync_flush, kinds=kinds)
    peers = [f"n{number}-10.0.1.{number + 1}:{VOTE_PORT}" for number in range(plan.brokers)]
    keys = {"dleger_peers": ";".join(peers[: len(MAIN)]), "standby_peers": ";".join(peers[len(MAIN) :])}
    async with running(plan, **keys, **config) as bed:
        made = TwoSites(bed)
        assert await bed.whole(plan.patience_s), bed.failures
        await made.clients.create_topic()
        assert await made.settle(), bed.failures
        made.consumer.start()
        await made.send()
        yield made
