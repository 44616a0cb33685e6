"""The files of deploy/ pass their tools' checks, and their commands form a working cluster. `deploy/container/check` builds the image."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
import threading
import tomllib
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import yaml

from deploy.rig import DEPLOY, DOCKERFILE, IMAGE, IMAGE_ENV, Node, deploy, output
from programs import need
from source_tree import ROOT
from trmq.cli.servers.server_options import parse_options
from trmq.config import BrokerConfig, load_broker, load_namesrv
from trmq.installation import VERSION

CHART = DEPLOY / "helm" / "trmq"
UNITS = sorted(DEPLOY.glob("systemd/*.service"))
STOP_S = BrokerConfig().hand_over_drain_ms / 1000 + 15
KUBERNETES = "--kube-version=1.28.0"


def test_the_files_name_this_version_and_extras_that_exist() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    texts = [DOCKERFILE, *(path.read_text() for path in (*DEPLOY.glob("compose/*"), CHART / "Chart.yaml", ROOT / "docs" / "deploy.md"))]
    assert set(re.findall(r"(?:/trmq:|appVersion: )([\d.]+)", "".join(texts))) == {VERSION}
    assert set(IMAGE["ARG"].removeprefix("EXTRAS=").split(",")) <= set(project["optional-dependencies"])


@pytest.mark.slow
@pytest.mark.parametrize(("status", "code"), [(200, 0), (503, 1)])
def test_the_health_check_passes_on_the_answer_of_readyz(status: int, code: int) -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_error(status if self.path == "/readyz" else 404, "the reason")

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        done = subprocess.run([sys.executable, DEPLOY / "container" / "trmq-ready", str(server.server_port)], capture_output=True)
    assert (done.returncode, b"the reason" in done.stdout) == (code, True)


# --- systemd


@pytest.mark.slow
def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    for unit in UNITS:
        (tmp_path / unit.name).write_text(unit.read_text().replace("/opt/trmq/bin/trmq", sys.executable))  # it must exist
    done = subprocess.run([need("systemd-analyze"), "verify", *tmp_path.iterdir()], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "trmq-" not in done.stderr, "a wrong key or value is only a warning"


@pytest.mark.slow
def test_the_brokers_unit_allows_the_system_calls_that_inspect_the_page_cache() -> None:
    """Without them the broker says nothing, but reads of old messages block it."""
    allowed = re.findall(r"SystemCallFilter=(.*)", (DEPLOY / "systemd" / "trmq-broker.service").read_text())[0].split()
    allowed += output(need("systemd-analyze"), "syscall-filter", "@default", "@system-service").split()
    called = set(re.findall(r"_libc\.(\w+)\(", (ROOT / "src/trmq/real_host/page_cache.py").read_text()))
    assert set() < called <= set(allowed)


@pytest.mark.slow
def test_the_units_run_on_one_machine_and_tell_systemd_when_they_have_started(tmp_path: Path) -> None:
    nodes = []
    for unit in UNITS:
        keys = dict(re.findall(r"(?m)^(\w+)=(.*)", unit.read_text()))
        assert int(keys["TimeoutStopSec"]) >= STOP_S
        arguments = [word.replace("/etc/trmq", str(unit.parent)) for word in shlex.split(keys["ExecStart"])[1:]]
        (port,) = re.findall(r"metricsPromExporterPort=(\d+)", Path(arguments[2]).read_text())
        nodes.append(Node(unit.stem, arguments, dict([keys["Environment"].split("=")]), int(port), notifies=True))
    assert deploy(nodes, "127.0.0.1:9876", tmp_path)["ports"]["trmq-broker"] == [], "the samples listen only on loopback"


# --- Compose


@pytest.mark.slow
@pytest.mark.parametrize(("file", "brokers"), [("single.yaml", 1), ("voters.yaml", 3)])
def test_a_compose_file_runs_and_publishes_on_loopback_what_clients_need(file: str, brokers: int, tmp_path: Path) -> None:
    services = json.loads(output(need("docker-compose"), "-f", DEPLOY / "compose" / file, "config", "--format=json"))["services"]
    ((owner, ports),) = [(name, service["ports"]) for name, service in services.items() if "ports" in service]
    assert all((port["host_ip"], int(port["published"])) == ("127.0.0.1", port["target"]) for port in ports)
    nodes = []
    for name, service in services.items():
        if not service.get("entrypoint"):
            assert name == owner or service["network_mode"] == f"service:{owner}"
            assert service["stop_grace_period"] == "1m0s"
            port = int(service["healthcheck"]["test"][-1]) if "healthcheck" in service else 5557
            nodes.append(Node(name, service.get("command") or json.loads(IMAGE["CMD"]), IMAGE_ENV | service.get("environment", {}), port))
    volumes = [volume["source"] for service in services.values() for volume in service.get("volumes", ())]
    assert len(volumes) == len(set(volumes)) >= brokers

    found = deploy(nodes, "127.0.0.1:9876", tmp_path)
    assert len(set(found["announced"]) & {f"127.0.0.1:{port['target']}" for port in ports}) == brokers
    assert {port["target"] for port in ports} <= set(found["ports"][nodes[0].name])


# --- Helm


def rendered(values: dict, folder: Path) -> dict[str, list[dict]]:
    """The chart's objects by their kind."""
    (file := folder / "values.json").write_text(json.dumps(values))
    output(need("helm"), "lint", "--strict", CHART, KUBERNETES, "-f", file)
    found: dict[str, list[dict]] = {}
    for each in filter(None, yaml.safe_load_all(output(need("helm"), "template", "mq", CHART, KUBERNETES, "-n", "shop", "-f", file))):
        found.setdefault(each["kind"], []).append(each)
    return found


