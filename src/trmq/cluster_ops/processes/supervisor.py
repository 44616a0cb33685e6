"""Starts the processes of a local cluster, restarts them when they die, and stops them in order.

A node reports on standard output that it is up. Its output goes to `FOLDER/NODE/log`, or to a `Listener`. Its standard input is a pipe
from this process. If this process dies, even by `kill -9`, the pipe closes and the node stops (`--end-with stdin`). Each node has its own
session, so Ctrl-C reaches only this process.
"""

from __future__ import annotations

import json
import logging
import math
import os
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Protocol

import attrs
import trio

from trmq.config.shape import ClusterShape
from trmq.errors import ConfigError, StoreLocked
from trmq.real_host import RealDisk
from trmq.real_host.children import out_of_reach_of_ctrl_c
from trmq.runtime.signals import Broadcast, Signal

from .nodes import PORT_STEP, NodePlan, wanted_ports

logger = logging.getLogger("trmq.cli")

# The shortest and the longest pause before a restart. The pause doubles after each start that fails.
RESTART_S = 2.0
RESTART_MAX_S = 30.0

STOP_GRACE_S = 15.0
PORT_TRIES_MAX = 1000
LOCK = "dev.lock"
TAIL_BYTES = 4096
"""How much of the end of a node's log is searched for its last error message."""
BOOTED = " boot success"
SETTLED = ("up", "down", "stopped")
"""The states of a node whose start is over, with or without success."""


@attrs.define
class NodeProcess:
    """A node and its latest process. `state` is waiting, starting, up, down or stopped.

    A node is down if its process has ended while the cluster runs, and stopped if it has ended during the cluster's stop.
    """

    node: NodePlan
    log: Path
    state: str = "waiting"
    process: trio.Process | None = None
    ended: str = ""
    """How its last process ended, in words for the user."""
    starts: int = 0
    came_up: bool = False
    """Its latest process has printed all its boot lines. This stays true after that process has ended."""
    boot_lines_heard: int = 0
    wanted: Signal = attrs.field(factory=Signal)
    """Ends the pause before a restart."""
    unsent: bytearray = attrs.field(factory=bytearray)
    """Lines for its standard input. They wait while the node is not up."""
    told: Signal = attrs.field(factory=Signal)
    """`unsent` has grown."""

    def tell(self, line: str) -> None:
        """Queue a line for the node's standard input. `trmq serve --groups` thus tells its brokers of a topic that one has created."""
        self.unsent += f"{line}\n".encode()
        self.told.set()

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()

    @property
    def pid(self) -> int | None:
        return self.process.pid if self.process is not None and self.state in ("starting", "up") else None


class Listener(Protocol):
    """Gets the lines of the nodes' standard output and standard error, in place of their log files."""

    def output(self, member: NodeProcess, line: str) -> None: ...

    def error(self, member: NodeProcess, line: str) -> None: ...


