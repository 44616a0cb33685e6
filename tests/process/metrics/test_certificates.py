"""The end of a server's certificate, in the metrics and at /readyz."""

import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from process.metrics.scraping import Scrape, get
from process.rig.ports import free_ports
from process.server import Server
from simulated.tls.certificates import Authority
from trmq.config.metrics import MetricsConfig
from trmq.metrics.collector import Collector
from trmq.metrics.proxy import ProxySource

END = "trmq_certificate_expiry_timestamp_seconds"


def in_days(days: float) -> datetime:
    return datetime.now(UTC).replace(microsecond=0) + timedelta(days=days)


@pytest.mark.slow
def test_the_metric_follows_the_certificate_that_is_in_use(tmp_path: Path) -> None:
    authority, (port,), soon, later, of_client = Authority(tmp_path / "ca"), free_ports(1), in_days(3), in_days(90), in_days(30)
    (certificate, key), renewed = authority.issue("127.0.0.1", not_after=soon), authority.issue("127.0.0.1", not_after=later)
    own = authority.issue("127.0.0.1", not_after=of_client)
    keys = {"tls.server.mode": "enforcing", "tls.server.certPath": certificate, "tls.server.keyPath": key}
    keys |= {"tls.client.trustCertPath": authority.path, "tls.client.certPath": own[0], "tls.client.keyPath": own[1]}
    server = Server(tmp_path / "b", metricsPort=port, **keys).start()

    def ends() -> dict[str, float]:
        return {one.labels["use"]: one.value for one in Scrape(get(port)[1]).all(END)}

    try:
        assert ends() == {"server": soon.timestamp(), "client": of_client.timestamp()}
        shutil.copy(renewed[0], certificate)
        assert ends()["server"] == soon.timestamp(), "without its key, the new certificate is not in use"
        shutil.copy(renewed[1], key)
        assert ends()["server"] == later.timestamp()
    finally:
        server.end()


def test_a_server_is_not_ready_while_its_certificate_has_expired() -> None:
    ends = {"server": datetime(2021, 2, 3, 4, 5, tzinfo=UTC)}
    collector = Collector(MetricsConfig(), [ProxySource("C", "host", lambda: "", {}, {})], reachable_until=lambda: ends["server"])
    collector.started = True
    assert "expired on 2021-02-03 04:05 UTC" in collector.problem()
    ends["server"] = in_days(1)
    assert collector.problem() == ""
