"""`ServerConfig`: the keys that all servers share: TLS, metrics, and the limits of connections. Only the first limit is Apache's."""

from __future__ import annotations

from typing import Any

import attrs

from . import fields as f
from .metrics import MetricsConfig


def buffer_bytes(default: int) -> Any:
    """The key bufferBytesMax. Each kind of server has its own default."""
    doc = "maximum bytes of incomplete requests and unread answers of all connections; near this limit, large requests wait"
    return f.whole(default, doc, 1 << 20, f.LONG_MAX)


@attrs.frozen(kw_only=True)
class ServerConfig(MetricsConfig):
    server_channel_max_idle_time_seconds: int = f.whole(120, "seconds without traffic after which a connection is closed", 1)
    frame_bytes_max: int = f.whole(16 << 20, "maximum bytes of a frame; a longer frame closes the connection", 4096)
    connections_max: int = f.whole(20_000, "maximum open connections; fewer if the limit of open files (ulimit -n) is too low", 1)
    request_body_bytes_max: int = f.whole(1 << 20, "maximum bytes of a request's body, except messages and broker registrations", 4096)
    requests_in_flight_max: int = f.whole(64, "maximum requests of one connection that wait for a slow answer", 1)
    outbox_bytes_max: int = f.whole(64 << 20, "maximum unsent bytes for a peer that does not read; more closes the connection", 65_536)
