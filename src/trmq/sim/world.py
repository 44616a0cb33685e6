"""`World`: simulated hosts with their disks, network and clocks, all from one seed.

Each purpose has its own random generator, so a new draw in one place does not change the others. A `SimHost` is one *incarnation* of a
host: the time from a start to a crash. `crash` first disconnects disk and network, and then cancels the tasks. So their `finally` blocks
get `Dead` and change nothing, as after a power cut. `World.host(name)` returns the current incarnation, and boots one if needed:

    world = World(seed=7)
    nursery.start_soon(world.host("broker").run, serve)
    world.host("broker").crash("power")
    nursery.start_soon(world.host("broker").run, serve)

All hosts share Trio's monotonic time. Each host has its own wall clock, which may be wrong.
"""

from __future__ import annotations

import hashlib
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Literal

import trio

from trmq.common.disk_meter import DiskMeter
from trmq.errors import ConfigError
from trmq.host import Address, Buffer, T
from trmq.runtime.pacing import STEP_S
from trmq.sim import determinism
from trmq.sim.disk import Crash, Dead, SimDisk
from trmq.sim.net import SimNet
from trmq.sim.platter import Kept
from trmq.sim.sockets import Endpoint, SimListener, SimStream

START_MS = 1_700_000_000_000
RESERVED_FILES = RESERVED_SOCKETS = 16


class Clock:
    """The wall clock of a host, in milliseconds. It is off by `skew_ms` and runs at `rate` times the right speed (0: stopped)."""

    def __init__(self) -> None:
        self.skew_ms = 0
        self.is_synchronised = False
        """Whether the system reports that a time service keeps this clock right. It is independent of `skew_ms`."""
        self.slept_ms = 0
        self._rate = 1.0
        self._since = 0.0
        self._elapsed_ms = 0.0
        self.struck: Counter[str] = Counter()
        self._counted: object = None

    @property
    def rate(self) -> float:
        return self._rate

    @rate.setter
    def rate(self, rate: float) -> None:
        now = trio.current_time()
        self._elapsed_ms += (now - self._since) * 1000 * self._rate
        self._since = now
        self._rate = rate

    def sleep(self, ms: int) -> None:
        """Simulate that the machine was suspended for `ms`. Its wall clock and its uptime count that time, and Trio's clock does not."""
        self.skew_ms += ms
        self.slept_ms += ms

    def now_ms(self) -> int:
        # A wrong clock counts as a fault when a program reads it, and only once for each change of skew or rate.
        fault = (self.skew_ms, self._rate)
        if fault not in ((0, 1.0), self._counted):
            self._counted = fault
            self.struck["clock"] += 1
        return START_MS + self.skew_ms + int(self._elapsed_ms + (trio.current_time() - self._since) * 1000 * self._rate)