def pods_of(servers: dict) -> list[Node]:
    """What Kubernetes makes of a StatefulSet."""
    (container,), pods = servers["spec"]["template"]["spec"]["containers"], []
    for index in range(servers["spec"]["replicas"]):
        fields = {"metadata.labels['apps.kubernetes.io/pod-index']": str(index)}
        own = {each["name"]: each.get("value") or fields[each["valueFrom"]["fieldRef"]["fieldPath"]] for each in container["env"]}
        words = [re.sub(r"\$\$|\$\((\w+)\)", lambda at, own=own: own[at[1]] if at[1] else "$", word) for word in container["args"]]
        name, port = f"{servers['metadata']['name']}-{index}", ports_of(servers)[container["readinessProbe"]["httpGet"]["port"]]
        pods.append(Node(name, words, IMAGE_ENV | own, port, f"{name}.{servers['spec']['serviceName']}.shop.svc.cluster.local"))
    return pods


def ports_of(servers: dict) -> dict[str, int]:
    return {port["name"]: port["containerPort"] for port in servers["spec"]["template"]["spec"]["containers"][0]["ports"]}


@pytest.mark.slow
def test_the_pods_of_the_chart_find_each_other_by_their_names(tmp_path: Path) -> None:
    brokers, names = rendered({}, tmp_path)["StatefulSet"]
    voters = pods_of(brokers)
    found = deploy(voters + pods_of(names), voters[0].environment["NAMESRV_ADDR"], tmp_path)
    assert sorted(found["announced"]) == [f"{pod.host}:10911" for pod in voters]
    for servers in (brokers, names):
        assert set(ports_of(servers).values()) <= {port for pod in pods_of(servers) for port in found["ports"][pod.name]}


@pytest.mark.slow
def test_each_group_of_the_chart_can_elect_and_has_its_own_budget(tmp_path: Path) -> None:
    chart = rendered({"broker": {"groups": ["a", "b"]}, "podMonitor": {"enabled": True}}, tmp_path)
    sets = {each["metadata"]["name"]: each["spec"] for each in chart["StatefulSet"]}
    services, budgets = ({each["metadata"]["name"]: each["spec"] for each in chart[kind]} for kind in ("Service", "PodDisruptionBudget"))

    def selected(labels: dict) -> list[str]:
        return [name for name, spec in sets.items() if labels.items() <= spec["template"]["metadata"]["labels"].items()]

    for name, spec in sets.items():
        service, budget = services[spec["serviceName"]], budgets[name]
        assert selected(service["selector"]) == selected(budget["selector"]["matchLabels"]) == [name]
        policy = "OrderedReady" if "namesrv" in spec["serviceName"] else "Parallel"
        assert (spec["podManagementPolicy"], service["publishNotReadyAddresses"], budget["maxUnavailable"]) == (policy, True, 1)
        assert spec["template"]["spec"]["terminationGracePeriodSeconds"] >= STOP_S
    assert selected(services["mq-grpc"]["selector"]) == ["mq-broker-a", "mq-broker-b"]
    assert selected(chart["PodMonitor"][0]["spec"]["selector"]["matchLabels"]) == list(sets)


@pytest.mark.slow
def test_the_values_of_the_chart_reach_the_servers_unchanged(tmp_path: Path) -> None:
    keys = {"maxMessageSize": 8_000_000, "traceOn": False, "regionId": 'a "$$b'}
    broker = {"voters": 5, "config": keys, "envSecret": "users", "filesSecret": "tls", "storage": {"className": "fast"}}
    values = {"broker": broker, "namesrv": {"config": {"connectionsMax": 99}}, "grpc": {"enabled": False}, "antiAffinity": "preferred"}
    voter, names = (pods_of(servers)[-1] for servers in rendered(values, tmp_path)["StatefulSet"])
    config = load_broker(environment=voter.environment, flags=parse_options("serve", voter.arguments[1:]).flags).config
    assert [config.max_message_size, config.trace_on, config.region_id, config.grpc_server_port] == [*keys.values(), -1]
    assert config.dleger_peers.endswith(f";n4-{voter.host}:40911")
    assert load_namesrv(flags=parse_options("namesrv", names.arguments[1:]).flags).config.connections_max == 99


@pytest.mark.slow
@pytest.mark.parametrize(("value", "named"), [("voters=2", "voters"), ("groups={A_1}", "groups"), (f"groups={{{'a' * 50}}}", "too long")])
def test_the_chart_refuses_a_group_that_would_not_work(value: str, named: str) -> None:
    done = subprocess.run([need("helm"), "template", "mq", CHART, KUBERNETES, f"--set=broker.{value}"], capture_output=True, text=True)
    assert (done.returncode, named in done.stderr) == (1, True), done.stderr
