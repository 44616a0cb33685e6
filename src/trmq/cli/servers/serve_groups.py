"""`trmq serve --groups N`: runs a broker process for each of N groups, so that one command uses N cores.

This process supervises them, writes their log, and runs the name server unless the user names one, and the proxy for remoting
clients. It imports broker code only to check definitions. Group 1 is the broker of a plain `trmq serve`, with its name, ports and store.
In a replicated mode, each machine runs the command, and has one broker of each group. The supervisors do not talk to each other.

A whole machine (`machineName`) always has a name server and a console. Its proxies have a process of their own, which outlives each broker.
"""

from __future__ import annotations

import logging
import sys
from argparse import Namespace
from functools import partial

import attrs
import trio

from trmq.cli.base.group_stores import log_inside, log_of, refuse_to_hide_groups, store_of, stored_groups
from trmq.cli.start.certificate_log import warn_of_certificate_end
from trmq.cli.start.own_machine import NameWatch, refuse_other_machine
from trmq.cli.start.peers import check_surroundings
from trmq.cluster_ops.processes.nodes import MACHINE_PROXY, PROXY_METRICS_STEP, NodePlan, name_of
from trmq.cluster_ops.processes.supervisor import BOOTED, STOP_GRACE_S, NodeProcess, Supervisor, first_of
from trmq.common.store_layout import GROUPS
from trmq.config import BrokerConfig, Loaded
from trmq.config.machine import GROUPS_MAX
from trmq.errors import ConfigError
from trmq.real_host import RealHost, raise_file_limit, usable_cores
from trmq.real_host.systemd import notify_started
from trmq.remoting import server_budget

from .garbage import settle_memory
from .group_keys import group_keys, ports_of, refuse_port_conflicts, surroundings
from .outcome import Outcome
from .own_console import OwnConsole, own_console, run_console
from .own_definitions import own_definitions
from .own_namesrv import own_name_server, start_name_server
from .own_relay import drain_before_brokers, own_relay, relay_line
from .running import report_keys, run_until_signal
from .server_options import WITH_NAMESRV, WITHOUT_NAMESRV
from .siblings import CREATED
from .spread import spread_settings
from .worker_reports import REPORT, Watchdog

logger = logging.getLogger("trmq.cli")

GRPC_DRAIN_S = 10.0
"""A broker that is to stop first lets its gRPC endpoint finish, within this time."""

# The keys of the two proxies in `Groups._boot_lines`. No broker's name has a space.
GRPC = "gRPC proxy"
RELAY = "remoting proxy"


def serve_groups(options: Namespace, loaded: Loaded[BrokerConfig]) -> int:
    """Check the configuration, then run the broker groups until a signal comes or a process cannot start. Returns the exit code."""
    count = max(1, loaded.config.broker_groups) if options.groups is None else group_count(options.groups, loaded.config)
    refuse_conflicts(loaded, options, count)
    namesrv_port = own_name_server(loaded, options.namesrv_port)
    refuse_port_conflicts(loaded.config, count, namesrv_port)
    refuse_to_hide_groups(loaded.config, count)
    # This only checks the file. Each broker applies the definitions itself.
    own_definitions(loaded.config)
    console = own_console(options, loaded.config, namesrv_port)
    report_keys(loaded)
    groups = Groups(loaded.config, options, count)
    code = run_until_signal(partial(groups.run, namesrv_port, console), options)
    return groups.outcome.finish(code)


def group_count(word: str, config: BrokerConfig) -> int:
    """Parse the value of `--groups`. `auto` is one group for each core, but at least the groups that have a store. Raises `ConfigError`."""
    if word == "auto":
        return min(max([usable_cores(), *stored_groups(config)]), GROUPS_MAX)
    if not (word.isdecimal() and len(word) < 10 and 1 <= int(word) <= GROUPS_MAX):
        raise ConfigError(f"--groups {word}: give a number from 1 to {GROUPS_MAX}, or auto for one group on each core")
    return int(word)


def refuse_conflicts(loaded: Loaded[BrokerConfig], options: Namespace, count: int) -> None:
    """Raise `ConfigError` if the configuration file or the place of the commit log does not suit `--groups`."""
    config = loaded.config
    if options.config is not None and (not options.config.is_file() or options.config.is_relative_to("/dev/fd")):
        raise ConfigError(f"each broker of --groups reads {options.config} at its start, so it must be a regular file: save it to disk")
    log = log_of(config)
    others = store_of(config) / GROUPS
    # The operator has put group 1's log outside the store. The further groups would silently write their logs to the store's disk.
    if count > 1 and (log.is_symlink() or log_inside(config) is None) and not others.exists():
        raise ConfigError(
            f"{log} is a link, but the additional broker groups would keep their commit logs in {others}, on the disk of the data "
            "directory: create that directory to accept this, or make it a link to another disk"
        )


