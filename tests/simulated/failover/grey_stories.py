"""Stories of masters that live and serve badly, for the page `healing`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from math import inf

import trio

from trmq.broker.services.cluster.cluster_lookup import registered_master
from trmq.client.core.master_check import MasterCheck
from trmq.cluster_ops.survey.cluster import survey
from trmq.common.disk_meter import Work
from trmq.errors import TrmqError
from trmq.host import NotInMemory
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode
from trmq_lab.features.play import Feature, Run, Story, play
from trmq_lab.group_clients.clients import SEND
from trmq_lab.testbed import hindrances
from trmq_lab.testbed.plan import Plan, plan_of
from trmq_lab.testbed.scripted import Strike
from trmq_specs.healing import RELIEVED_S, GreyFault, ReasonSought, SendTimed
from trmq_specs.history import History

GREY: dict[str, tuple[Callable[[Strike], bool], str]] = {
    "names": (hindrances.no_names, "name server"),
    "descriptors": (hindrances.descriptors, "descriptor"),
    **{work.value: (partial(hindrances.slow_work, work=work, delay_s=2.0), work.value) for work in Work},
    "slightly": (partial(hindrances.slow_work, work=Work.FLUSH, delay_s=0.3), "flush"),
    "hang": (partial(hindrances.slow_work, work=Work.FLUSH, delay_s=1000.0), "disk"),
}
"""Each fault, and the word for it in the status."""
PLANS = {"vote": Plan(1, sync_flush=True, preferred=True), "controller": Plan(1, controllers=1, sync_flush=True)}
MANUAL = plan_of("sync-pair", 1, sync_flush=True)


def played(plan: Plan, story: Story) -> History:
    async def after_the_start(run: Run) -> None:
        await trio.sleep(2)
        await send_for(run, 1)
        await story(run)

    result = play(Feature(after_the_start, page=None, directs=True), plan)
    assert result.failures == []
    return result.history


def strike(run: Run, kind: str, node: str) -> None:
    """A disk shows its fault only when it has such work."""
    assert GREY[kind][0](Strike(run.faults, kind, node, inf, aimed=True))
    if node in run.servers.masters() and kind == "read":
        run.nursery.start_soon(run.clients.read, node)
    if node in run.servers.masters() and kind == "save":
        run.bed.serving[node].metadata.mark(run.bed.serving[node].topics.path)


async def send_for(run: Run, seconds: float) -> None:
    end, config = trio.current_time() + seconds, run.bed.serving["b0"].config
    while (began := trio.current_time()) < end:
        client, took_s = RemotingClient(run.bed.world.hosts["client"], run.nursery), inf
        with suppress(TrmqError):
            master = await registered_master(client, config, run.bed.entrance)
            if master and not (await client.request(master, RequestCode.SEND_MESSAGE_V2, SEND, run.clients.new_body())).code:
                took_s = trio.current_time() - began
        await client.aclose()
        run.servers.events.append(SendTimed(began, took_s))
        await trio.sleep(0.5)


async def lasting(run: Run, of: str, seconds: float) -> None:
    run.servers.events.append(GreyFault(of, trio.current_time(), trio.current_time() + seconds))
    await send_for(run, seconds)


async def seek_reason(run: Run, cause: str) -> None:
    (group,) = await survey(await run.connect_operator(), None)
    run.servers.events.append(ReasonSought(cause, tuple(group["problems"])))


async def of_the_master(kind: str, run: Run) -> None:
    """It outlasts the first pause, after which a preferred voter could return."""
    strike(run, kind, run.servers.masters()[0])
    await lasting(run, "master", 24)
    await seek_reason(run, GREY[kind][1])
    assert await run.faults.make_whole()


async def of_all(kind: str, run: Run, seconds: float = 12) -> None:
    for node in run.servers.brokers:
        strike(run, kind, node)
    await lasting(run, "all", seconds)
    run.faults.heal()
    await trio.sleep(RELIEVED_S)


async def of_a_manual_master(kind: str, run: Run) -> None:
    strike(run, kind, run.servers.masters()[0])
    await send_for(run, 6)
    await seek_reason(run, GREY[kind][1])


async def a_proxy_is_cut_off(run: Run) -> None:
    run.nursery.start_soon(MasterCheck(run.host("gateway"), [run.bed.entrance]).run)
    await trio.sleep(3)
    run.faults.cut(run.servers.masters()[0], "gateway")
    await trio.sleep(RELIEVED_S)
    await seek_reason(run, "gateway")
    run.faults.heal()
    await trio.sleep(5)
    assert (await survey(await run.connect("later"), None))[0]["problems"] == []


async def readers_keep_the_disk_busy(run: Run) -> None:
    broker = run.bed.serving[master := run.servers.masters()[0]]

    async def read() -> None:
        while True:
            await trio.lowlevel.checkpoint()
            await broker.host.disk.load(NotInMemory(broker.store.log.segments[0].file, 0, 1))

    run.bed.slow_work(master, Work.READ, 0.2)
    async with trio.open_nursery() as readers:
        for _ in range(8):
            readers.start_soon(read)
        await lasting(run, "load", 10)
        readers.cancel_scope.cancel()


async def a_fault_follows_the_role(run: Run) -> None:
    run.servers.events.append(GreyFault("role", trio.current_time(), inf))
    struck = ""
    for _ in range(60):
        if (masters := run.servers.masters()) and masters[0] != struck:
            run.faults.in_force.end_all()
            strike(run, "names", struck := masters[0])
        await trio.sleep(1)


def scenario(plan: Plan, story: Story) -> Callable[[str, bool], Iterator[History]]:
    return lambda _seed, _patient: iter([played(plan, story)])


SCENARIOS = {
    "a_masters_flushes_are_slow": scenario(PLANS["controller"], partial(of_the_master, "slightly")),
    "all_reads_are_slow": scenario(PLANS["controller"], partial(of_all, "read")),
    "a_proxy_is_cut_off": scenario(MANUAL, a_proxy_is_cut_off),
    "readers_keep_the_disk_busy": scenario(PLANS["controller"], readers_keep_the_disk_busy),
    "a_fault_follows_the_role": scenario(PLANS["controller"], a_fault_follows_the_role),
}
