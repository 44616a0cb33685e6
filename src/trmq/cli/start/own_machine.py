"""What `trmq serve` does only on a whole machine: it checks that it is the machine of its file, and logs in that file's words."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import NamedTuple

import trio

from trmq.config import BrokerConfig
from trmq.config.fields import is_loopback, peer_entries
from trmq.errors import ConfigError, TrmqError
from trmq.host import Host
from trmq.remoting import RemotingClient
from trmq.tls import configured_host
from trmq.wire.bodies.machine_names import MachineNames
from trmq.wire.codes import RequestCode
from trmq.wire.signature import PROCESS_TOKEN

logger = logging.getLogger("trmq.cli")

ASK_S = 2.0
"""The time limit for connecting to the own name, and again for an answer. A NAT that drops the attempt delays the start this long."""
AGAIN_S = 2.0
"""The pause before each check of a running machine."""
LOGGERS = logging.getLogger("trmq.replica"), logging.getLogger("trmq.raft")
"""The loggers whose lines name voters."""


async def refuse_other_machine(host: Host, config: BrokerConfig) -> None:
    """Raise `ConfigError` if a name server answers at machineName, before this machine has started its own.

    A broker would otherwise register under that machine's address. Name servers know a broker by its address, so they would take this for a
    master that has become a slave, and remove it from the routes.

    Only an answer counts. A name that leads to no interface here is ordinary behind NAT, in a container, or just after a change of the DNS.
    A container's port forwarder also accepts connections while nothing listens behind it.
    """
    if not config.is_machine:
        return
    answer = await _ask_own_name(host, config)
    # Another process of this machine may have the port. The start reports that by itself.
    if answer is not None and not answer.is_local:
        raise _wrong_folder(config, answer.ip)


class NameWatch:
    """Repeats the check of `refuse_other_machine` while this machine runs, because the other machine may start later.

    This process has a name server by then, and may reach it at a foreign address: through NAT, or a container's port forwarder. So that
    server shows `token`, and only a different token proves that another machine has the name. Earlier releases show none.
    """

    def __init__(self, host: Host, config: BrokerConfig) -> None:
        self._host = host
        self._config = config
        self.token = f"{host.secret_bits(128):032x}" if config.is_machine else ""
        self._other_ip = ""

    async def run(self, stop: trio.Event) -> None:
        """Set `stop` if another machine answers at machineName. Returns then, or when the name has led to this machine."""
        while self.token:
            await trio.sleep(AGAIN_S)
            if (answer := await _ask_own_name(self._host, self._config)) is None:
                continue
            if answer.is_local or answer.token == self.token:
                return
            if answer.token:
                self._other_ip = answer.ip
                logger.warning(
                    "%s is already running at %s, and this process has the same machineName: stopping", self._config.own_host, answer.ip
                )
                stop.set()
                return

    def raise_if_stopped(self) -> None:
        """Raise `ConfigError` if `run` has found another machine. Call it after the orderly stop."""
        if self._other_ip:
            raise _wrong_folder(self._config, self._other_ip)


class _Answer(NamedTuple):
    """The name server that answers at machineName. `is_local` says that its address is one of this machine."""

    ip: str
    is_local: bool
    token: str


async def _ask_own_name(host: Host, config: BrokerConfig) -> _Answer | None:
    """Look machineName up anew, and ask the name server there. Returns None if none answers."""
    address = config.own_host, config.machine_namesrv_port
    answer = None
    async with trio.open_nursery() as nursery:
        client = RemotingClient(configured_host(host, config), nursery)
        with suppress(TrmqError):
            conn = await client.connection(address, timeout=ASK_S)
            told = await conn.request(RequestCode.TRMQ_NONCE, timeout=ASK_S)  # it needs no user
            ip = conn.peer[0]
            answer = _Answer(ip, is_local=ip == conn.local[0] or is_loopback(ip), token=told.ext.get(PROCESS_TOKEN, ""))
        client.abandon(address)
        nursery.cancel_scope.cancel()
    return answer


def _wrong_folder(config: BrokerConfig, other_ip: str) -> ConfigError:
    return ConfigError(
        f"this directory belongs to {config.own_host}, but {config.own_host} is already running at {other_ip}: give this machine its own "
        f"directory; or, if this machine replaces {config.own_host}, stop the old machine and point the host name to this one"
    )


def log_machine_names(config: BrokerConfig) -> None:
    """On a whole machine, let this process log the names of machines in place of the voters' ids."""
    if not config.is_machine:
        return
    names = MachineNames(dict(peer_entries(f"{config.dleger_peers};{config.standby_peers}")), are_machines=True)

    def reword(record: logging.LogRecord) -> bool:
        record.msg = names.reworded(record.getMessage())
        record.args = None
        return True

    for source in LOGGERS:
        source.addFilter(reword)
