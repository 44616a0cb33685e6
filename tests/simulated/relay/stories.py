"""The stories for the page `proxy`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial

import trio

from property.decisions.proxy_session import ProxySession
from simulated.failover.stories import roles
from simulated.relay.machines import a_machine_goes_down, strangers_call_an_own_proxy
from simulated.relay.rig import PORT, ProxyRig, cluster
from trmq.errors import TrmqError
from trmq.sim.determinism import run_seeded
from trmq.sim.disk import SimDisk
from trmq.wire.hand_over import OWN_LANGUAGE
from trmq_lab.elections.story import election
from trmq_lab.features.play import Feature, Played, Run, play
from trmq_lab.features.proxy_clients import NAME, SteadyClients
from trmq_lab.testbed.plan import Plan
from trmq_specs.history import Event, FaultBegan, History
from trmq_specs.proxy import MasterListed, PortAnswered, PortNamed, PullEnded

SCENARIOS: dict[str, Callable[[str, bool], Iterator[History]]] = {}
FAULTS: dict[str, Callable[[Run, str], object]] = {
    "kill": lambda run, master: run.servers.crash(master, "kill", 0.3),
    "reboot": lambda run, master: run.servers.crash(master, "os", 0.3),
    "power": lambda run, master: run.servers.crash(master, "power"),
    "stop": lambda run, master: run.servers.nursery.start_soon(hand_over_and_stop, run, master),
    "pause": lambda run, master: run.faults.pause(master, 2.5),
    "cut": lambda run, master: run.faults.cut(master),
    "cut_from_peers": lambda run, master: run.faults.cut(master, *roles(run)[1:], *run.servers.controllers),
    "transfer": lambda run, master: run.servers.nursery.start_soon(run.faults.transfer, roles(run)[1]),
}


async def hand_over_and_stop(run: Run, master: str) -> None:
    """As `trmq serve` does at SIGTERM."""
    run.servers.events.append(FaultBegan(master, "transfer", trio.current_time()))
    broker = run.servers.serving[master]
    await broker.drain()
    broker.stop()


def failover(fault: str, controllers: int, seed: int = 0, language: str = "JAVA", **plan: object) -> Played:
    """The master fails under two producers like Java's. One polls its route all the time."""

    async def story(run: Run) -> None:
        await trio.sleep(0.5)
        run.start_producer(pause_s=0.1, language=language)
        run.start_producer(pause_s=0.1, poll_s=0.0, language=language)
        await trio.sleep(0.5 + run.servers.world.rng("story").random() / 2)
        FAULTS[fault](run, roles(run)[0])
        await trio.sleep(3)

    return play(election(story), Plan(seed, controllers=controllers, proxy=True, window=True, **plan))


def failovers(fault: str, _seed: str, patient: bool, language: str = "JAVA") -> Iterator[History]:
    """Under a vote. A patient caller also gets a controller, and several schedules."""
    for seed in range(6 if patient else 1):
        yield failover(fault, seed % 2, seed, language, network_s=0.02 if seed > 2 else 0.001).history


def without_retries(
    strike: Callable[[Run, str], Awaitable[None]], _seed: str, patient: bool, first_seed: int = 0, clients=SteadyClients
) -> Iterator[History]:
    """The same for clients that leave all to the proxy. The brokers have no window. A run with an odd seed has a controller."""

    async def faults(run: Run) -> None:
        await strike(run, roles(run)[0])
        await trio.sleep(5.5)
        run.faults.heal()

    async def story(run: Run) -> None:
        await clients(run, pause_s=0.2).run_during(partial(faults, run))

    for seed in range(first_seed, first_seed + (6 if patient else 1)):
        plan = Plan(seed, controllers=seed % 2, proxy=True, network_s=0.01)
        yield play(Feature(story, None, directs=True), plan).history


async def during_a_send(fault: str, run: Run, master: str) -> None:
    run.clients.send_soon()
    await trio.sleep(3 * run.plan.network_s)
    FAULTS[fault](run, master)


async def kill_over_long_links(run: Run, master: str) -> None:
    """The slaves are far apart, so a pull reaches the next master before its first commit.

    The consumer is far away too, so it would be late after a refusal and its pause.
    """
    _, one, other = roles(run)
    run.bed.slow |= {(one, other): 0.03, (other, one): 0.03, (NAME, "proxy"): 0.2}
    await during_a_send("kill", run, master)


async def after_lost_answers(seconds: float, run: Run, master: str) -> None:
    """The next master has sends for which the proxy has no answer."""
    run.faults.cut(master, "proxy", NAME, one_way=True)
    await trio.sleep(seconds)
    FAULTS["kill"](run, master)


