"""A master that starts under another brokerName retires the former one. Otherwise the cluster would wait for that group for ever.

The default name is the host's, so this happens whenever a new container gets an old volume.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial

import trio

from trmq.broker.services.cluster.registration import Registration
from trmq.config import BrokerConfig
from trmq.errors import TrmqError
from trmq.remoting import RemotingClient
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import ClusterInfo
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.roster import retirement

logger = logging.getLogger("trmq.broker")

ASK_S = 3.0
AGAIN_S = 1.0
LISTED_S = 180.0
"""A name server lists a lost machine for two minutes. A group that stays longer is alive, and this store is a copy."""


async def retire_former_name(config: BrokerConfig, registration: Registration, remoting: RemotingClient) -> None:
    """Retire the store's former brokerName at each name server, once that lists it no more. Gives up after `LISTED_S`."""
    done = set[str]()
    if registration.former_name in ("", config.broker_name):
        return
    with trio.move_on_after(LISTED_S):
        while addresses := [link.address for link in registration.links if link.address not in done]:
            for address in addresses:
                with suppress(TrmqError, OSError):  # the registration reports a name server that is down
                    if await _retire_if_down(config, remoting, address, registration.former_name):
                        done.add(address)
            await trio.sleep(AGAIN_S)
    registration.former_name = ""


async def _retire_if_down(config: BrokerConfig, remoting: RemotingClient, address: str, name: str) -> bool:
    """Retire the broker group `name` at one name server, unless that still lists it. Returns whether it is retired there now."""
    ask = partial(remoting.request, address, timeout=ASK_S)
    answer = await ask(RequestCode.GET_BROKER_CLUSTER_INFO)
    if answer.code != ResponseCode.SUCCESS or name in decode_body(answer.body, ClusterInfo).broker_addr_table:
        return False
    for code, fields in retirement(name, config.broker_cluster_name):
        if (await ask(code, fields)).code != ResponseCode.SUCCESS:
            return False
    logger.info(
        "name server %s has retired the broker group %s (removed it from its list of broker groups), which was the former brokerName of "
        "this data directory",
        address,
        name,
    )
    return True
