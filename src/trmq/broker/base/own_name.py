"""The check of brokerIP1, at a start and at a change."""

from __future__ import annotations

import re

from trmq.config import BrokerConfig
from trmq.errors import ConfigError
from trmq.remoting.lookup import fixed_ip

HOST_NAME = re.compile(r"(?![\d.]+$)[\w-]+(\.[\w-]+)*\.?", re.ASCII)


def check_own_name(config: BrokerConfig) -> None:
    """Raise `ConfigError` unless brokerIP1 is an IP address or a host name."""
    if fixed_ip(config.broker_ip1) is None and not HOST_NAME.fullmatch(config.broker_ip1):
        raise ConfigError(
            f"brokerIP1: {config.broker_ip1!r} is not an IP address or a host name: give one, without a port (listenPort and "
            "announcedPort set the port)"
        )
