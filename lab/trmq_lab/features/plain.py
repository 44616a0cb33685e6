"""Plain sends and reads at each broker of groups that elect, with changes of tables and rivals for locks."""

from __future__ import annotations

import trio

from trmq_lab.features.play import Feature, Run
from trmq_lab.features.stage import STUCK_S
from trmq_lab.group_clients.clients import Clients
from trmq_lab.group_clients.locks import Members
from trmq_lab.group_clients.tables import Operator
from trmq_lab.testbed.nodes import until
from trmq_lab.testbed.servers import Servers
from trmq_specs import ELECTIONS
from trmq_specs.clause import ELECTED
from trmq_specs.elections import ONLY_AT_L2

OF_OTHER_RUNS = ("P-EL-11", "P-EL-R1", "P-EL-R2")
"""About consumer groups, and about what may happen."""


async def send(run: Run, servers: Servers, clients: Clients) -> None:
    """Mostly to the masters. It ends with a success after the faults."""
    body = b""
    while True:
        is_last = not run.striking
        body = body or clients.new_body(run.rng.choice((0, 0, 0, 300)))
        if await clients.send(run.rng.choice((run.rng.random() < 0.9 and servers.masters()) or servers.brokers), body):
            if is_last:
                return
            body = b""
        await run.pace(run.rng.choice((0.0, 0.05, 0.3, 0.6)))


async def use_group(run: Run, servers: Servers) -> None:
    clients = run.stage.clients[servers.name]

    def shows_equal_logs() -> bool:
        return len({end for broker in servers.serving.values() for end in (broker.store.max_phy, broker.store.confirm)}) == 1

    await run.stage.began.wait()
    run.nursery.start_soon(Operator(servers, clients).keep_changing)
    run.nursery.start_soon(Members(servers, clients).keep_competing)
    for node in servers.brokers:
        run.nursery.start_soon(clients.keep_reading, node)
    await send(run, servers, clients)
    clients.sending = False
    await until(lambda: run.stage.running == {run.name}, STUCK_S)  # the other stories write to the same log
    await trio.sleep(1)
    await until(shows_equal_logs, run.plan.patience_s)
    servers.look()
    for node in servers.brokers:
        await clients.list_queue(node)


async def story(run: Run) -> None:
    async with trio.open_nursery() as nursery:
        for servers in run.groups:
            nursery.start_soon(use_group, run, servers)
        await run.strike()


CLAUSES = tuple(id for id in ELECTIONS if id not in (*OF_OTHER_RUNS, *ONLY_AT_L2))
FEATURE = Feature(story, page=None, also=CLAUSES, judged_by_group=True, modes=ELECTED)
