"""`trmq dev`: a local cluster with one process per node, for development and for trying failures."""

from __future__ import annotations

import os
import signal
import sys
from collections import deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, Literal

import trio

from trmq.cli.base.common import folder_of, pairs_of
from trmq.cli.base.exit_codes import EXIT_INTERRUPTED, EXIT_USAGE
from trmq.cli.base.options import Settings, Switch
from trmq.cli.base.session import stop_signals
from trmq.cli.servers.console_process import console_node
from trmq.cli.servers.own_console import checked_console
from trmq.cli.servers.server_options import parse_options
from trmq.client import Client, connect
from trmq.cluster_ops.processes.nodes import RELAY, NodePlan, plan
from trmq.cluster_ops.processes.supervisor import NodeProcess, Supervisor, choose_ports, take_folder
from trmq.config import load_broker
from trmq.config.shape import ClusterShape, Mode, usual_slaves
from trmq.errors import ConfigError, TrmqError
from trmq.grpc import check_installed
from trmq.real_host import RealHost, environment_credentials

from .dev_table import SAMPLE_S, BrokerStatus, event_line, problems_of, rows_of, watch

EVENTS_MAX = 8
KILL = "taskkill /F /PID" if sys.platform == "win32" else "kill -9"


def dev(
    *,
    groups: int = 1,
    slaves: int | None = None,
    mode: Mode = "manual",
    role: Literal["sync_master", "async_master"] = "sync_master",
    base_port: int | None = None,
    grpc_port: int | None = None,
    remoting_port: int | None = None,
    console: bool = False,
    console_port: int | None = None,
    console_allow_changes: bool = False,
    console_allow_deletions: bool = False,
    console_read_only: bool = False,
    folder: Path | None = None,
    flush: Literal["sync", "async"] = "sync",
    restart: Switch = True,
    set: Settings = None,
) -> int:
    """Run a cluster on this machine until Ctrl-C: a process for the name server and for each broker, with a live table.

    If you kill a process, the table shows it, and the process is restarted. The data is kept for the next run.

    Example: trmq dev
    Example: trmq dev --groups 2 --slaves 2 --role async_master
    Example: trmq dev --mode raft

    Parameters
    ----------
    groups
        Broker groups, named a, b, c ...
    slaves
        Slaves of each group. Default: 1, or 2 if the master is elected.
    mode
        Who chooses the master. manual: an operator. controller: a controller process. raft: the brokers vote.
    role
        Role of the masters (brokerRole).
    base_port
        Port of the name server; brokers take PORT+10, PORT+20, ... Default: free ports from 9876 and 10911 on.
    grpc_port
        Also run a proxy for the gRPC clients of RocketMQ 5 on this port, usually 8081.
    remoting_port
        Also run a proxy that remoting clients use as their name server, for transparent failover. Usually 9900.
    console
        Also run the web console, at http://127.0.0.1:8080.
    console_port
        Like --console, on another port.
    console_allow_changes
        Like --console; visitors may change topics, consumer groups, offsets and masters, even if the brokers have no users.
    console_allow_deletions
        Like --console-allow-changes; visitors may also purge and delete topics, and change their retention.
    console_read_only
        Like --console; the console refuses every change, also sending.
    folder
        Directory for the data and logs of all nodes. Default: ./trmq-dev, or ./trmq-dev-MODE if the master is elected.
    flush
        Answer a send before (async) or after (sync) it is on disk (flushDiskType). Applies to masters and slaves.
    restart
        Restart a node when it dies.
    set
        Any other setting of the brokers, as KEY=VALUE; may be repeated.
    """
    shape = ClusterShape(groups, usual_slaves(mode) if slaves is None else slaves, role, flush, pairs_of(set), mode)
    if grpc_port is not None:
        check_installed()
    for option, port in (("--grpc-port", grpc_port), ("--remoting-port", remoting_port)):
        if port is not None and not 0 < port <= 65535:
            raise ConfigError(f"{option} {port}: give a port from 1 to 65535, because the proxy must have the same port after a restart")
    web = checked_console(console, console_port, console_read_only, console_allow_changes, console_allow_deletions)
    here = folder_of(folder or default_folder(mode))

    async def main() -> list[int]:
        ports = await choose_ports(shape, base_port)
        nodes = plan(shape, here, ports, grpc_port, remoting_port)
        if web is not None:
            flags = parse_options("serve", next(node for node in nodes if node.is_broker).arguments[1:]).flags
            nodes.append(console_node(web.port, load_broker(environment=os.environ, flags=flags).config, nodes[0].address, *web.arguments))
        screen = Screen(nodes, here, sys.stdout.isatty())
        supervisor = Supervisor(nodes, here, restart, screen.tell)
        screen.supervisor = supervisor
        scope = trio.CancelScope()
        async with stop_signals(partial(end_on_signal, scope, supervisor)) as signals:
            with screen:
                async with supervisor.open():
                    with scope:
                        await run(supervisor, screen)
        return signals

    lock = take_folder(here)
    received = trio.run(main)
    del lock
    return EXIT_INTERRUPTED if received[:1] == [signal.SIGINT] else 0


