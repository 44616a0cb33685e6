"""The faults of links, machines, disks and clocks. Each returns whether it struck."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from math import inf

import trio

from trmq.common.disk_meter import Work
from trmq.sim.disk import Dead
from trmq.sim.sockets import SimStream
from trmq_lab import bad_input
from trmq_lab.taps.network_tap import HA_PORT, NAMES_PORT, PORT, ROGUE_HOST
from trmq_lab.testbed.in_force import Fault
from trmq_lab.testbed.plan import LASTS_S
from trmq_lab.testbed.scripted import Strike
from trmq_lab.testbed.settings import CONTROLLER_PORT, PROXY_PORT, VOTE_PORT
from trmq_specs.elections import HEALS_S

HOUR_MS = 3_600_000
WRONG_BY_MS = (-HOUR_MS, -30_000, 30_000, HOUR_MS)
HELD_SHARE = 0.2
"""The share of log writes that also block on a slow disk."""

# --- links


def isolate(strike: Strike) -> bool:
    """From all servers, from the other brokers of its group, or from the controllers. Clients still reach it."""
    bed = strike.bed
    brokers = strike.servers.brokers if bed.plan.brokers > 1 or not strike.aimed else bed.nodes
    others = strike.rng.choice((bed.nodes, brokers, bed.controllers or bed.nodes))
    return _cut_links(strike, [(strike.node, other) for other in others if other != strike.node])


def cut(strike: Strike) -> bool:
    other = strike.rng.choice(_peers(strike) if strike.aimed else strike.servers.nodes)
    return _cut_links(strike, [(strike.node, other)] if other != strike.node else [])


def one_way(strike: Strike) -> bool:
    return _cut_links(strike, [(strike.node, other) for other in _peers(strike)], one_way_share=1.0)


def split(strike: Strike) -> bool:
    nodes = strike.bed.nodes
    side = strike.rng.sample(nodes, len(nodes) // 2)
    return _cut_links(strike, [(one, other) for one in side for other in nodes if other not in side])


def client_cut(strike: Strike) -> bool:
    """From some or all of the hosts that are no servers."""
    clients = _clients(strike)
    some = [client for client in clients if strike.rng.random() < 0.7] or clients
    strike.faults.in_force.lasts(strike.seconds, Fault("cut", (strike.node, *some)))
    return _cut_links(strike, [(strike.node, client) for client in some])


def no_names(strike: Strike) -> bool:
    """The name server sees the end of the connection, and drops the broker at once."""
    if strike.node not in strike.bed.brokers:
        return False
    strike.faults.cut(strike.node, "names", seconds=strike.seconds)
    strike.bed.world.net.reset(strike.node, "names")
    return True


def reset(strike: Strike) -> bool:
    strike.faults.in_force.passes(strike.node, "reset")
    if strike.aimed:
        others = [*_peers(strike), *_clients(strike)]
    else:
        others = strike.rng.sample([*strike.servers.nodes, "client"], strike.rng.choice((1, 3)))
    return sum(strike.bed.world.net.reset(strike.node, other) for other in others) > 0


def slow_link(strike: Strike) -> bool:
    """To one other host, or to all."""
    slow = strike.bed.slow
    node = strike.node
    rng = strike.rng
    others = [*_peers(strike), *_clients(strike)]
    delay_s = rng.choice((0.1, 0.5, 2.0))
    for other in rng.choice((others, [rng.choice(others)])):
        for link in (node, other), (other, node):
            slow[link] = delay_s
            strike.faults.in_force.lasts(strike.seconds, Fault("slow", link[:1], partial(slow.pop, link, None)))
    return True


def _peers(strike: Strike) -> list[str]:
    nodes = strike.bed.nodes if strike.node in strike.bed.shared else strike.servers.nodes
    return [node for node in nodes if node != strike.node]


def _clients(strike: Strike) -> list[str]:
    return [name for name in strike.bed.world.hosts if name not in strike.bed.ips and name != ROGUE_HOST]


def _cut_links(strike: Strike, links: Sequence[tuple[str, str]], one_way_share: float = 0.3) -> bool:
    is_one_way = strike.rng.random() < one_way_share
    is_inward = strike.rng.random() < 0.5
    for link in links:
        strike.faults.cut(*(link[::-1] if is_inward else link), seconds=strike.seconds, one_way=is_one_way)
    return bool(links)


async def garbage(strike: Strike) -> bool:
    """A stranger sends one entry of `bad_input` to each port of the node."""
    bed = strike.bed
    streams = 0
    for port in (PORT, HA_PORT, VOTE_PORT, NAMES_PORT, CONTROLLER_PORT, PROXY_PORT):
        if port in bed.world.hosts[strike.node].listeners:
            entries = bad_input.BAD_INPUTS["slaves" if port == HA_PORT else "clients"]
            data = strike.rng.choice(list(entries.values())).make(strike.rng)
            with suppress(OSError), trio.move_on_after(1):
                bed.nursery.start_soon(send_and_stay, await bed.dial(strike.node, port), data, 1 + strike.seconds)
                streams += 1
    if streams:
        strike.faults.in_force.passes(strike.node, "garbage")
    return streams > 0


async def send_and_stay(stream: SimStream, data: bytes, seconds: float) -> None:
    """Read until the server closes the connection, or until the time is over."""
    with suppress(OSError, trio.BrokenResourceError, Dead), trio.move_on_after(seconds):
        async with stream:
            await stream.send_all(data)
            while await stream.receive_some():
                pass


# --- machines


def pause(strike: Strike) -> bool:
    if not strike.bed.world.is_up(strike.node):
        return False
    strike.faults.pause(strike.node, strike.seconds)
    return True


def busy(strike: Strike) -> bool:
    """The process runs for some milliseconds at a time, and then waits for up to a second."""
    host = strike.bed.world.hosts[strike.node]
    scope = trio.CancelScope()
    if host.dead or host.paused:
        return False
    rng = strike.bed.world.rng(f"busy {strike.rng.random()}")

    async def stutter() -> None:
        with scope:
            while not (host.dead or scope.cancel_called):
                host.pause()
                await trio.sleep(rng.random() ** 2)
                host.resume()
                await trio.sleep(rng.random() * 0.02)

    def undo() -> None:
        scope.cancel()
        host.resume()

    strike.bed.nursery.start_soon(stutter)
    strike.lasts("busy", undo)
    return True


def descriptors(strike: Strike) -> bool:
    """The process can open no further file or socket."""
    host = strike.bed.world.hosts[strike.node]
    if strike.node not in strike.bed.serving:
        return False

    def undo() -> None:
        host.disk.handles = None
        host.exhaust_sockets(exhausted=False)

    host.disk.handles = host.disk.handles_open
    host.exhaust_sockets(exhausted=True)
    strike.lasts("descriptors", undo)
    return True


# --- clocks


def jump(strike: Strike) -> bool:
    clock = strike.bed.world.hosts[strike.node].clock
    clock.skew_ms = strike.rng.choice((-HOUR_MS, HOUR_MS))
    strike.lasts("jump", partial(setattr, clock, "skew_ms", 0))
    return True


def wrong_clock(strike: Strike) -> bool:
    """It stays wrong until all faults are healed. Only one clock may be."""
    hosts = strike.bed.world.hosts
    if any(host.clock.skew_ms for host in hosts.values()):
        return False
    set_skew = partial(setattr, hosts[strike.node].clock, "skew_ms")
    fault = Fault("jump", (strike.node,), undo=partial(set_skew, 0), renew=partial(set_skew, strike.rng.choice(WRONG_BY_MS)))
    fault.renew()
    strike.faults.in_force.lasts(inf, fault)
    return True


# --- disks


def slow_disk(strike: Strike) -> bool:
    return _delay_the_disk(strike, strike.rng.choice((0.2, 1.0, 4.0)), HELD_SHARE)


def slow_work(strike: Strike, work: Work | None = None, delay_s: float | None = None) -> bool:
    """Each call of one kind is slow, and the others are quick."""
    if strike.node not in strike.bed.brokers:
        return False
    strike.bed.slow_work(strike.node, work or strike.rng.choice(list(Work)), delay_s or strike.rng.choice((0.3, 2.0)))
    strike.lasts("slow-disk", partial(strike.bed.quick_disk, strike.node))
    return True


def hung_disk(strike: Strike) -> bool:
    return _delay_the_disk(strike, strike.seconds, held_share=1.0)


def _delay_the_disk(strike: Strike, delay_s: float, held_share: float) -> bool:
    bed = strike.bed
    if strike.node not in (*bed.brokers, *bed.controllers):
        return False
    bed.slow_disk(strike.node, delay_s, held_share)
    strike.lasts("slow-disk", partial(bed.quick_disk, strike.node))
    return True


def full(strike: Strike) -> bool:
    if strike.node not in strike.bed.brokers:
        return False
    strike.faults.fill_disk(strike.node, strike.seconds, strike.rng.choice((0, 300, 5000)))
    return True


def nearly_full(strike: Strike) -> bool:
    slaves = [node for node, broker in strike.servers.serving.items() if broker.is_slave]
    if not slaves:
        return False
    slave = strike.node if strike.node in slaves else strike.rng.choice(slaves)
    strike.faults.fill_disk(slave, strike.seconds, room=strike.bed.disk_of(slave).used // 7)
    return True


def write_fails(strike: Strike) -> bool:
    """The next write or fsync of the log fails with EIO."""
    bed = strike.bed
    node = strike.node
    if node not in bed.serving:
        return False
    op = strike.rng.choice(("write", "sync"))
    bed.failing_disks.add(bed.world.hosts[node])
    bed.log_fails(node, op)
    strike.lasts(f"{op}-fails", partial(bed.writes_work, node))
    strike.faults.clients.send_soon()
    return True


async def unreadable(strike: Strike) -> bool:
    """Reads of the log or the queues fail: at this node, or at a new master just before it derives its state from the log."""
    bed = strike.bed
    servers = strike.servers
    rng = strike.rng
    folders = rng.choice((("commitlog/",), ("consumequeue/",), ("commitlog/", "consumequeue/")))
    struck = trio.Event()
    spoiled = list[str]()

    def spoil(node: str) -> None:
        if not struck.is_set():
            struck.set()
            spoiled.extend(path for path in bed.disk_of(node).paths() if path.startswith(folders))
            if strike.aimed and not spoiled:  # the queues have no file yet
                spoiled.extend(path for path in bed.disk_of(node).paths() if path.startswith("commitlog/"))
            for path in spoiled:
                bed.disk_of(node).spoil(path, 0, 1 << 40)
            strike.faults.in_force.lasts(strike.seconds, Fault("read-fails", (node,), lambda: bed.disk_of(node).heal()))

    if rng.random() < 0.5 and (masters := servers.masters()):
        servers.before_master = spoil
        servers.crash(masters[0], "kill", rng.choice(LASTS_S))
        with trio.move_on_after(HEALS_S):
            await struck.wait()
    spoil(strike.node)
    return bool(spoiled)
