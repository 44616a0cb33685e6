"""Follows the host names of a broker's configuration: its own, and those of its name servers.

Routes carry `brokerIP1` as it is written. A record and an offset message id have room only for an IP address, so they get the one that
the name has at that time. Nothing reads a record's address to find its broker, except for a first guess (`client/admin/admin.py`).

Source: `BrokerController#setStoreHost`, `BrokerOuterAPI#updateNameServerAddressListByDnsLookup`.
"""

from __future__ import annotations

import logging

import trio

from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.message import encode_host
from trmq.remoting import parse_address
from trmq.remoting.lookup import LOOK_AGAIN_S, fixed_ip, has_names, ips_of

logger = logging.getLogger("trmq.broker")


async def find_own_ip(broker: BrokerProcess) -> None:
    """Call this before the store opens. A name may be known only to the clients, or only once the broker is ready."""
    name = broker.config.broker_ip1
    if ips := await ips_of(broker.host, name):
        broker.own_ip = ips[0]
    else:
        logger.warning(
            "brokerIP1=%s is announced to clients, but this machine cannot resolve that name: until it can, message ids contain the "
            "address %s",
            name,
            broker.own_ip,
        )


async def follow_names(opened: OpenStore) -> None:
    """Look the names up again and again, until cancelled."""
    broker = opened.broker
    registration = broker.registration
    while True:
        registration.relisted.clear()
        await registration.look_up()
        ips = await ips_of(broker.host, broker.config.broker_ip1)
        same_size = [ip for ip in ips if len(encode_host((ip, 0))) == len(encode_host((broker.own_ip, 0)))]  # the store relies on it
        if same_size and broker.own_ip not in same_size:
            broker.own_ip = same_size[0]
            opened.use_store_host(broker.store_host)
        changes = fixed_ip(broker.config.broker_ip1) is None or has_names(map(parse_address, broker.config.namesrv_addresses))
        with trio.move_on_after(LOOK_AGAIN_S if changes else float("inf")):
            await registration.relisted.wait()