class Supervisor:
    """Runs one process for each node. With `restart`, a node that dies is started again after a pause.

    Use `async with supervisor.open()`, then `start`. Leaving the block stops all processes. Each change of state calls `on_change`.

    The task that supervises a node is shielded. It ends only after `stop`, when its process has ended.
    """

    def __init__(
        self,
        nodes: Sequence[NodePlan],
        folder: Path,
        restart: bool,
        on_change: Callable[[NodeProcess], None],
        listener: Listener | None = None,
    ) -> None:
        self.members = {node.name: NodeProcess(node, folder / node.name / "log") for node in nodes}
        self._restart = restart
        self._on_change = on_change
        self._listener = listener
        self._stopping = False
        self._nursery: trio.Nursery
        self._kill_now = trio.Event()
        self._command = own_command()  # once: the working folder may be removed later
        self._changed = Broadcast()

    @property
    def name_server(self) -> str:
        return self.members["namesrv"].node.address

    @property
    def brokers(self) -> list[NodeProcess]:
        return [member for member in self.members.values() if member.node.is_broker]

    @asynccontextmanager
    async def open(self, *, grace_s: float = STOP_GRACE_S, stop_together: bool = False) -> AsyncIterator[None]:
        """Open the block in which nodes can run, and stop them all at its end, also after a cancellation.

        A node is killed if its stop takes longer than `grace_s`. With `stop_together`, no rank waits for the stop of another.
        """
        async with trio.open_nursery() as self._nursery:
            try:
                yield
            finally:
                with trio.CancelScope(shield=True):
                    await self.stop(grace_s, together=stop_together)

    async def start(self, states: Collection[str] = SETTLED, dispensable: Collection[str] = ()) -> None:
        """Start the nodes rank by rank, and wait until those of each rank have one of `states`. By default, each is up or has died.

        A node whose name is in `dispensable` may be up or dead, whatever `states` says.
        """
        for rank in sorted({member.node.rank for member in self.members.values()}):
            begun = self.begin(rank)
            await self.until(partial(all_in, SETTLED, [member for member in begun if member.node.name in dispensable]))
            await self.until(partial(all_in, states, [member for member in begun if member.node.name not in dispensable]))

    def begin(self, rank: int) -> list[NodeProcess]:
        """Start the nodes of one rank, and return them at once."""
        mine = [member for member in self.members.values() if member.node.rank == rank]
        for member in mine:
            self._nursery.start_soon(self._supervise, member)
        return mine

    async def kill(self, name: str) -> None:
        """Send SIGKILL and wait until the process has ended."""
        member = self.members[name]
        if member.process is not None:
            member.process.kill()
            await self.until(lambda: member.state == "down")

    async def restart(self, name: str) -> None:
        """Start a dead node now; returns when it is up or dead again."""
        member = self.members[name]
        self._change(member, "waiting")
        member.wanted.set()
        await self.until(lambda: member.state in SETTLED)

    async def until(self, test: Callable[[], bool]) -> None:
        """Wait for a change of state that makes `test` true."""
        while not test():
            await self._changed.wait()

    def kill_on_stop(self) -> None:
        """Make `stop` kill the nodes instead of waiting for them."""
        self._kill_now.set()

    async def stop(self, grace_s: float = STOP_GRACE_S, *, together: bool = False) -> None:
        """End all processes, the last rank first, and wait for them."""
        self._stopping = True
        for member in self.members.values():
            member.wanted.set()  # wakes the task that waits to restart the node
        for rank in sorted({member.node.rank for member in self.members.values()}, reverse=True):
            async with trio.open_nursery() as nursery:
                for member in self.members.values():
                    if together or member.node.rank == rank:
                        nursery.start_soon(self._end, member, grace_s)

    async def _supervise(self, member: NodeProcess) -> None:
        """Run a node, and restart it until the cluster stops."""
        pause = RESTART_S
        with trio.CancelScope(shield=True):
            while not self._stopping:
                await self._run_once(member)
                pause = RESTART_S if member.came_up else min(pause * 2, RESTART_MAX_S)
                with trio.move_on_after(pause if self._restart else math.inf):
                    await member.wanted.wait()

    async def _run_once(self, member: NodeProcess) -> None:
        """Start the node's process and wait until it ends."""
        member.came_up = False
        member.boot_lines_heard = 0
        if not self._stopping:
            member.wanted.clear()
        try:
            process = await self._open_process(member)
        except (OSError, RuntimeError) as error:  # Trio forks in a new thread, which a limit of tasks refuses with RuntimeError
            # The node has never had a process. That error ends the command.
            if not member.starts:
                raise
            # A restart has failed: the lack of memory that has killed this node may also fail the fork. The other nodes must go on.
            member.ended = f"the operating system cannot start a new process: {error}"
            self._change(member, "stopped" if self._stopping else "down")
            return
        member.process = process
        if self._stopping:  # `stop` ran before the process existed
            process.terminate()
        member.starts += 1
        self._change(member, "starting")
        assert process.stdin is not None
        async with trio.open_nursery() as feeding:
            feeding.start_soon(self._feed, member, process.stdin)
            async with trio.open_nursery() as reading:
                reading.start_soon(read_lines, process.stdout, partial(self._heard, member))
                if self._listener is not None:
                    reading.start_soon(read_lines, process.stderr, partial(self._listener.error, member))
            await process.wait()
            feeding.cancel_scope.cancel()
        await process.stdin.aclose()
        member.ended = how_it_ended(process.returncode or 0, tail(member.log) if self._listener is None else "")
        self._change(member, "stopped" if self._stopping else "down")

    async def _open_process(self, member: NodeProcess) -> trio.Process:
        command = [*self._command, *member.node.arguments]
        with open_log(member.log) if self._listener is None else nullcontext(subprocess.PIPE) as log:
            options = out_of_reach_of_ctrl_c()
            options.update(env=member.node.environment, pass_fds=member.node.descriptors)
            return await trio.lowlevel.open_process(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, **options)

    def _heard(self, member: NodeProcess, line: str) -> None:
        """Pass a line of the node's output on, and watch for "boot success"."""
        if self._listener is not None:
            self._listener.output(member, line)
        else:
            with open_log(member.log) as log:
                log.write(f"{line}\n".encode())
        if BOOTED in line:
            member.boot_lines_heard += 1
        if member.boot_lines_heard == member.node.boot_lines and not member.came_up:
            member.came_up = True
            self._change(member, "up")

    async def _feed(self, member: NodeProcess, pipe: trio.abc.SendStream) -> None:
        """Write the lines of `tell` to the node's standard input, once it is up. If it dies during a write, its next process gets them."""
        await self.until(lambda: member.came_up)
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while True:
                if lines := bytes(member.unsent):
                    await pipe.send_all(lines)
                    del member.unsent[: len(lines)]
                await member.told.wait()

    async def _end(self, member: NodeProcess, grace_s: float) -> None:
        """Ask the node's process to stop, and wait for its end. Kill it after `grace_s`, or at `kill_on_stop`."""
        process = member.process
        if process is None or process.returncode is not None:
            return
        await ask_to_stop(process)
        with trio.move_on_after(grace_s):
            await first_of(process.wait, self._kill_now.wait)
        if process.returncode is None:
            process.kill()
            await process.wait()

    def _change(self, member: NodeProcess, state: str) -> None:
        member.state = state
        self._changed.notify_all()
        self._on_change(member)