def plan_groups(config: BrokerConfig, options: Namespace, count: int, own_namesrv: str | None) -> list[NodePlan]:
    """Plan the command line and the start order of each group's broker. `own_namesrv` is the name server to pass to them, if any.

    Each broker reads the user's file, environment and flags itself. Group 1 starts first: if it cannot, no further store is made. A whole
    machine starts all groups at once, or a new cluster would look healthy with its first group alone.
    """
    first_name = config.broker_name or RealHost(store_of(config)).name
    shared = ["serve", "--supervised", WITH_NAMESRV if own_namesrv else WITHOUT_NAMESRV, *_child_options(options)]
    # One broker serves gRPC, unless the machine's proxy does. If all masters are here, that broker starts last: while only some groups
    # are up, a message group would get another queue. If the masters may be on other machines, group 1 serves gRPC. The order here does
    # not matter then, and the last group may be a new one that still waits for those machines.
    grpc_number = None if config.is_machine else 1 if config.elects or config.is_slave else count
    nodes = []
    for number in range(1, count + 1):
        name = name_of(first_name, number)
        ports = ports_of(config, number)
        own: dict[str, object] = {"namesrvAddr": own_namesrv} if own_namesrv else {}
        # The supervisor or the machine's proxy serves the remoting port, so no broker may open it.
        if config.remoting_listen_port >= 0:
            own |= {"remotingListenPort": -1, "remotingAccessAddr": ""}
        own |= group_keys(config, first_name, number) | spread_settings(config, number, count)
        # Only the first groups create the application's user. This one gets its users from `trmq cluster add`.
        if number > config.init_application_groups > 0:
            own["initApplicationGroups"] = 0
        rank = 1 if config.is_machine else min(number, 2)
        boot_lines = 1
        if config.grpc_server_port >= 0 and number != grpc_number:
            own["grpcServerPort"] = -1
        elif config.grpc_server_port >= 0:
            rank = min(number, 3)
            boot_lines = 2
        keys = [f"--set={key}={value}" for key, value in (options.flags | own).items()]
        # Group 1's broker compares the number of groups with that of the other machines.
        keys += [f"--groups={count}"] if number == 1 else []
        nodes.append(
            NodePlan(
                name,
                role=config.broker_role,
                port=ports["listenPort"],
                rank=rank,
                arguments=(*shared, *keys),
                broker_name=name,
                boot_lines=boot_lines,
            )
        )
    return nodes


def plan_proxy(config: BrokerConfig, options: Namespace) -> list[NodePlan]:
    """Plan the proxy process of a whole machine. The list is empty if this is no whole machine, or both proxy ports are switched off."""
    ports = [port for port in (config.remoting_listen_port, config.grpc_server_port) if port >= 0]
    if not (config.is_machine and ports):
        return []
    # The proxy reads the same file as the brokers, so it needs a metrics port of its own. Port 0 stays 0.
    own = {key: port and port + PROXY_METRICS_STEP for key, port in filter(None, [config.metrics_listener])}
    keys = [f"--set={key}={value}" for key, value in (options.flags | own).items()]
    arguments = ("proxy", *_child_options(options), *keys, *(["--no-users"] if options.no_users else []))
    return [NodePlan(MACHINE_PROXY, MACHINE_PROXY, ports[0], 1, arguments, boot_lines=len(ports))]


def _child_options(options: Namespace) -> list[str]:
    """The options of every child process: it stops when the supervisor is gone, and logs JSON that the supervisor can parse."""
    file = [] if options.config is None else [f"--config={options.config}"]
    return ["--end-with", "stdin", "--log-format", "json", "--log-level", options.log_level or "info", *file]


