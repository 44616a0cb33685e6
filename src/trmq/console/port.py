"""Opens the console's port."""

from __future__ import annotations

import errno
import socket
from ipaddress import ip_address

from trmq.errors import ConfigError

LOOPBACK = "127.0.0.1"
DEFAULT_PORT = 8080


def listen(bind: str, port: int | None) -> socket.socket:
    """Open the listening socket. Without a `port`, it takes the default one. Raises `ConfigError`."""
    port = DEFAULT_PORT if port is None else port
    if not 0 <= port <= 65535:
        raise ConfigError(f"--console-port {port}: give a port from 1 to 65535, or 0 for a free one")
    try:
        ip = ip_address(LOOPBACK if bind == "localhost" else bind.strip("[]"))
        return socket.create_server((str(ip), port), family=socket.AF_INET6 if ip.version == 6 else socket.AF_INET)
    except ValueError:
        raise ConfigError(f"--bind {bind}: give an IP address of this machine, or 0.0.0.0 for all") from None
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise ConfigError(f"the console's port {port} is in use on {bind}: give another one with --console-port") from None
        remedy = "give a higher --console-port" if error.errno == errno.EACCES else "give --bind an address of this machine"
        raise ConfigError(
            f"the console cannot listen on {bind}, port {port} ({str(error.strerror).partition(' (')[0]}): {remedy}"
        ) from None