class World:
    """Everything outside the programs under test.

    `events` lists the traced events, and `fingerprint` is their hash. `struck` counts, per kind, the faults that a program really met,
    such as a cut that delayed bytes.
    """

    def __init__(self, seed: object) -> None:
        self.seed = seed
        self.hosts: dict[str, SimHost] = {}  # the latest incarnation of each
        self.events: list[tuple[float, str, object]] = []
        self._hash = hashlib.sha256()
        self.struck: Counter[str] = Counter()
        self.net = SimNet(self.hosts, self.rng, self.struck)

    def rng(self, name: str) -> random.Random:
        """A random generator for one purpose. It depends only on the seed and the name."""
        return random.Random(f"{name}/{self.seed}")

    def host(self, name: str, ip: str | None = None) -> SimHost:
        """Return the current incarnation of a host. Boots a new one if the host is new or has crashed. `ip` applies only to a new host."""
        last = self.hosts.get(name)
        if last is not None and not last.crashed:
            assert not last.dead, f"{name} was stopped by its disk's fuse: call crash() before starting it again"
            return last
        if last is None:
            ip = ip or f"10.0.0.{len(self.hosts) + 1}"
            assert all(other.ip != ip for other in self.hosts.values()), f"{ip} is taken"
            host = SimHost(world=self, name=name, ip=ip, incarnation=1, disk=SimDisk(rng=self.rng(f"disk {name}")), clock=Clock())
            host.clock.struck = host.disk.struck = self.struck
        else:
            host = SimHost(world=self, name=name, ip=last.ip, incarnation=last.incarnation + 1, disk=last.next_disk, clock=last.clock)
            host.boot_id = last.next_boot_id
        self.hosts[name] = host
        self.note(name, ("boot", host.incarnation))
        self.net.booted(name)
        self.net.wake()
        return host

    def is_up(self, name: str) -> bool:
        return self.net.is_up(name)

    def note(self, name: str, event: object) -> None:
        """Record an event with its time and its host."""
        entry = (round(trio.current_time(), 9) if trio.lowlevel.in_trio_run() else 0.0, name, event)
        self.events.append(entry)
        self._hash.update(repr(entry).encode())

    @property
    def fingerprint(self) -> str:
        return self._hash.hexdigest()


class SimDescriptors:
    """The simulated reserve of file descriptors, which a process frees during a shortage. Implements `host.Descriptors`."""

    def __init__(self, host: SimHost) -> None:
        self._host = host
        self._has_reserve = False

    def are_short(self) -> bool:
        disk = self._host.disk
        return self._host.sockets_exhausted or (disk.handles is not None and disk.handles_open >= disk.handles)

    def keep_reserve(self) -> None:
        self._has_reserve = True
        self._host.disk.handles_lent = self._host.sockets_lent = 0

    def lend_reserve(self, *, only_for_files: bool = False) -> None:
        if self._has_reserve:
            self._host.disk.handles_lent = RESERVED_FILES
            self._host.sockets_lent = 0 if only_for_files else RESERVED_SOCKETS


