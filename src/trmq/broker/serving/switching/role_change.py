"""Checks a requested role change, and applies it to the configuration. `round` does the change itself.

The new role is kept like any other update by an admin command (`trmq.config.updates`), so it outlives a restart. That file is written
before the tables of the new role. A crash at any point therefore leaves what a kill and a start in the old or the new role leave.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress

import trio

from trmq.broker.base.transitions import RoleChange
from trmq.broker.base.version import next_version
from trmq.broker.services.cluster.cluster_lookup import refuse_duplicate_broker
from trmq.broker.services.cluster.missed_rights import refuse_old_rights
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.broker.tables.log_start import ELECTION_BYTES
from trmq.common.broker_roles import ROLES
from trmq.config import BrokerConfig, changed, noted, updates
from trmq.errors import ConfigError, DiskFull, NotNow

logger = logging.getLogger("trmq.broker")

NO_ROOM = "the disk has no room to save a new role: free some space, or stop this broker and set the role in its configuration file"


async def request_change(broker: BrokerProcess, latest: Callable[[], Round | None], change: RoleChange) -> None:
    """Ask the present round to end for this change. Raises `ConfigError` if it cannot be made: the broker then serves as before.

    `latest` returns the present round, which may change during the waits here, or None if the broker has not begun to serve.
    """
    if broker.config.elects:
        raise ConfigError("an election chooses the master of this group: use `trmq ha transfer` to transfer leadership")
    config, _ = _with_role(broker.config, change)
    if not config.is_slave:
        _check_may_lead(_begun(latest()))
        if not broker.is_slave:
            await _go_on_alone(_begun(latest()))
    # The broker has this role already, and no other change is under way.
    if config == broker.config and broker.rounds.change is None:
        change.done.set()
        return
    await refuse_duplicate_broker(broker.host, config, broker.public_address)
    if broker.is_slave and not config.is_slave:
        await _check_promotion(_begun(latest()), config)
    total, free = broker.host.disk.space("")
    if total and free < ELECTION_BYTES:
        raise ConfigError(NO_ROOM)
    broker.rounds.change_role(change)


def _begun(round_: Round | None) -> Round:
    """Return the round. Raises `NotNow` if there is none yet, because only a round tells whether this broker may be the master."""
    if round_ is None:
        raise NotNow("the broker is still starting: try again later")
    return round_


async def _go_on_alone(round_: Round) -> None:
    """An operator has promoted a broker that is the master already. If it has no slave now, it stops counting on its former ones."""
    if not round_.replication.replicas.present:
        round_.opened.group_file.note_alone()
        await round_.opened.group_file.save()


def _check_may_lead(round_: Round) -> None:
    """Raises `ConfigError` if this broker was replaced as the master, or its log must not lead."""
    if newer := round_.replication.newer:
        raise ConfigError(
            f"this master was replaced by the one at {newer}, so the request is refused; before this broker can be the master again, make "
            "it a slave first"
        )
    if refusal := round_.opened.replica.refusal_to_lead:
        raise ConfigError(refusal)


async def _check_promotion(round_: Round, config: BrokerConfig) -> None:
    """Raises `ConfigError` if this slave lacks something that it needs as a master with this `config`."""
    opened = round_.opened
    if (topic := await opened.compaction.incomplete()) is not None:
        raise ConfigError(
            f"this slave lacks the older keys of the compaction topic {topic}, so it is not promoted: wait until it has copied its "
            "master's next snapshot; if that master's data directory is lost, give up these keys: start this broker with brokerId=0 and "
            "a master's brokerRole"
        )
    await refuse_old_rights(round_.remoting, config, opened.store.last_store_ms)
    await _check_ha_port(round_.broker)


async def apply_change(opened: OpenStore, former_round: Round | None, change: RoleChange) -> None:
    """Set the new role in the configuration, and save it. Call this between two rounds.

    The end of the last round may have shown damage: then a slave stays a slave.

    A change that the disk refuses is undone, or a restart would leave the group with two masters or none. This does not wait for room,
    which might never come: between two rounds nobody consumes, and a slave removes no file. It does wait for a descriptor, as the later
    steps do.
    """
    broker = opened.broker
    if change.role != "SLAVE" and (refusal := opened.replica.refusal_to_lead):
        logger.error("%s", refusal)
        return
    former = RoleChange(broker.config.broker_role, broker.config.broker_id)
    _set_role(broker, change)
    with suppress(DiskFull):
        await broker.reserve.with_descriptors(broker.metadata.write)
    if broker.metadata.is_marked(updates.PATH):
        logger.error("%s", NO_ROOM)
        # After a replacement, a new round as the master would take sends again, and they would be lost.
        was_replaced = former_round is not None and bool(former_round.replication.newer)
        if not was_replaced:
            _set_role(broker, former)


def _set_role(broker: BrokerProcess, change: RoleChange) -> None:
    config, keys = _with_role(broker.config, change)
    logger.info("changing the role from %s to %s, brokerId=%d", broker.config.broker_role, config.broker_role, config.broker_id)
    broker.use_config(config)
    broker.config_version = next_version(broker.config_version, broker.now_ms())
    broker.updates.table = noted(broker.updates.table, broker.configured, keys)
    broker.metadata.mark(updates.PATH)


def _with_role(config: BrokerConfig, change: RoleChange) -> tuple[BrokerConfig, dict[str, str]]:
    """Return the configuration with the new role, and the changed keys. Raises `ConfigError` for an invalid role or id."""
    if change.role not in ROLES:
        raise ConfigError(f"{change.role[:40]!r} is not a role: use one of {', '.join(ROLES)}")
    config, keys = changed(config, f"brokerRole={change.role}\nbrokerId={change.broker_id}", "admin command")
    if config.role_problem is not None:
        raise ConfigError(config.role_problem)
    return config, keys


async def _check_ha_port(broker: BrokerProcess) -> None:
    """Listen on the HA port for a moment, to see that it is free.

    A slave does not listen on its HA port, so another process may have it. A master without that port would have to stop.
    """
    for listener in await broker.host.listen((broker.config.bind_address, broker.config.ha_listen_port), key="haListenPort"):
        await trio.aclose_forcefully(listener)
