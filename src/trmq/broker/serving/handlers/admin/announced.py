"""A running lone broker announces another address. Testcontainers needs that, because it learns the mapped port only after the start."""

from __future__ import annotations

import logging
from collections.abc import Mapping

import attrs
import trio

from trmq.broker.base.own_name import check_own_name
from trmq.broker.services.cluster.registration import Registration
from trmq.broker.state.round import Round
from trmq.common import client_times
from trmq.errors import ConfigError, RemoteProtocolError
from trmq.wire.codes import ResponseCode

logger = logging.getLogger("trmq.broker")

ONLY_ALONE = "the address of a broker with replicas or elections cannot change while it runs; change it in the file and restart"


def announce(round_: Round, values: Mapping[str, str]) -> None:
    """Apply the `ADDRESS_KEYS` among the checked `values`. Raises `RemoteProtocolError`, and then changes nothing."""
    broker = round_.broker
    opened = round_.opened
    config = broker.config
    replication = round_.replication
    has_slaves = opened.group_file.known.slaves or replication.joined or replication.policy.registered
    if config.elects or broker.is_slave or has_slaves or replication.newer:
        raise RemoteProtocolError(ONLY_ALONE, ResponseCode.NO_PERMISSION)
    port = int(values.get("announcedPort") or values.get("listenPort") or config.announced_port)
    config = attrs.evolve(config, broker_ip1=values.get("brokerIP1", config.broker_ip1), announced_port=port)
    try:
        check_own_name(config)
    except ConfigError as error:
        raise RemoteProtocolError(str(error), ResponseCode.NO_PERMISSION) from None
    broker.reconfigure(config)
    opened.use_store_host(broker.store_host)
    broker.registration.use_address(broker.public_address)
    logger.info(
        "this broker announces %s to clients until it stops; the address on which it listens does not change", broker.public_address
    )


async def announced(registration: Registration) -> None:
    """Wait for the routes. A test sends right after the answer, and its name server may have started later than the broker."""
    with trio.move_on_after(client_times.TIMEOUT_S - client_times.WORK_MARGIN_S):
        if registration.links:
            await registration.answered.wait()
        await registration.told()
