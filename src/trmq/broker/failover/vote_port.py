"""Where a voter listens. Its entry in dLegerPeers is where the others call, which need not be an address of its machine."""

from __future__ import annotations

import ipaddress
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from trmq.config.broker import is_loopback
from trmq.errors import ConfigError

logger = logging.getLogger("trmq.replica")


async def open_port(listen: Callable[[str], Awaitable[object]], entry: str, bind: str) -> None:
    """Listen at `bind`, the broker's bindAddress, unless `entry` is an IP address of this machine. Raises `ConfigError`.

    Such an entry may keep the votes in a private network, or separate the voters of one machine.
    """
    if is_loopback(bind) or is_loopback(entry) or entry == bind:
        await listen(entry)
    elif _is_ip(entry):
        try:
            await listen(entry)
        except ConfigError as error:
            await listen(bind)
            logger.info("the port for votes uses bindAddress=%s, because %s", bind, error)
    else:
        await listen(bind)
        if bind not in ("0.0.0.0", "::"):
            with suppress(ConfigError):  # the name may stand for another network of this machine
                await listen(entry)


def _is_ip(host: str) -> bool:
    with suppress(ValueError):
        return bool(ipaddress.ip_address(host))
    return False
