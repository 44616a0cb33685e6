"""The proxy: the applications of all stories go through it. A client asks who answers at each port that a route has ever named.

Two further clients leave each failover to the proxy.
"""

from __future__ import annotations

from contextlib import suppress

import trio

import trmq
from trmq.remoting import parse_address
from trmq_lab.clients import TOPIC
from trmq_lab.features.play import Feature, Run
from trmq_lab.features.proxy_clients import CLAUSES, SteadyClients
from trmq_lab.testbed.settings import PROXY, PROXY_PORT
from trmq_specs.proxy import PortAnswered, PortNamed


class Ports:
    def __init__(self, run: Run, mq: trmq.Client) -> None:
        self._run = run
        self._admin = mq.admin
        self._named: set[int] = set()

    async def read_route(self) -> list[int]:
        ports = []
        for group, members in (await self._admin.route(TOPIC)).brokers.items():
            for broker_id, address in members.items():
                ports.append(port := parse_address(address)[1])
                self._run.note(PortNamed("proxy", group, broker_id, port - PROXY_PORT))
        self._named.update(ports)
        return ports

    async def ask(self, port: int) -> None:
        config = await self._admin.broker_config(f"{PROXY}:{port}")
        self._run.note(PortAnswered("proxy", port - PROXY_PORT, config["brokerName"]))

    async def ask_all(self) -> None:
        for port in await self.read_route():
            await self.ask(port)

    async def keep_asking(self) -> None:
        while True:
            await self._run.pace(0.5)
            with suppress(trmq.TrmqError):
                await self.read_route()
            with suppress(trmq.TrmqError):
                await self.ask(self._run.rng.choice(sorted(self._named)))


async def story(run: Run) -> None:
    ports = Ports(run, await run.connect("ports"))
    await trio.sleep(1)  # the name server learns of the topic
    await ports.ask_all()
    run.nursery.start_soon(ports.keep_asking)
    if "moving" in run.stage.running:  # clients that stay at one broker group would hold up its drain
        await run.strike()
    else:
        await SteadyClients(run, pause_s=0.6).run_during(run.strike)
    await run.insist(ports.ask_all)


FEATURE = Feature(story, page=None, also=("P-PXY-2", "P-PXY-3", *CLAUSES), proxy=True, movable=True)
