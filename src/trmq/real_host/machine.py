"""`RealHost`: this machine's disk, network, clock and random numbers."""

from __future__ import annotations

import os
import random
import socket
import struct
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import trio

from trmq.errors import ConfigError
from trmq.host import Address, Buffer, T

from . import time_service
from .descriptors import RealDescriptors
from .disk import RealDisk
from .forks import keep_from_children, notice_fork
from .limits import open_files_max
from .listener import RealListener
from .os_errors import listen_error_message
from .stream import RealStream, fast_stream
from .threads import NO_THREAD_AT_EXIT, unless_no_thread

BACKLOG = 4096


class RealHost:
    """This machine. Implements `host.Host`. `root` is the folder of its disk, which the first write creates."""

    def __init__(self, root: str | os.PathLike[str], *, name: str = "") -> None:
        notice_fork()
        self.name = name or socket.gethostname()
        self.disk = RealDisk(root)
        self.disk_meter = self.disk.meter
        self.descriptors = RealDescriptors()
        self.random = random.Random()
        self.process_id = os.getpid()
        self.boot_id = _boot_id()
        self._calculating: trio.CapacityLimiter | None = None

    async def probe_disk(self, log_folder: str) -> bool:
        return await self.disk.probe(log_folder)

    def step_clock(self) -> float:
        return time.perf_counter()

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def uptime_ms(self) -> int:
        if sys.platform == "linux":
            return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000  # it also counts while the machine sleeps
        else:
            return time.monotonic_ns() // 1_000_000

    def clock_is_synchronised(self) -> bool:
        return time_service.is_synchronised()

    def secret_bits(self, count: int) -> int:
        return random.SystemRandom().getrandbits(count)

    async def connect(self, address: Address) -> RealStream | trio.SocketStream:
        """Connect over TCP, IPv4 or IPv6, without Nagle's delay. Raises `OSError`."""
        ip, port = address
        notice_fork()
        try:
            with unless_no_thread():
                return fast_stream(await keep_from_children(partial(_open_stream, ip, port)))
        except UnicodeError as error:
            raise OSError(f"{ip!r} is not a valid host name: {error}") from error
        # `unless_no_thread` has left the block.
        raise OSError(f"{ip} cannot be looked up: no more threads can be started; raise the limit of processes (ulimit -u)")

    async def resolve(self, name: str) -> list[str]:
        notice_fork()  # this host may be older than the fork
        try:
            found = await trio.socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM)
        except (UnicodeError, RuntimeError) as error:  # no valid name, or no thread can be started
            raise OSError(f"{name!r} cannot be looked up: {error}") from error
        return list(dict.fromkeys(str(entry[4][0]) for entry in found))

    async def listen(self, address: Address, *, key: str = "listenPort") -> Sequence[RealListener]:
        """Listen on (ip, port); an empty ip is every IPv4 interface. Raises `ConfigError` naming the key to change."""
        ip, port = address
        if not 0 <= port <= 65535:  # getaddrinfo would take it modulo 65536
            raise ConfigError(f"{key} {port} is not a port: give a number from 0 to 65535")
        try:
            listeners = await trio.open_tcp_listeners(port, host=ip or "0.0.0.0", backlog=BACKLOG)
            return [RealListener(each.socket, self.descriptors) for each in listeners]
        except socket.gaierror as error:
            raise ConfigError(f"bindAddress {ip!r} cannot be resolved: give an address of this machine") from error
        except OSError as error:
            raise ConfigError(listen_error_message(ip, port, key, error)) from error

    def bound(self, listener: trio.abc.Listener[Any]) -> Address:
        assert isinstance(listener, RealListener)
        return _address(listener.socket.getsockname())

    def ends(self, stream: trio.abc.Stream) -> tuple[Address, Address]:
        """(local, peer) of a connected stream. Raises `OSError` when the peer is already gone."""
        assert isinstance(stream, RealStream | trio.SocketStream)
        return _address(stream.socket.getsockname()), _address(stream.socket.getpeername())

    def send_now(self, stream: trio.abc.Stream, data: Buffer) -> int:
        return stream.send_now(data) if isinstance(stream, RealStream) else 0

    def reset(self, stream: trio.abc.Stream) -> None:
        """Close the connection at once with a TCP reset, which discards its unsent bytes."""
        assert isinstance(stream, RealStream | trio.SocketStream)
        try:
            stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("hh" if os.name == "nt" else "ii", 1, 0))
        except OSError:  # closed already
            pass
        stream.socket.close()
        if isinstance(stream, RealStream):
            stream.mark_closed()

    async def calculate(self, work: Callable[[], T]) -> T:
        if self._calculating is None:
            self._calculating = trio.CapacityLimiter(os.cpu_count() or 1)
        return await trio.to_thread.run_sync(work, limiter=self._calculating)

    def memory_bytes(self) -> int:
        """The size of the machine's memory, or 4 GiB if the system does not tell it."""
        if sys.platform != "win32":
            with suppress(ValueError, OSError, AttributeError):
                return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        return 4 << 30

    def open_files_max(self) -> int:
        return open_files_max()

    def local_ip(self) -> str:
        """The address of the default route's interface, or loopback if there is none. Sends no packet."""
        for family, elsewhere in ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1")):
            try:
                with socket.socket(family, socket.SOCK_DGRAM) as sock:
                    sock.connect((elsewhere, 9))
                    return str(sock.getsockname()[0])
            except OSError:
                continue
        return "127.0.0.1"


class SteadyClock(trio.abc.Clock):
    """Trio's clock without its random offset. A server reads the time six times per message, and a direct call is twice as fast.

    It also runs under freezegun, which replaces `perf_counter` and `monotonic`, but not `clock_gettime`.
    """

    if sys.platform == "win32":
        current_time = staticmethod(time.perf_counter)
    else:
        current_time = staticmethod(partial(time.clock_gettime, time.CLOCK_MONOTONIC))

    def start_clock(self) -> None:
        pass

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - self.current_time()


async def _open_stream(host: str, port: int) -> trio.SocketStream:
    """Open a TCP connection, also while the interpreter shuts down.

    Trio looks a name up in a thread. If Python starts no thread because it is ending, the lookup blocks the event loop instead.
    """
    try:
        return await trio.open_tcp_stream(host, port)
    except RuntimeError as error:
        if str(error) != NO_THREAD_AT_EXIT:
            raise
    *others, last = [str(found[4][0]) for found in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]
    for ip in others:
        with suppress(OSError):
            return await trio.open_tcp_stream(ip, port)
    return await trio.open_tcp_stream(last, port)


def _boot_id() -> str:
    """The id that Linux gives each boot of the machine. It is empty on other systems."""
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return file.read().strip()
    except OSError:  # pragma: no cover - not Linux
        return ""


def _address(name: tuple[str, int]) -> Address:
    """The (ip, port) of a socket's name. An IPv4 address that is mapped into IPv6 gets its IPv4 form."""
    return name[0].removeprefix("::ffff:"), name[1]
