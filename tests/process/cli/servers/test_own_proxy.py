"""`trmq proxy` beside an application, as a real process."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from process.metrics.scraping import get
from process.server import Command, Server
from simulated.grpc_proxy.secured import INNER, ROOT
from trmq.grpc.own_user import NOT_ACCEPTED

pytestmark = pytest.mark.slow


def test_it_names_a_wrong_password_and_takes_the_right_one_without_a_restart(tmp_path: Path) -> None:
    file, keys = tmp_path / "proxy.conf", f"proxyBesideApplication=true\naccessKey={ROOT.access_key}\n"
    file.write_text(f"{keys}secretKey=wrong\n")
    (folder := tmp_path / "broker").mkdir()
    with (
        Server(folder, authenticationEnabled="true", **INNER).start() as broker,
        Command(tmp_path, "proxy", "-c", file, "-n", broker.name_server, "--grpc-port", 0, "--metrics-port", 0).start() as proxy,
    ):
        metrics = int(re.findall(r":(\d+)/metrics", proxy.line("/metrics"))[0])
        proxy.wait_until(lambda: NOT_ACCEPTED in proxy.errors(), "the wrong password is logged")
        assert get(metrics, "/readyz")[0] == 503
        file.write_text(keys)
        proxy.wait_until(lambda: "continues to use its current password" in proxy.errors(), "the half-written file is logged")
        file.write_text(f"{keys}secretKey={ROOT.secret_key}\n")
        proxy.wait_until(lambda: get(metrics, "/readyz")[0] == 200, "the proxy is ready")
