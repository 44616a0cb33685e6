"""Beyond loopback, a server starts only with users, or if the operator has declined them."""

from __future__ import annotations

import json
import re
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from process.server import trmq
from trmq.cli.start import open_ports
from trmq.cli.start.open_ports import refuse_open_broker, refuse_open_controller, refuse_open_name_server, refuse_open_proxy
from trmq.config import load_broker, load_controller, load_namesrv
from trmq.errors import ConfigError

INNER = "innerClientAuthenticationCredentials=" + json.dumps({"accessKey": "brokers", "secretKey": "s"}, separators=(",", ":"))
OPERATOR = "initAuthenticationUser=" + json.dumps({"username": "root", "password": "p"}, separators=(",", ":"))
CHECKS = {
    "broker": (load_broker, refuse_open_broker),
    "proxy": (load_broker, refuse_open_proxy),
    "namesrv": (load_namesrv, refuse_open_name_server),
    "controller": (load_controller, refuse_open_controller),
}
OPEN = [
    ("broker", "bindAddress=0.0.0.0"),
    ("broker", "bindAddress=[::]"),
    ("broker", "brokerIP1=mq1"),
    ("broker", f"bindAddress=0.0.0.0 {INNER}"),
    ("broker", "adminListenPort=10920 adminBindAddress=0.0.0.0"),
    ("broker", "metricsPort=5557 metricsPromExporterHost=0.0.0.0"),
    ("broker", "enableDLegerCommitLog=true dLegerPeers=n0-192.0.2.1:40911 dLegerSelfId=n0"),
    ("broker", "machines=mq1;mq2;mq3 machineName=mq1"),
    ("proxy", "bindAddress=0.0.0.0"),
    ("proxy", "machines=mq1;mq2;mq3 bindAddress=0.0.0.0"),
    ("namesrv", "bindAddress=0.0.0.0"),
    ("namesrv", f"bindAddress=0.0.0.0 {INNER} controllerAuthenticationEnabled=true"),
    ("namesrv", "enableControllerInNamesrv=true controllerDLegerPeers=n0-192.0.2.1:9878"),
    ("controller", "controllerDLegerPeers=n0-192.0.2.1:9878"),
    ("controller", "controllerBindAddress=0.0.0.0"),
]
CLOSED = [
    *((server, "") for server in CHECKS),
    ("broker", "bindAddress=127.0.0.3 brokerIP1=mq1"),
    ("broker", "brokerIP1=localhost"),
    ("broker", "metricsPort=5557 metricsPromExporterHost=0.0.0.0 metricsToken=t"),
    ("proxy", "machines=mq1;mq2;mq3"),
    ("proxy", "machines=mq1;mq2;mq3 bindAddress=0.0.0.0 accessKey=app secretKey=s"),
    ("namesrv", f"bindAddress=0.0.0.0 {INNER} {OPERATOR} clusterAuthenticationEnabled=false"),
    ("controller", f"controllerBindAddress=0.0.0.0 {INNER} controllerAuthenticationEnabled=true"),
]


def refusal(server: str, settings: str, *, no_users: bool = False, environment: dict[str, str] | None = None) -> str:
    load, check = CHECKS[server]
    loaded = load("\n".join(settings.split()), environment=environment)
    try:
        check(loaded, no_users=no_users)
    except ConfigError as error:
        return str(error)
    return ""


@pytest.mark.parametrize(("server", "settings"), OPEN)
def test_an_open_server_is_refused_and_each_way_out_of_its_error_works(server: str, settings: str) -> None:
    users, declined = (" ".join(re.findall(r"\w+=[^\s;]*[^\s,;]", part)) for part in refusal(server, settings).split("--no-users"))
    assert "innerClientAuthenticationCredentials" in users
    assert refusal(server, f"{settings} {users}") == ""
    assert declined == "authenticationEnabled=false"
    assert refusal(server, f"{settings} {declined}") == ""
    assert refusal(server, settings, no_users=True) == ""


@pytest.mark.parametrize(("server", "settings"), CLOSED)
def test_a_server_on_loopback_or_with_users_needs_no_flag(server: str, settings: str) -> None:
    assert refusal(server, settings) == ""


@pytest.mark.parametrize(("ips", "is_refused"), [(["127.0.0.3"], False), (["127.0.0.3", "192.0.2.1"], True), ([], True)])
def test_a_host_name_counts_as_its_addresses(ips: list[str], is_refused: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(open_ports, "ips_of", AsyncMock(return_value=ips))
    assert bool(refusal("broker", "bindAddress=mq1")) == is_refused


@pytest.mark.parametrize(("server", "variable"), [("broker", "TRMQ_BIND_ADDRESS"), ("namesrv", "TRMQ_NAMESRV_BIND_ADDRESS")])
def test_in_the_image_the_error_names_variables_that_work(server: str, variable: str) -> None:
    image = {variable: "0.0.0.0"}
    for part in refusal(server, "", environment=image).split("--no-users"):
        assert refusal(server, "", environment=image | dict(re.findall(r"(TRMQ_\w+)=([^\s;]*[^\s,;])", part))) == ""


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    ["serve --store {}", "serve --groups 2 --store {}", "namesrv --store {}", "controller --store {}", "proxy -n 127.0.0.1:1", "console"],
)
def test_each_command_refuses_before_it_listens_or_writes(command: str, tmp_path: Path) -> None:
    """No machine has this address, so a server that is not refused cannot open a port either."""
    done = trmq(*command.format(tmp_path / "store").split(), "--bind", "192.0.2.1")
    assert done.code == 2
    assert "--no-users" in done.sentence
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize(("options", "line"), [((), "brokerIP1=mq1"), (("--namesrv",), "bindAddress=0.0.0.0")])
def test_config_check_says_the_same(options: tuple[str, ...], line: str, tmp_path: Path) -> None:
    (file := tmp_path / "server.conf").write_text(f"{line}\nstorePathRootDir={tmp_path}\n")
    assert "--no-users" in trmq("config", "check", file, *options).sentence
    assert trmq("config", "check", file, *options, "--no-users").code == 0
