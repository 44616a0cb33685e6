"""The gRPC service `apache.rocketmq.v2`, for the clients of RocketMQ 5. It translates each call into requests of the remoting protocol.

    client ─ http2 ─ proxy ─ a handler, as a flow ─ session ─ links ─ the master of each broker group

The same `Proxy` runs alone and beside a broker, which it then reaches in memory. It stores nothing, and no call depends on an earlier one:
some clients do not repeat their settings for minutes after a restart.

Source: ref:grpc#1 to #6.
"""

from importlib.util import find_spec

from trmq.common.installation import needs_extra
from trmq.errors import ConfigError


def check_installed() -> None:
    """Call it before the import of a module of this package. Raises `ConfigError`."""
    if not all(find_spec(name) for name in ("ngh2", "cryptography", "google", "google.protobuf")):
        raise ConfigError(f"gRPC {needs_extra('grpc')}")
