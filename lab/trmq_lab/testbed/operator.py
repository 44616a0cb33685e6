"""The operator of a pair promotes the slave whenever the master may have lost records, and sometimes without need."""

from __future__ import annotations

import trio

from trmq_lab.testbed.nodes import Stop, until
from trmq_lab.testbed.scripted import Strike
from trmq_specs.elections import HEALS_S


async def switch(strike: Strike, how: Stop) -> bool:
    """End the master of a whole pair, and promote its slave."""
    servers = strike.servers
    rng = strike.rng
    if not await strike.faults.make_whole():
        return False
    await trio.sleep(rng.random() * 0.3)
    old = servers.master
    new = max((node for node in servers.brokers if node != old), key=servers.log_end)
    servers.crash(old, how, kept=rng.choice(("none", None)))
    if servers.plan.async_master and servers.log_end(new) < servers.log_end(old):  # the slave may lack acknowledged records
        servers.start(old)
        return strike.kind != "transfer"
    servers.master = new
    servers.crash(new, "kill", 0.0)
    servers.sometimes["a slave was promoted"] += 1
    await until(servers.masters, HEALS_S)
    await trio.sleep(rng.choice((0.0, 2.0)))
    servers.start(old)
    return True


async def blackout(strike: Strike) -> bool:
    """All brokers lose power. In each pair, the one with the longer log becomes the master."""
    if not await strike.faults.make_whole():
        return False
    pairs = list(strike.bed.groups.values())
    for servers in pairs:
        for node in servers.brokers:
            servers.crash(node, "power", kept="none")
        servers.master = max((servers.master, *servers.brokers), key=servers.log_end)
    await trio.sleep(strike.seconds)
    for servers in pairs:
        servers.start(servers.master)
        await until(servers.masters, HEALS_S)
        servers.start(*servers.brokers)
    return True
