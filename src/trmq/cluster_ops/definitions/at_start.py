"""`trmq serve --definitions`: a starting broker creates the topics, consumer groups and users of a file.

The broker applies the file to itself, as a client on its local port. So it uses the same `Plan` as `trmq cluster apply`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol

import trio

from trmq.broker.base.transitions import Transitions
from trmq.client import connect
from trmq.client.admin.results import BrokerInfo
from trmq.client.core.routes import MASTER
from trmq.config import BrokerConfig
from trmq.errors import ConfigError, TrmqError
from trmq.host import Host
from trmq.remoting.local import LocalPort
from trmq.replica.standing.assignment import Failover

from .file import ONLY_ON, read_definitions
from .masters import read_master
from .plan import NAMED_MAX, Plan, checked_config
from .settings import GROUP, TOPIC
from .user_file import User, read_passwords
from .user_plan import ONLY_AS_CONFIGURED

logger = logging.getLogger("trmq.cli")

TRIES_MAX = 5
AGAIN_S = 1.0


class Starting(Protocol):
    """The parts of a broker that a client in its process needs to reach the broker, or the broker's master."""

    config: BrokerConfig
    host: Host
    is_slave: bool
    rounds: Transitions

    @property
    def local_port(self) -> LocalPort | None: ...
    @property
    def failover(self) -> Failover | None: ...
    @property
    def public_address(self) -> str: ...


class StartFile:
    """The file of definitions and the file of passwords that a broker applies at its start.

    The constructor reads and checks both before the broker opens anything, and raises `ConfigError`.
    """

    def __init__(self, config: BrokerConfig) -> None:
        self._file = file = read_definitions(Path(config.definitions_file))
        self._passwords = read_passwords(Path(config.definitions_passwords_file)) if config.definitions_passwords_file else {}
        for kind in TOPIC, GROUP:
            for name, one in file.sections.get(kind.section, {}).items():
                # "" stands for any broker group without settings of its own.
                for broker in ("", *one.per_broker):
                    checked_config(file, kind, name, broker, None)
        configured = {one.access_key for one in config.configured_users}
        for name, user in file.users.items():
            if not config.authentication_enabled:
                raise file.document.error(
                    ("users",), "users need authenticationEnabled=true: add that setting, or remove the users from the file"
                )
            if name in configured and user != User(name, is_super=True):
                raise file.document.error(("users", name), f"the user {name} {ONLY_AS_CONFIGURED}")
            if name not in self._passwords and name not in configured:
                remedy = f'set definitionsPasswordsFile to a file with {{"{name}": "PASSWORD"}}'
                raise file.document.error(
                    ("users", name), f"a broker with a new data directory would lack the user {name}, which needs a password: {remedy}"
                )

    def _left_out(self, broker: str) -> Iterator[str]:
        """Yield notes that name the topics and consumer groups that `only_on` keeps from this broker group.

        One broker cannot tell a misspelt broker group from one that has not started yet. So it tells the operator, and refuses nothing.
        """
        for section, entries in self._file.sections.items():
            others = [f"{name} ({', '.join(one.only_on or ())})" for name, one in entries.items() if not one.belongs_on(broker)]
            if others:
                more = f" and {len(others) - NAMED_MAX:,} more" if len(others) > NAMED_MAX else ""
                yield f"{ONLY_ON} excludes these {section} from broker group {broker}: {', '.join(others[:NAMED_MAX])}{more}"

    async def apply_if_elected(self, broker: Starting, forwards: Callable[[], bool]) -> None:
        """Wait until this broker is the master, and apply the file if it is the first master that it knows of.

        After a later failover, the file would undo newer changes.
        """
        while broker.is_slave:
            await broker.rounds.began.wait()
        if broker.failover is not None and broker.failover.elections == 1:
            await self.apply(broker, forwards)

    async def apply(self, broker: Starting, forwards: Callable[[], bool]) -> None:
        """Apply the file, and try again if a hand-over has disturbed that. `forwards` tells whether the broker is handing over.

        The broker serves already. So an error is logged, and does not stop it.
        """
        for tries in range(1, TRIES_MAX + 1):
            if (error := await self._apply_at_master(broker)) is None:
                return
            # The first master may hand over at once, to the preferred voter or to spread the masters. Its successor applies no file.
            if tries == TRIES_MAX or not forwards():
                outcome = "not applied" if isinstance(error, ConfigError) else "not applied completely, so run `trmq cluster apply`"
                logger.error("the broker goes on serving, but the definitions are %s: %s", outcome, error)
                return
            await trio.sleep(AGAIN_S)

    async def _apply_at_master(self, broker: Starting) -> TrmqError | None:
        """Plan and make the changes once: at this broker, or at its successor if it has handed over. Returns the error, or None.

        A plan that would hide messages is refused before its first step.
        """
        config = broker.config
        name = self._file.document.name
        assert broker.local_port is not None
        successor = broker.failover.assignment.master if broker.failover is not None and broker.is_slave else ""
        master = BrokerInfo(config.broker_cluster_name, config.broker_name, MASTER, successor or broker.public_address)
        async with connect(config.namesrv_addr, host=broker.local_port.host(broker.host), credentials=config.inner_credentials) as mq:
            try:
                plan = Plan(mq, self._file, [await read_master(mq, [master])])
                await plan.add_changes(self._passwords)
                if plan.hiding is not None:
                    raise plan.hiding
                for note in (*plan.notes, *self._left_out(config.broker_name)):
                    logger.warning("%s: %s", name, note)
                for step in plan.steps:
                    await step.run()
                    if step.replaces_limit:
                        logger.warning(
                            "the definitions file %s has replaced a rate limit that was set on the broker; to keep a limit at each "
                            "start, write it into that file; the change was: %s",
                            name,
                            step.text,
                        )
            except TrmqError as error:
                return error
            logger.info("the definitions of %s are applied, with %d changes", name, len(plan.steps))
        return None
