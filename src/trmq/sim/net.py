"""A simulated network that behaves only as TCP can.

A connection is two `Pipe`s. Each delivers its bytes in order and once, delayed and split at any byte. Bytes are lost only when the
connection breaks. Different connections have no common order. The receiver itself waits for the next piece, so an idle connection needs
no task.

The faults are `delay`, `split`, `cut`, `clog`, `reset`, `refused` and `drop_after`. A `Tap` observes the traffic. A killed host closes
its connections, as its operating system would. A host that loses power sends nothing: its peers get a reset when they write to its next
incarnation.
"""

from __future__ import annotations

import errno
import random
from collections import Counter
from collections.abc import Callable, Mapping

import trio
from trio.lowlevel import ParkingLot, checkpoint

from trmq.host import Address
from trmq.sim.pipe import Links, Pipe
from trmq.sim.sockets import Endpoint, SimStream

CONNECT_TIMEOUT = 127.0
"""Seconds until an unanswered connect fails. This is Linux's default."""


class SimNet(Links):
    """Opens connections over the links between hosts, and injects faults. `new_rng(name)` returns a seeded random generator."""

    def __init__(self, hosts: Mapping[str, Endpoint], new_rng: Callable[[str], random.Random], struck: Counter[str]) -> None:
        super().__init__(lambda name: name in hosts and not hosts[name].dead, struck)
        self._hosts = hosts
        self._new_rng = new_rng
        self.refused: set[Address] = set()
        """Connects to these addresses are refused, even if a server listens there."""
        self.names: dict[str, list[str]] = {}
        """Further host names and their ips. A connection goes to the first ip."""
        self.half_open: list[SimStream] = []
        """The connection ends of hosts that have lost power and have not restarted yet. Their peers were not told."""
        self._healed = ParkingLot()
        """Connects wait here while their link is blocked or their target is down."""
        self._count = 0

    # --- faults

    def cut(self, source: str, target: str, *, one_way: bool = False) -> None:
        """Hold back the bytes from `source` to `target` until `heal`. Unless `one_way`, also those in the other direction."""
        self.cuts.add((source, target))
        if not one_way:
            self.cuts.add((target, source))

    def clog(self, name: str) -> None:
        """Hold back all traffic from and to this host until `heal`. Then it all arrives at once."""
        self.clogged.add(name)

    def heal(self, one: str | None = None, other: str | None = None) -> None:
        """Remove cuts and clogs: all of them, those of one host, or the cuts between two hosts."""
        if one is None:
            self.cuts.clear()
            self.clogged.clear()
        elif other is None:
            self.cuts = {cut for cut in self.cuts if one not in cut}
            self.clogged.discard(one)
        else:
            self.cuts -= {(one, other), (other, one)}
        for stream in self._streams():
            stream._in.wake()
        self._healed.unpark_all()

    def reset(self, one: str, other: str) -> int:
        """Reset every connection between two hosts, and return their number."""
        streams = [s for s in self._streams() if s._in.name in {(one, other), (other, one)}]
        for stream in streams:
            stream.reset("connection reset")
        return len({frozenset((s.local, s.remote)) for s in streams})

    def drop_after(self, source: str, target: str, count: int) -> None:
        """Break the open connections from `source` to `target`, or else the next one, when `target` has read `count` more bytes."""
        pipes = [s._in for s in self._streams() if s._in.name == (source, target)]
        for pipe in pipes:
            pipe.drop_after = count
            pipe.wake()
        if not pipes:
            self._drops[source, target] = count

    def _streams(self) -> list[SimStream]:
        """Every end that is open and not broken."""
        return [stream for host in self._hosts.values() for stream in list(host.streams) if not stream._in.broken]

    def unplug(self, host: Endpoint, *, silently: bool) -> None:
        """Close the sockets of a crashed host. After a power cut this happens `silently`: the peers are not told."""
        for listener in list(host.listeners.values()):
            listener.shut()
        for stream in list(host.streams):
            if silently:
                self.half_open.append(stream)
                stream.fall_silent()
            else:
                stream.hang_up()
        host.streams.clear()

    def booted(self, name: str) -> None:
        """Note that a host has restarted. It resets those of its old connections on which the peer has sent data or has closed."""
        stale = [stream for stream in self.half_open if stream._host.name == name]
        self.half_open = [stream for stream in self.half_open if stream._host.name != name]
        for stream in stale:
            if stream._in.size or stream._in.eof is not None:
                stream.reset("reset by a host that restarted")

    # --- connecting

    def resolve(self, name: str) -> list[str]:
        """The ips of a host name. Raises `OSError` for an unknown name."""
        if self.names.get(name):
            return list(self.names[name])
        if name in self._hosts:
            return [self._hosts[name].ip]
        raise OSError(f"{name}: name or address not known")

    def find(self, asking: Endpoint, ip: str) -> str:
        """The name of the host at an address, which is an ip, a host name, or the loopback of `asking`.

        Raises `OSError` if there is none.
        """
        if ip in ("127.0.0.1", "localhost"):
            return asking.name
        for host in self._hosts.values():
            if ip in (host.ip, host.name):
                return host.name
        raise OSError(f"{ip}: name or address not known")

    async def connect(self, host: Endpoint, address: Address) -> SimStream:
        """Connect as TCP does: the target refuses, accepts into its backlog, or does not answer. Raises `OSError`."""
        await checkpoint()
        host.alive()
        if not host.take_socket():
            raise OSError(errno.EMFILE, "too many open files")
        if address[0] in self.names:
            address = self.resolve(address[0])[0], address[1]
        target = self.find(host, address[0])
        there = (host.name, target)
        back = (target, host.name)
        rng = self._new_rng(f"connect {there} {self._count}")
        self._count += 1
        with trio.move_on_after(CONNECT_TIMEOUT):
            await trio.sleep(self.delay_of(there, rng) + self.delay_of(back, rng))
            self.hold(there)
            self.hold(back)
            while self.blocks(there) or self.blocks(back) or not self.is_up(target):
                await self._healed.park()
            return self._establish(host, target, address)
        raise TimeoutError(errno.ETIMEDOUT, f"no answer from {address[0]}:{address[1]}")

    def _establish(self, host: Endpoint, target: str, address: Address) -> SimStream:
        """Make the two pipes of a connection, give one end to the target's listener, and return the other end.

        Raises `ConnectionRefusedError` if no listener takes the connection.
        """
        there = (host.name, target)
        back = (target, host.name)
        listener = self._hosts[target].listeners.get(address[1])
        host.alive()
        if listener is None or address in self.refused or listener.full or not listener.serves(host):
            raise ConnectionRefusedError(errno.ECONNREFUSED, f"connection to {address[0]}:{address[1]} refused")
        mine = host.ip if address[0] != "127.0.0.1" else "127.0.0.1"
        local = (mine, host.free_port())
        remote = (address[0] if address[0] != target else listener.host.ip, address[1])
        out = Pipe(self, *there, self._new_rng(f"pipe {there} {self._count}"), (local, remote))
        incoming = Pipe(self, *back, self._new_rng(f"pipe {back} {self._count}"), (remote, local))
        if self.tap is not None:
            self.tap.opened(out, incoming)
        listener.offer(SimStream(listener.host, out, incoming, remote, local))
        return SimStream(host, incoming, out, local, remote)

    def wake(self) -> None:
        """Let the waiting connects check again."""
        self._healed.unpark_all()