class Groups:
    """One run of `trmq serve --groups`: starts the servers, waits for the stop, and ends them in order.

    It is also the `Listener` of its `Supervisor`, so it gets each line that a child process prints.
    """

    def __init__(self, config: BrokerConfig, options: Namespace, count: int) -> None:
        self.outcome = Outcome("broker", "group")
        # This store has run before. If another program has taken a port of the proxy after a reboot, the voters must still start.
        if log_of(config).exists():
            self.outcome.dispensable.add(MACHINE_PROXY)
        self._config = config
        self._options = options
        self._count = count
        self._boot_lines: dict[str, str] | None = {}
        """The boot lines so far, by broker name, `GRPC` or `RELAY`. None once they are printed."""
        self._watchdog = Watchdog(MACHINE_PROXY)
        self._supervisor: Supervisor

    async def run(self, namesrv_port: int | None, console: OwnConsole | None, stop: trio.Event) -> None:
        """Run all servers until `stop` is set or a process cannot start. The name server stops last, so that the brokers can unregister."""
        raise_file_limit()
        config = self._config
        folder = store_of(self._config)
        await refuse_other_machine(RealHost(folder), config)
        watch = NameWatch(RealHost(folder), config)
        own_namesrv = None
        async with trio.open_nursery() as nursery:
            budget = server_budget(RealHost(folder), connections_max=config.connections_max, bytes_max=config.buffer_bytes_max)
            if namesrv_port is not None:
                address = await start_name_server(nursery, config, folder, namesrv_port, budget, watch.token)
                nursery.start_soon(watch.run, stop)
                # A whole machine's name server is one of several, so its brokers keep the configured list.
                own_namesrv = None if config.is_machine else address
            named = attrs.evolve(config, namesrv_addr=own_namesrv or config.namesrv_addr)
            relay = None if config.is_machine else own_relay(RealHost(folder), named, budget, with_own_name_server=own_namesrv is not None)
            if relay is not None:
                self._boot_lines = {RELAY: relay_line(await nursery.start(relay.run))}
            nodes = plan_groups(config, self._options, self._count, own_namesrv) + plan_proxy(config, self._options)
            self._supervisor = Supervisor(nodes, folder, True, self._changed, self)
            hand_over_s = config.hand_over_drain_ms / 1000 if config.elects else 0
            grace_s = GRPC_DRAIN_S + hand_over_s + STOP_GRACE_S
            async with trio.open_nursery() as stopping, self._supervisor.open(grace_s=grace_s, stop_together=config.elects):
                await first_of(stop.wait, self.outcome.failed.wait, partial(self._start, own_namesrv or config.namesrv_addr, console))
                if relay is not None:
                    await drain_before_brokers(relay, config, stopping)
            nursery.cancel_scope.cancel()
        watch.raise_if_stopped()

    async def _start(self, namesrv: str, console: OwnConsole | None) -> None:
        """Start the child processes and print their boot lines. Then run the checks, the watchdog and the console until cancelled.

        The boot lines are printed only when all groups are up here. They wait for no other machine, and so for no election.
        """
        await self._supervisor.start(["up"], self.outcome.dispensable)
        lines = self._boot_lines or {}
        self._boot_lines = None
        self.outcome.has_started = True
        print("\n".join(lines[name] for name in (*self._supervisor.members, GRPC, RELAY) if name in lines), flush=True)
        if sys.stdout.isatty():
            print(f"Clients connect to {namesrv}. Stop with Ctrl-C.", flush=True)
        notify_started()
        settle_memory()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(check_surroundings, RealHost(store_of(self._config)), self._config, surroundings(self._config, self._count))
            nursery.start_soon(warn_of_certificate_end, RealHost(store_of(self._config)), self._config)
            if MACHINE_PROXY in self._supervisor.members:
                nursery.start_soon(self._watchdog.run, lambda name: self._supervisor.members[name].kill())
            if console is not None:
                nursery.start_soon(run_console, console, self._config, namesrv, not self._config.namesrv_addr)
        await trio.sleep_forever()

    def _changed(self, member: NodeProcess) -> None:
        self.outcome.changed(member)
        if member.state in ("down", "stopped"):
            self._watchdog.forget(member.node.name)

    def output(self, member: NodeProcess, line: str) -> None:
        """Handle a line of a child's standard output: a new topic for the other brokers, a proxy's report, a boot line, or text to log."""
        if line.startswith(CREATED):
            for other in self._supervisor.members.values():
                if other is not member and other.node.is_broker:
                    other.tell(line)
        elif line.startswith(REPORT):
            self._watchdog.heard(member.node.name)
        elif BOOTED in line and self._boot_lines is not None:
            self._boot_lines[member.node.name if line.startswith("The broker") else RELAY if RELAY in line else GRPC] = line
        elif line:
            logger.info("%s", line, extra={"group": member.node.name})

    def error(self, member: NodeProcess, line: str) -> None:
        self.outcome.error(member, line)
