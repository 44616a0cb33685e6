"""Runs the web console as a child process of a server, so that no browser can delay a broker."""

from __future__ import annotations

import logging
import os
from pathlib import Path

import trio

from trmq.cluster_ops.processes.nodes import NodePlan
from trmq.cluster_ops.processes.supervisor import NodeProcess, Supervisor, relay_log
from trmq.config import BrokerConfig
from trmq.config.fields import in_java
from trmq.config.load import attributes
from trmq.real_host import environment_credentials
from trmq.real_host.environment import ACCESS_KEY, SECRET_KEY

logger = logging.getLogger("trmq.cli")

AFTER_ALL_BROKERS = 3
"""The console's `NodePlan.rank`."""


def console_node(port: int, config: BrokerConfig, namesrv: str, *more: str) -> NodePlan:
    """Plan the process of a console that connects as the broker with this configuration does. `more` are further arguments."""
    arguments = ("console", "--namesrv", namesrv, "--port", str(port), "--end-with", "stdin", *more)
    if config.console_login_required:  # the console would learn it only from the first answer of a broker
        arguments = (*arguments, "--require-login")
    return NodePlan("console", "web console", port, AFTER_ALL_BROKERS, arguments, environment=_environment(config))


def _environment(config: BrokerConfig) -> dict[str, str]:
    """The console's environment: that of this process, with the broker's user and its TLS settings for outgoing connections.

    Every user of the machine can read a command line, so secrets go through the environment.
    """
    found = {name: value for name, value in os.environ.items() if not name.upper().startswith("TRMQ_TLS_")}
    if (user := environment_credentials() or config.inner_credentials) is not None:
        found |= {ACCESS_KEY: user.access_key, SECRET_KEY: user.secret_key}
    if config.dials_tls:
        found["TRMQ_TLS_ENABLE"] = "true"
        for key, attribute in attributes(BrokerConfig).items():
            if key.startswith(("tls.client.", "tls.protocols", "tls.ciphers")):
                found[f"TRMQ_{key.upper().replace('.', '_')}"] = in_java(getattr(config, attribute.name))
    return found


async def supervise(node: NodePlan) -> None:
    """Keep the console running until this task is cancelled."""
    supervisor = Supervisor([node], Path(), True, _changed, _Lines())
    try:
        async with supervisor.open():
            await supervisor.start()
            await trio.sleep_forever()
    except* OSError as errors:  # the broker goes on
        logger.error(
            "the console cannot be started (%s): run `trmq console` yourself; the broker goes on without the console", errors.exceptions[0]
        )


def _changed(member: NodeProcess) -> None:
    if member.state == "up":
        logger.info("the console is up, process %s", member.pid)
    elif member.state == "down":
        logger.warning("the console has exited (%s) and is being restarted", member.ended)


class _Lines:
    """The supervisor's `Listener` for the console. It prints the output of the first start only, and relays the log of every start."""

    def output(self, member: NodeProcess, line: str) -> None:
        if member.starts == 1:
            print(line, flush=True)

    def error(self, member: NodeProcess, line: str) -> None:
        relay_log(member.node.name, line)
