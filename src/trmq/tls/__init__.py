"""TLS, and the PROXY protocol below it, as layers around any `Host`. Without its keys there is no layer."""

from .proxied import read_proxy_header, when_proxied
from .refusals import Refusals
from .settings import Tls
from .setup import client_host, configured_host, expect_name, grpc_host, metrics_host, server_host, without_tls

__all__ = [
    "Refusals",
    "Tls",
    "client_host",
    "configured_host",
    "expect_name",
    "grpc_host",
    "metrics_host",
    "read_proxy_header",
    "server_host",
    "when_proxied",
    "without_tls",
]
