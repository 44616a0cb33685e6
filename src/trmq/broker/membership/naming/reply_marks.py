"""Decides whether a master marks requests with their user (`reply_address.py`), if the operator has not set bindRepliesToUser.

A reply may go to any master of the cluster. Apache's broker would take the mark for a part of the client id, and lose the reply. So a
master marks no request while it knows of a master that is not a trmq broker with users.
"""

from __future__ import annotations

import logging
from contextlib import suppress

import trio

from trmq.broker.services.cluster.cluster_lookup import ASK_S, cluster_info
from trmq.broker.state.round import Round
from trmq.errors import TrmqError
from trmq.remoting import Dialled

logger = logging.getLogger("trmq.access")

LOOK_AGAIN_S = 10.0


async def follow_other_masters(round_: Round) -> None:
    """Look at the other masters after the first registration, and again while clients send requests. Runs until cancelled."""
    broker = round_.broker
    guard = broker.guard
    await broker.registration.answered.wait()
    while True:
        guard.request_seen.clear()
        others = await _masters_without_marks(round_)
        if others and guard.marks_are_understood:
            logger.warning(
                "replies are not bound to their users while %s is not a trmq broker with users: after a restart or a failover, another "
                "user who knows a requester's client id can get its replies",
                others[0],
            )
        if others is not None:
            guard.marks_are_understood = not others
        await trio.sleep(LOOK_AGAIN_S)
        await guard.request_seen.wait()


async def _masters_without_marks(round_: Round) -> list[str] | None:
    """The addresses of the cluster's masters that answer, but not as trmq brokers with users. None if no name server answers."""
    config = round_.broker.config
    for name_server in config.namesrv_addresses:
        if (info := await cluster_info(round_.remoting, name_server)) is not None:
            break
    else:
        return None
    found = []
    for name, group in info.broker_addr_table.items():
        address = group.broker_addrs.get(0)
        if address is not None and name != config.broker_name and group.cluster == config.broker_cluster_name:
            with suppress(TrmqError):
                conn = await round_.remoting.connection(address, timeout=ASK_S)
                if not conn.states[Dialled].checks_users:
                    found.append(address)
    return found