async def ask_to_stop(process: trio.Process) -> None:
    """Begin the orderly stop of a node. Windows has no signal for that: its SIGTERM kills. There, the node gets the end of its input."""
    if sys.platform != "win32" and hasattr(signal, "SIGCONT"):
        process.send_signal(signal.SIGTERM)
        process.send_signal(signal.SIGCONT)  # a paused process cannot handle SIGTERM
    else:
        assert process.stdin is not None
        await process.stdin.aclose()


def own_command() -> list[str]:
    """The command `trmq`. Files in the working folder must not replace modules (-P), unless trmq itself comes from there."""
    return [sys.executable, *([] if Path(__file__).parents[3] == Path.cwd() else ["-P"]), "-m", "trmq"]


async def read_lines(pipe: trio.abc.ReceiveStream | None, take: Callable[[str], None]) -> None:
    """Call `take` with each line until the pipe ends, and close it."""
    assert pipe is not None
    rest = b""
    async with pipe:
        while data := await pipe.receive_some():
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                take(line.removesuffix(b"\r").decode(errors="replace"))
    if rest:
        take(rest.decode(errors="replace"))


def relay_log(name: str, line: str) -> None:
    """Write a node's log record into this process's log. Other text, such as a traceback, is logged as an error."""
    try:
        said = json.loads(line)
        level = logging.getLevelNamesMapping()[said["level"]]
        fields = {"name": said["logger"], "levelno": level, "levelname": said["level"], "msg": said["message"]}
    except (ValueError, KeyError, TypeError):
        logger.error("%s", line, extra={"group": name})
    else:
        logger.handle(logging.makeLogRecord(fields | {"exc_text": said.get("exception"), "group": name}))


def all_in(states: Collection[str], members: Sequence[NodeProcess]) -> bool:
    return all(member.state in states for member in members)


async def first_of(*waits: Callable[[], Awaitable[object]]) -> None:
    """Wait until the first of these functions returns."""

    async def wait(one: Callable[[], Awaitable[object]]) -> None:
        await one()
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for one in waits:
            nursery.start_soon(wait, one)


def open_log(path: Path) -> BinaryIO:
    path.parent.mkdir(parents=True, exist_ok=True)
    return open(path, "ab")


def how_it_ended(code: int, log_tail: str) -> str:
    """Describe the signal or the exit code, with the node's last error message."""
    if code < 0:
        try:
            return f"killed by {signal.Signals(-code).name}"
        except ValueError:
            return f"killed by signal {-code}"
    said = re.findall(r"^trmq: (.+)$", log_tail, re.MULTILINE) if code else []
    return f"exit code {code}" + (f": {said[-1]}" if said else "")


def tail(path: Path) -> str:
    """The last lines of a file."""
    try:
        with open(path, "rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
            return file.read().decode(errors="replace")
    except OSError:
        return ""


def take_folder(folder: Path) -> RealDisk:
    """Create the folder and lock it. Keep the returned disk for as long as the lock is needed. Raises `ConfigError`."""
    disk = RealDisk(folder)
    try:
        folder.mkdir(0o700, parents=True, exist_ok=True)
        disk.lock(LOCK)
    except StoreLocked as error:
        holder = str(error).partition(" holds ")[0]
        raise ConfigError(f"{holder} already runs a cluster in {folder}: stop it with Ctrl-C there, or give another --folder") from None
    except OSError as error:
        raise ConfigError(f"--folder {folder} cannot be used ({error.strerror}): give another one") from None
    return disk


async def choose_ports(shape: ClusterShape, base: int | None) -> dict[str, int]:
    """Choose the first port of each node, by name. With `base` the ports are fixed, and a port in use raises `ConfigError`."""
    found: dict[str, int] = {}
    shift = 0
    for name, port, count in wanted_ports(shape, base):
        if base is not None:
            taken = [each for each in range(port, port + count) if not await is_free(each)]
            if taken:
                raise ConfigError(f"--base-port {base}: port {taken[0]}, which {name} needs, is in use: give another one")
        else:
            for _ in range(PORT_TRIES_MAX):
                candidates = range(port + shift, port + shift + count)
                if all([each not in found.values() and await is_free(each) for each in candidates]):
                    break
                shift += PORT_STEP
            port += shift
            # A broker's shift also moves the later brokers. The name server's ports are in another range, so its shift does not.
            shift = shift if name != "namesrv" else 0
        found[name] = port
    return found


async def is_free(port: int) -> bool:
    """Whether a server could listen on this port of 127.0.0.1 now."""
    try:
        for listener in await trio.open_tcp_listeners(port, host="127.0.0.1"):
            await listener.aclose()
    except (OSError, OverflowError):
        return False
    return True
