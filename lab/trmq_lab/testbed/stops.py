"""The faults that end processes or move the master. Each returns whether it struck, and takes no acknowledged record."""

from __future__ import annotations

from functools import partial

from trmq_lab.testbed import operator
from trmq_lab.testbed.nodes import Stop, until
from trmq_lab.testbed.plan import REBOOT_S
from trmq_lab.testbed.scripted import Strike
from trmq_specs.elections import HEALS_S

PAIRS = ("async-pair", "sync-pair")
AWAY_S = 150.0
"""Longer than the name server remembers a silent broker."""
FUSE_S = 0.2
"""How long an aimed crash waits for a disk call."""


def has_the_only_copy(strike: Strike) -> bool:
    return strike.bed.plan.mode in ("single", "async-pair") and strike.node == strike.servers.master


async def kill(strike: Strike) -> bool:
    return await _crash(strike, "kill")


def stop(strike: Strike) -> bool:
    if strike.node not in strike.bed.serving:
        return False
    strike.bed.stop(strike.node, strike.seconds)
    return True


def away(strike: Strike) -> bool:
    return strike.bed.crash(strike.node, "kill", AWAY_S + strike.seconds)


def group_down(strike: Strike) -> bool:
    crashed = [strike.bed.crash(node, "kill", strike.seconds) for node in strike.servers.brokers]
    return any(crashed)


def new_address(strike: Strike) -> bool:
    """The node returns with another IP address, as a pod does."""
    bed = strike.bed
    node = strike.node
    if node in ("names", "proxy") or not bed.crash(node, "kill", strike.seconds):
        return False
    host = bed.world.hosts[node]
    host.ip = bed.ips[node] = f"10.200.{list(bed.ips).index(node)}.{host.incarnation}"
    return True


async def rolling_restart(strike: Strike) -> bool:
    """Each serving broker of the group stops in order, the master last. The next one waits until it serves again."""
    bed = strike.bed
    before = strike.servers.serving

    def is_back(node: str) -> bool:
        return node in bed.serving and bed.is_running(node)

    for node in sorted(before, key=lambda node: not before[node].is_slave):
        if node in bed.serving:
            bed.stop(node, min(strike.seconds, REBOOT_S))
            await until(partial(is_back, node), HEALS_S)
    return bool(before)


async def transfer(strike: Strike) -> bool:
    servers = strike.servers
    if servers.plan.manual:
        return await operator.switch(strike, "kill")
    node = strike.node if strike.aimed else strike.rng.choice(servers.brokers)
    servers.nursery.start_soon(strike.faults.transfer, node)
    return node in servers.serving and servers.serving[node].is_slave


# --- stops that take data from a node


async def power(strike: Strike) -> bool:
    """Under ASYNC_FLUSH, the power cut of a broker that elects must be the only fault."""
    plan = strike.bed.plan
    if has_the_only_copy(strike) and not plan.sync_flush:
        return False
    if plan.mode in PAIRS:
        return await _strike_a_pair(strike, "power")
    how = _power_or_os(strike)
    if not (plan.sync_flush or plan.reckless) and (strike.node in strike.bed.brokers or strike.kind == "blackout"):
        return await strike.faults.strike_alone(strike.node, how, strike.seconds if plan.controllers else REBOOT_S)
    return await _crash(strike, how)


async def blackout(strike: Strike) -> bool:
    """All nodes lose power, or all brokers, or two of one group."""
    bed = strike.bed
    rng = strike.rng
    brokers = strike.servers.brokers
    if bed.plan.mode in PAIRS:
        return await operator.blackout(strike)
    how = _power_or_os(strike)
    nodes = rng.choice((bed.nodes, bed.brokers, rng.sample(brokers, min(2, len(brokers)))))
    crashed = [bed.crash(node, how, strike.seconds * rng.random(), rng.choice(("none", None))) for node in nodes]
    return any(crashed)


async def wipe(strike: Strike) -> bool:
    """Of the voters and of the controllers, only one may be without its data."""
    bed = strike.bed
    faults = strike.faults
    node = strike.node
    if bed.plan.manual:
        return not has_the_only_copy(strike) and await _strike_a_pair(strike, "disk")
    if node in ("names", "proxy"):
        return False
    if node in bed.controllers:
        is_allowed = len(bed.controllers) > 1 and faults.wiped.isdisjoint(bed.controllers)
    elif bed.controllers:
        return await faults.strike_alone(node, "disk", strike.seconds)
    else:
        is_allowed = faults.wiped.isdisjoint(strike.servers.brokers) or await faults.make_whole()
    if is_allowed:
        faults.wiped.add(node)
    return is_allowed and bed.crash(node, "disk", strike.seconds)


def _power_or_os(strike: Strike) -> Stop:
    return strike.rng.choice(("power", "os"))


async def _strike_a_pair(strike: Strike, how: Stop) -> bool:
    if strike.node == strike.servers.master:
        return await operator.switch(strike, how)
    return strike.bed.crash(strike.node, how, strike.seconds)


async def _crash(strike: Strike, how: Stop) -> bool:
    """Now, or inside one of the next disk calls."""
    bed = strike.bed
    rng = strike.rng
    host = strike.bed.world.hosts[strike.node]
    if rng.random() >= 0.3 or host.dead:
        return bed.crash(strike.node, how, strike.seconds, rng.choice(("none", None)))
    _light_the_fuse(strike, how)
    if not strike.aimed:
        return False  # it counts when the fuse blows
    strike.faults.clients.send_soon()
    return await until(lambda: host.crashed, FUSE_S) or bed.crash(strike.node, how, strike.seconds)


def _light_the_fuse(strike: Strike, how: Stop) -> None:
    bed = strike.bed
    host = strike.bed.world.hosts[strike.node]

    async def crash() -> None:
        if not host.crashed:
            bed.sometimes["a crash inside a disk call"] += 1
            bed.crash(strike.node, how, strike.seconds)
            if not strike.aimed:
                strike.faults.struck[strike.kind] += 1

    def died() -> None:
        if not host.dead:
            host.dead = True
            bed.nursery.start_soon(crash)

    host.disk.fuse = strike.rng.randrange(1, 12)
    host.disk.on_death = died
