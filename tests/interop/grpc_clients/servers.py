"""Real servers with a gRPC endpoint."""

from __future__ import annotations

import json
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from interop import jvm
from process.rig.cluster import Cluster
from process.rig.ports import LOOPBACK, free_port, free_ports
from process.rig.processes import ServerProcess

SHORT_TIMES = "--set", "minInvisibleTimeMillsForRecv=1000"


def listens(port: int) -> bool:
    with socket.create_connection((LOOPBACK, port), timeout=5):
        return True


@contextmanager
def serving(group: Cluster, *, proxy: bool) -> Iterator[str]:
    """Run the group. Yields the gRPC address of `trmq proxy` in front of it, or else of its first broker."""
    with ExitStack() as stack:
        stack.callback(group.stop)
        if proxy:
            group.start()
            port = free_port()
            options = "--namesrv", group.name_server, "--port", str(port), "-c", str(group.brokers[0].conf), *SHORT_TIMES
            home = group.folder / "proxy"
            server = ServerProcess([sys.executable, "-m", "trmq", "proxy", *options], home, {"HOME": str(home)})
            server.start()
            stack.callback(server.stop)
        else:
            port, server = free_port(), group.brokers[0]
            server.command += ["--grpc-port", str(port), *SHORT_TIMES]
            group.start()
        server.wait_until(lambda: listens(port), "the gRPC service")
        yield f"{LOOPBACK}:{port}"


@contextmanager
def apache_proxy(cluster: Cluster, **more: object) -> Iterator[tuple[ServerProcess, str]]:
    """Yields it and its gRPC address. It has no setting for the address that it binds, so it listens on all."""
    home, (port, remoting_port) = cluster.folder / "proxy", free_ports(2)
    conf = home.with_suffix(".json")
    settings = {
        "namesrvAddr": cluster.name_server,
        "rocketMQClusterName": "DefaultCluster",
        "localServeAddr": LOOPBACK,
        "remotingAccessAddr": LOOPBACK,
        "grpcServerPort": port,
        "remotingListenPort": remoting_port,
        "minInvisibleTimeMillsForRecv": 1000,
        "grpcClientConsumerMinLongPollingTimeoutMillis": 1000,
    }
    conf.write_text(json.dumps(settings | more))
    java = "java", "-Xmx512m", *jvm.QUICK, f"-Duser.home={home}", f"-Drmq.logback.configurationFile={jvm.HERE / 'java' / 'logback.xml'}"
    main = "-cp", jvm.proxy_class_path(), "org.apache.rocketmq.proxy.ProxyStartup", "-pm", "cluster", "-pc", str(conf)
    proxy = ServerProcess([*java, *main], home, {"RMQ_PROXY_HOME": str(home)})
    proxy.start()
    try:
        proxy.wait_until(lambda: listens(port) and listens(remoting_port), "Apache's proxy", 180, pause=0.1)
        yield proxy, f"{LOOPBACK}:{port}"
    finally:
        proxy.kill()