def default_folder(mode: Mode) -> Path:
    """The folder of the stores without `--folder`. Each mode has its own.

    A store can move to another mode only by steps in the right order. In a shared folder, the third store of an earlier run could win an
    election with an old log.
    """
    return Path("trmq-dev" if mode == "manual" else f"trmq-dev-{mode}")


def end_on_signal(scope: trio.CancelScope, supervisor: Supervisor, received: list[int]) -> None:
    """React to SIGINT or SIGTERM. The first signal stops the cluster in order. A further Ctrl-C kills the nodes."""
    if len(received) > 1 and received[-1] == signal.SIGINT:
        supervisor.kill_on_stop()
    scope.cancel()


async def run(supervisor: Supervisor, screen: Screen) -> None:
    """Start all nodes and watch them. Raises `ConfigError` if a node refuses its configuration."""
    async with (
        connect(supervisor.name_server, host=RealHost(screen.folder), credentials=environment_credentials()) as mq,
        trio.open_nursery() as nursery,
    ):
        for broker_name in sorted({member.node.broker_name for member in supervisor.brokers}):
            group = {name: member for name, member in supervisor.members.items() if member.node.broker_name == broker_name}
            nursery.start_soon(watch, mq, group, screen.statuses)
        nursery.start_soon(screen.keep_fresh)
        await supervisor.start()
        for member in supervisor.members.values():
            if member.state == "down" and member.process is not None and member.process.returncode == EXIT_USAGE:
                raise ConfigError(f"{member.node.name} does not start: {member.ended}")
        await retire_unplanned(mq, {member.node.broker_name for member in supervisor.brokers})
        screen.started()
        await trio.sleep_forever()


async def retire_unplanned(mq: Client, planned: Collection[str]) -> None:
    """Make the name server forget the broker groups that are down and not `planned` for this run.

    An earlier run in this folder may have had more groups. Their stores stay, but no command should wait for them.
    """
    with suppress(TrmqError):  # the screen shows a name server that is down
        roster = await mq.admin.name_servers.roster()
        for name in roster.down():
            if name not in planned:
                await mq.admin.name_servers.forget(roster.groups[name])


class Screen:
    """A live table with the latest events below it. Without a terminal, it prints only the events."""

    def __init__(self, nodes: Sequence[NodePlan], folder: Path, live: bool) -> None:
        self.folder = folder
        self.statuses = {node.name: BrokerStatus() for node in nodes if node.is_broker}
        self.supervisor: Supervisor
        """Set after the constructor, because the supervisor is made with this screen's `tell`."""
        self._events: deque[str] = deque(maxlen=EVENTS_MAX)
        self._is_live = live
        self._live: Any = None

    def __enter__(self) -> None:
        if self._is_live:
            from rich.live import Live

            self._live = Live(auto_refresh=False)
            self._live.start()

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self.draw()
            self._live.stop()

    def tell(self, member: NodeProcess) -> None:
        """Show that a node's state has changed."""
        line = f"{datetime.now():%H:%M:%S} {event_line(member)}"
        if self._live is None:
            print(line, flush=True)
        else:
            self._events.append(line)
            self.draw()

    def started(self) -> None:
        """Print the hints once, when the cluster has started. The live table shows them all the time instead."""
        if self._live is None:
            print("\n".join(hints(self.supervisor, self.folder)), flush=True)

    async def keep_fresh(self) -> None:
        """Draw the live table again at intervals, until cancelled."""
        while True:
            if self._live is not None:
                self.draw()
            await trio.sleep(SAMPLE_S)

    def draw(self) -> None:
        from rich.console import Group
        from rich.text import Text

        from trmq.cli.base.output import table

        rows = rows_of(self.supervisor, self.statuses)
        below = "\n".join(
            [*problems_of(self.supervisor, self.statuses), "", *hints(self.supervisor, self.folder), "", *self._events]
        ).lstrip("\n")
        self._live.update(Group(table(rows), Text(below, overflow="ellipsis", no_wrap=True)), refresh=True)


def hints(supervisor: Supervisor, folder: Path) -> list[str]:
    """Hints on how to connect, experiment and stop."""
    return [
        f"connect   name server {supervisor.name_server}; in a shell: export NAMESRV_ADDR={supervisor.name_server}",
        *(f"gRPC      endpoint {member.node.address}" for name, member in supervisor.members.items() if name == "proxy"),
        *(
            f"proxy     give applications the name server {member.node.address}"
            for name, member in supervisor.members.items()
            if name == RELAY
        ),
        *(f"console   http://{member.node.address}" for name, member in supervisor.members.items() if name == "console"),
        f"try       {KILL} PID of any node; trmq ha status; trmq bench send",
        f"stop      Ctrl-C; data and logs are in {folder}/NODE",
    ]