class SimHost(Endpoint):
    """One incarnation of a node. Implements `host.Host`."""

    def __init__(self, world: World, name: str, ip: str, incarnation: int, disk: SimDisk, clock: Clock) -> None:
        super().__init__(name, ip)
        self.world = world
        self.incarnation = incarnation
        self.clock = clock
        self.disk = disk
        self.next_disk = disk
        """The disk that the next incarnation gets. `crash` sets it."""
        self.descriptors = SimDescriptors(self)
        self.random = world.rng(f"host {name} {incarnation}")
        self._pace_random = world.rng(f"pace {name} {incarnation}")
        self._worked_s = 0.0
        self._stalls = world.rng("stalls").random() < 1 / 8
        self.process_id = 1000 + incarnation
        self.boot_id = self.next_boot_id = f"{name}-{incarnation}"
        self.crashed = False  # `crash` was called; a disk's fuse sets only `dead`
        self.paused: Callable[[], None] | None = None
        """While the host is paused, the function that resumes its tasks."""
        self._scope = trio.CancelScope()
        disk.on_death = self._die

    def __repr__(self) -> str:
        return f"<SimHost {self.name} {self.ip} #{self.incarnation}{' dead' if self.dead else ''}>"

    # --- running and crashing

    async def run(self, main: Callable[[SimHost], Awaitable[object]]) -> None:
        """Run a program until it ends or the host crashes."""
        determinism.RUNS_ON.set(self)
        with self._scope:
            try:
                await main(self)
            except* Dead:
                assert self.dead

    def _die(self) -> None:
        self.dead = True

    def crash(self, how: Crash | Literal["disk"] = "kill", *, kept: Kept | None = None) -> None:
        """End this incarnation: disconnect its disk and network, then cancel its tasks.

        * "kill": the operating system survives. Peers see closed connections, and the page cache stays. Unlike a real system, it does not
          refuse new connections: they wait for the next incarnation.
        * "os", "power": peers see nothing. `kept` chooses which unsynced writes survive (None: random).
        * "disk": like "power", and the next incarnation has an empty disk.
        """
        if self.crashed:
            return
        self.world.note(self.name, ("crash", how))
        self.dead = self.crashed = True
        rng = self.world.rng(f"crash {self.name} {self.incarnation}")
        self.next_boot_id = self.boot_id if how == "kill" else f"{self.name}-{self.incarnation + 1}"
        self.next_disk = self.disk.crash("power" if how == "disk" else how, rng, kept=kept)
        if how == "disk":
            self.next_disk = SimDisk(rng=self.world.rng(f"disk {self.name} {self.incarnation}"))
            self.next_disk.struck = self.world.struck
        self.world.net.unplug(self, silently=how != "kill")
        self._scope.cancel()
        self.resume()

    def pause(self) -> None:
        """Stop the program, like SIGSTOP. Its operating system still receives data, and time continues."""
        self.paused = self.paused or determinism.hold_back(self)

    def resume(self) -> None:
        """Continue the program, like SIGCONT."""
        if self.paused is not None:
            self.paused()
            self.paused = None

    # --- host.Host

    @property
    def disk_meter(self) -> DiskMeter:
        return self.disk.meter

    async def probe_disk(self, log_folder: str) -> bool:
        return await self.disk.probe(log_folder)

    def step_clock(self) -> float:
        """Return the clock by which long loops measure their steps. Work takes no simulated time, so each call advances this clock.

        A loop then ends its step after about 32 items. With an eighth of the seeds, the clock also jumps at random and ends steps earlier.
        """
        self._worked_s += 2 * STEP_S if self._stalls and self._pace_random.random() < 1 / 8 else STEP_S / 30
        return self._worked_s

    def wall_ms(self) -> int:
        return self.clock.now_ms()

    def uptime_ms(self) -> int:
        return int(trio.current_time() * 1000) + self.clock.slept_ms

    def clock_is_synchronised(self) -> bool:
        return self.clock.is_synchronised

    def secret_bits(self, count: int) -> int:
        return self.random.getrandbits(count)

    async def connect(self, address: Address) -> SimStream:
        return await self.world.net.connect(self, address)

    async def resolve(self, name: str) -> list[str]:
        await trio.lowlevel.checkpoint()
        return self.world.net.resolve(name)

    async def listen(self, address: Address, *, key: str = "listenPort") -> Sequence[SimListener]:
        await trio.lowlevel.checkpoint()
        self.alive()
        port = address[1] or self.free_port()
        if port in self.listeners:
            raise ConfigError(f"port {port} is in use on {self.name}: set {key} to a free port")
        ip = self.ip if address[0] in ("", "0.0.0.0", "::") else address[0]
        listener = self.listeners[port] = SimListener(self, (ip, port))
        return [listener]

    def bound(self, listener: trio.abc.Listener[trio.abc.Stream]) -> Address:
        assert isinstance(listener, SimListener)
        return listener.address

    def ends(self, stream: trio.abc.Stream) -> tuple[Address, Address]:
        assert isinstance(stream, SimStream)
        return stream.local, stream.remote

    def send_now(self, stream: trio.abc.Stream, data: Buffer) -> int:
        assert isinstance(stream, SimStream)
        return stream.send_now(data)

    def reset(self, stream: trio.abc.Stream) -> None:
        assert isinstance(stream, SimStream)
        stream.abort()

    async def calculate(self, work: Callable[[], T]) -> T:
        await trio.lowlevel.checkpoint()
        self.alive()
        return work()

    memory = 1 << 30

    def memory_bytes(self) -> int:
        return self.memory

    open_files = 1 << 20

    def open_files_max(self) -> int:
        return self.open_files

    def local_ip(self) -> str:
        return self.ip

    def trace(self, event: object) -> None:
        self.alive()
        self.world.note(self.name, event)
