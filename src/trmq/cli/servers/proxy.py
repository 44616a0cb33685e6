"""`trmq proxy`: runs the gRPC service in front of any cluster. It has the keys of a broker, so the brokers' file fits it too."""

from __future__ import annotations

import os
from argparse import Namespace

import attrs
import trio

from trmq.cli.base.common import text_of
from trmq.config import BrokerConfig, Loaded, load_broker
from trmq.errors import ConfigError
from trmq.grpc import check_installed
from trmq.real_host import RealHost, raise_file_limit
from trmq.tls import configured_host

from .garbage import settle_memory
from .monitoring import Monitoring
from .running import report_keys, run_until_signal, say_proxy

GRPC_PORT = 8081


def proxy(options: Namespace) -> int:
    check_installed()
    from trmq.grpc.proxy import Proxy

    text, file = text_of(options.config, "broker.conf")
    if text.lstrip().startswith("{"):
        raise ConfigError(f"{file} is JSON, but the proxy reads a broker.conf: write its keys as lines, such as grpcServerPort=8081")
    loaded = load_broker(text, file, environment=os.environ, flags=options.flags)

    async def run(stop: trio.Event) -> None:
        report_keys(loaded)
        raise_file_limit()
        host = RealHost(".")
        config = proxy_settings(loaded).resolved(host.name, host.local_ip())
        server = Proxy(configured_host(host, config), config)
        async with trio.open_nursery() as nursery:
            if (monitoring := Monitoring(config)).wanted:
                from trmq.metrics.proxy import ProxySource

                source = ProxySource(config.broker_cluster_name, host.name, server.problem, server.meter.requests, server.meter.refusals)
                await monitoring.start(nursery, (config.bind_address, config.grpc_server_port), source)
            say_proxy(await nursery.start(server.run))
            monitoring.started()
            settle_memory()
            await stop.wait()
            await server.drain()
            nursery.cancel_scope.cancel()

    return run_until_signal(run, options)


def proxy_settings(loaded: Loaded[BrokerConfig]) -> BrokerConfig:
    """A proxy with a Super user's credentials would lend them to everybody. So it checks its clients, unless it is told not to."""
    config, origins = loaded.config, loaded.origins
    if origins["authenticationEnabled"] == "default":
        config = attrs.evolve(config, authentication_enabled=config.inner_credentials is not None)
    if origins["authorizationEnabled"] == "default":
        config = attrs.evolve(config, authorization_enabled=config.authentication_enabled)
    return config if config.grpc_server_port >= 0 else attrs.evolve(config, grpc_server_port=GRPC_PORT)