# The proxy keeps no link with this language, as with TLS that passes through. So the retries are needed.
SCENARIOS["links_end_with_their_master"] = partial(failovers, "cut_from_peers", language=OWN_LANGUAGE)
SCENARIOS["answers_are_lost"] = partial(without_retries, partial(after_lost_answers, 1.0))
SCENARIOS["answers_are_lost_for_long"] = partial(without_retries, partial(after_lost_answers, 4.0))
SCENARIOS["a_pull_just_before_the_first_ack"] = partial(without_retries, kill_over_long_links)
for fault in FAULTS:
    first_seed = int(fault in ("stop", "cut_from_peers"))
    SCENARIOS[f"no_client_retries/{fault}"] = partial(without_retries, partial(during_a_send, fault), first_seed=first_seed)
    SCENARIOS[f"a_master_fails/{fault}"] = partial(failovers, fault)


def story(told: Callable[[], Awaitable[list[Event]]]) -> Callable[[], Awaitable[list[Event]]]:
    SCENARIOS[told.__name__] = lambda seed, _patient: iter([History(tuple(run_seeded(told, seed)), origin=told.__name__)])
    return told


def a_session_loses_its_brokers(_seed: str, _patient: bool) -> Iterator[History]:
    state = ProxySession()
    state.start(language="JAVA", uses_kernel=True, is_member=False, first=["send", "one-way send", "change", "lock"])
    state.ask_the_client(is_oneway=False)
    state.fail_over(pause_s=0.5, broker="master", meanwhile=["pop"])
    state.reply()
    state.fail_over(pause_s=3.5, broker="Apache's slave", meanwhile=[])
    state.write(names=["pop"], cut=0)
    state.heal()
    yield state.history()


SCENARIOS["a_session_loses_its_brokers"] = a_session_loses_its_brokers


class Ports:
    """Asks proxies for their routes, and then tries each port that a route has ever named."""

    def __init__(self, lab: ProxyRig) -> None:
        self._lab = lab
        self.events: list[Event] = []

    async def look(self, *proxies: str) -> None:
        for proxy in proxies:
            self.events += [PortNamed(proxy, group, id, port - PORT) for (group, id), port in (await self._lab.ports(proxy)).items()]
            for step in sorted({one.step for one in self.events if isinstance(one, PortNamed)}):
                if group := (await self._lab.reached(PORT + step, proxy)).get("brokerName"):
                    self.events.append(PortAnswered(proxy, step, group))


@story
async def a_group_is_added_and_servers_restart() -> list[Event]:
    """The names give no numbers, and the later group sorts first."""
    async with cluster("orders") as lab:
        ports = Ports(lab)
        await lab.start_proxy()
        await ports.look("proxy")
        await lab.start_broker("billing")
        await lab.start_proxy("second")
        await ports.look("proxy", "second")
        lab.world.host("second").crash()
        lab.world.host("names").crash("disk")
        await lab.start_names()
        await lab.start_broker("audit")
        await trio.sleep(31)  # all brokers have registered again
        await lab.start_proxy("second")
        await ports.look("proxy", "second")
        lab.world.host("proxy").crash()
        await lab.start_proxy()
        await ports.look("proxy")
    return ports.events


@story
async def another_group_gets_the_addresses_of_a_dead_one() -> list[Event]:
    """As pods do."""
    async with cluster() as lab:
        ports = Ports(lab)
        await lab.start_master()
        await lab.start_slave()
        await lab.start_proxy()
        await ports.look("proxy")
        for name, keys in (("a1", {}), ("a", {"broker_id": 1, "broker_role": "SLAVE"})):
            (dead := lab.world.host(f"broker-{name}")).crash("kill")
            dead.next_disk = SimDisk()
            await lab.start_broker(name, broker_name="b", **keys)
            await ports.look("proxy")
    return ports.events


@story
async def a_manual_master_dies() -> list[Event]:
    events: list[Event] = []

    async def pull() -> None:
        began, served = trio.current_time(), False
        with suppress(TrmqError):
            served = (await (await lab.client()).pull()).code == 0
        events.append(PullEnded(began, trio.current_time(), served))

    async with cluster() as lab:
        await lab.start_master()
        await lab.start_slave()
        await lab.start_proxy()
        await (await lab.client()).send()
        await trio.sleep(15)  # the slave has the topic
        lab.crash()
        await trio.sleep(0.001)
        assert lab.name_servers["names"].registry.master_address("a") is None
        events.append(MasterListed(trio.current_time(), ""))
        async with trio.open_nursery() as pulls:
            for pause_s in (1.0, 1.4, 0.2, 60.0, 0.0):
                pulls.start_soon(pull)
                await trio.sleep(pause_s)
    return events


def outages(how: str, victim: str, seed: str, patient: bool) -> Iterator[History]:
    for number in range(4 if patient else 1):
        events = run_seeded(partial(a_machine_goes_down, how, victim, f"{seed} {number}"), seed)
        yield History(tuple(events), origin=f"{how} of {victim}, run {number}")


story(strangers_call_an_own_proxy)
for how in "stop", "kill", "power":
    SCENARIOS[f"the_masters_machine/{how}"] = partial(outages, how, "mq1")
    SCENARIOS[f"a_slaves_machine/{how}"] = partial(outages, how, "mq2")
