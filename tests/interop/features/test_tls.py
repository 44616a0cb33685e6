"""TLS with Apache's client and brokers. All of them read the same tls.properties, and show certificates."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

import trmq
from interop.jvm import Driver, DriverError
from process.rig.cluster import Cluster
from process.rig.nodes import JVM_SMALL
from process.rig.ports import LOOPBACK
from process.server import Server
from simulated.tls.certificates import Authority


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "ca")


def java_options(ca: Authority) -> list[str]:
    return ["-Dtls.enable=true", f"-Dtls.config.file={ca.properties(LOOPBACK)}"]


def exchange(name_server: str, ca: Authority, folder: Path) -> None:
    """Java's client receives its own message and that of trmq's client."""
    with trmq.sync.connect(name_server, tls=ca.client()) as mq, mq.producer(timeout=20) as producer:
        producer.send("secure", b"x", keys=["python"])
    with closing(Driver(name_server, folder / "java", *java_options(ca))) as java:
        for _ in range(5):  # the first handshakes of a JVM can take longer than the client waits
            with suppress(DriverError):
                java(do="send", topic="first", messages=[{"body": "x"}])
                break
        (sent,) = java(do="send", topic="secure", messages=[{"size": 200_000, "keys": "java"}])
        assert sent["status"] == "SEND_OK"
        java(do="subscribe", topic="secure", group="g", member="m")
        assert sorted(message["keys"] for message in java(do="received", member="m", count=2, seconds=60)) == ["java", "python"]


def test_the_java_client_works_with_servers_that_enforce_tls(ca: Authority, tmp_path: Path) -> None:
    server = Server(tmp_path, **{"tls.config.file": ca.properties(LOOPBACK), "tls.server.mode": "enforcing"}).start()
    try:
        exchange(server.name_server, ca, tmp_path)
    finally:
        server.end()


@pytest.fixture
def mixed(ca: Authority, tmp_path: Path) -> Iterator[Cluster]:
    """Apache's name server. Apache's servers are permissive, because the rig asks them without TLS."""
    options = {part: [*small, "-Dtls.server.mode=permissive", *java_options(ca)] for part, small in JVM_SMALL.items()}
    group = Cluster("apache", tmp_path, groups=0, jvm_options=options, timerWheelEnable="false")
    yield group
    group.stop()


@pytest.mark.long
@pytest.mark.parametrize("master", ["apache", "trmq"])
def test_a_mixed_group_replicates_between_listed_addresses(mixed: Cluster, ca: Authority, tmp_path: Path, master: str) -> None:
    own = {"tls.config.file": ca.properties(LOOPBACK), "tls.server.mode": "enforcing", "haTrustedAddresses": LOOPBACK}
    keys = {"apache": {}, "trmq": own | {"haTokenRequired": "true"}}
    slave = "trmq" if master == "apache" else "apache"
    mixed.add("master", master, brokerRole="SYNC_MASTER", **keys[master])
    mixed.add("slave", slave, brokerRole="SLAVE", brokerId=1, **keys[slave])
    mixed.start_brokers = lambda brokers: [broker.start() for broker in brokers]  # an enforcing broker would not answer the rig
    mixed.start()

    def replicated() -> bool:
        try:
            with trmq.sync.connect(mixed.name_server, tls=ca.client()) as mq, mq.producer() as producer:
                return producer.send("first", b"x").status is trmq.SendStatus.SEND_OK
        except trmq.TrmqError:
            return False

    mixed.brokers[1].wait_until(replicated, "the slave", seconds=180, pause=1)
    if master == "apache":
        exchange(mixed.name_server, ca, tmp_path)
