"""`trmq proxy --workers N`: runs N proxy processes on the same ports, so that one command uses N cores.

This process owns the ports and hands out the connections. It supervises the workers, writes their log, and serves the metrics. No message
passes through it. The workers share no state, like proxies behind a balancer.
"""

from __future__ import annotations

import sys
from argparse import Namespace
from functools import partial
from pathlib import Path

import trio

from trmq.client.core.master_check import MasterCheck
from trmq.cluster_ops.processes.nodes import NodePlan
from trmq.cluster_ops.processes.supervisor import BOOTED, STOP_GRACE_S, NodeProcess, Supervisor, first_of
from trmq.config import BrokerConfig
from trmq.errors import ConfigError
from trmq.grpc.own_user import own_user
from trmq.real_host import RealHost, raise_file_limit, usable_cores
from trmq.real_host.shared_ports import SharedPorts
from trmq.tls import server_host

from .garbage import settle_memory
from .monitoring import Monitoring
from .outcome import Outcome
from .running import run_until_signal
from .worker_reports import REPORT, Watchdog, WorkersSource

WORKERS_MAX = 64


def worker_count(word: str) -> int:
    """Parse the value of `--workers`: a number, or "auto" for one worker on each core. Raises `ConfigError`."""
    if word == "auto":
        return min(usable_cores(), WORKERS_MAX)
    if not (word.isdecimal() and len(word) < 10 and 1 <= int(word) <= WORKERS_MAX):
        raise ConfigError(f"--workers {word}: give a number from 1 to {WORKERS_MAX}, or auto for one worker on each core")
    return int(word)


def run_workers(config: BrokerConfig, options: Namespace, count: int) -> int:
    """Supervise `count` workers until a signal or a failure stops them, and return the exit code. Raises `ConfigError`."""
    if sys.platform == "win32":
        raise ConfigError("--workers needs Unix sockets, which Windows lacks: leave it out, and run several proxies behind a balancer")
    if (file := options.config) is not None and (not file.is_file() or file.parent in (Path("/dev"), Path("/dev/fd"))):
        raise ConfigError(f"each worker of --workers reads {file} at its start, so it must be a regular file: save it to disk")
    workers = Workers(config, options, count)
    code = run_until_signal(workers.run, options)
    return workers.outcome.finish(code)


def plan_workers(config: BrokerConfig, options: Namespace, count: int, descriptor: int) -> list[NodePlan]:
    """Plan the workers' processes. Each inherits the `descriptor` of the `SharedPorts`, through which it gets its connections.

    Each worker reads the user's file, environment and flags itself.
    """
    words = ["proxy", "--shared-ports", str(descriptor), "--end-with", "stdin"]
    words += ["--log-format", "json", "--log-level", options.log_level or "info"]
    words += [] if options.config is None else [f"--config={options.config}"]
    words += [f"--set={key}={value}" for key, value in options.flags.items()]
    ports = [port for port in (config.grpc_server_port, config.remoting_listen_port) if port >= 0]
    return [
        NodePlan(f"worker-{number}", "proxy", ports[0], 0, tuple(words), boot_lines=len(ports), descriptors=(descriptor,))
        for number in range(1, count + 1)
    ]


class Workers:
    """One run of `trmq proxy --workers`. It is also the `Listener` of its supervisor, and so gets each line that a worker prints."""

    def __init__(self, config: BrokerConfig, options: Namespace, count: int) -> None:
        self.outcome = Outcome("worker", "the proxy's")
        self._config = config
        self._options = options
        self._count = count
        self._boot_lines: dict[str, None] = {}
        """The workers' boot lines, as an ordered set. All workers print the same ones, and the command prints each once."""
        self._watchdog = Watchdog()
        self._source: WorkersSource

    async def run(self, stop: trio.Event) -> None:
        """Open the shared ports, and keep the workers running until `stop` is set or `outcome` reports a failure."""
        raise_file_limit()
        host = RealHost(".")
        config = self._config.resolved(host.name, host.local_ip())
        # `server_host` also loads the certificate, whose end the metrics and /readyz report.
        check = MasterCheck(server_host(host, config), config.namesrv_addresses, own_user(config))
        self._source = WorkersSource(config.broker_cluster_name, host.name, lambda: check.unreached)
        ports = SharedPorts(host, self._count)
        monitoring = Monitoring(config)
        nodes = plan_workers(config, self._options, self._count, ports.descriptor)
        supervisor = Supervisor(nodes, Path(), True, self._changed, self)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ports.run)
            if monitoring.wanted:
                await monitoring.start(nursery, (config.bind_address, nodes[0].port), self._source)
            async with supervisor.open(grace_s=config.hand_over_drain_ms / 1000 + STOP_GRACE_S):
                watch = partial(self._watchdog.run, lambda name: supervisor.members[name].kill())
                await first_of(stop.wait, self.outcome.failed.wait, watch, partial(self._serve, supervisor, monitoring, check))
                self._source.is_stopping = True
            nursery.cancel_scope.cancel()

    async def _serve(self, supervisor: Supervisor, monitoring: Monitoring, check: MasterCheck) -> None:
        """Start the workers, print the boot lines when all are up, and then keep checking the masters until cancelled."""
        await supervisor.start(["up"])
        self.outcome.has_started = True
        print("\n".join(self._boot_lines), flush=True)
        monitoring.started()
        settle_memory()
        if self._config.namesrv_addresses:
            await check.run()
        await trio.sleep_forever()

    def _changed(self, member: NodeProcess) -> None:
        self.outcome.changed(member)
        if member.state in ("down", "stopped"):
            self._source.forget(member.node.name)
            self._watchdog.forget(member.node.name)

    def output(self, member: NodeProcess, line: str) -> None:
        """Handle a line of a worker's standard output: a report or a boot line. Any line tells the watchdog that the worker is alive."""
        self._watchdog.heard(member.node.name)
        if line.startswith(REPORT):
            self._source.note(member.node.name, line)
        elif BOOTED in line:
            self._boot_lines[line] = None

    def error(self, member: NodeProcess, line: str) -> None:
        self.outcome.error(member, line)
