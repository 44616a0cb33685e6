"""What the Helm chart renders, and whether its commands work. `test_kubernetes.py` gives it to an API server."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
import yaml

from process.deploy.chart import KUBERNETES, pods_of, ports_of, rendered
from process.deploy.rig import CHART, DEPLOY, HAPROXY_FILE, IMAGE_ENV, PATIENCE_S, STOP_S, Node, deploy, haproxy, output
from process.metrics.scraping import get
from process.rig.ports import free_ports
from process.rig.processes import ServerProcess
from support.programs import need
from support.waiting import wait_until
from trmq.cli.servers.server_options import parse_options
from trmq.config import load_broker, load_namesrv
from trmq.relay.ports import assign, port_step

OPEN = {"protection": "off"}
"""For the tests whose subject is not the users."""
GRPC_DRAIN_S = 8


@pytest.mark.slow
def test_the_pods_of_the_chart_find_each_other_by_their_names_and_serve_through_both_services(tmp_path: Path) -> None:
    """One pod stands for each of the two Services, and has its name."""
    trusting = {"config": {"proxyProtocolTrustedAddresses": "127.0.0.0/24"}}
    chart = rendered(OPEN | {"broker": trusting, "proxy": {"enabled": True}, "haproxy": {"enabled": True}}, tmp_path)
    brokers, names = chart["StatefulSet"]
    voters = pods_of(brokers)
    (balancer,), (proxy,) = (each["spec"]["template"]["spec"]["containers"] for each in chart["Deployment"])
    text = chart["ConfigMap"][0]["data"]["haproxy.cfg"]
    (tmp_path / "haproxy.cfg").write_text(text.replace("127.0.0.1:", "mq-haproxy.shop.svc.cluster.local:"))  # the rig has no loopback there
    words = [word.removeprefix("/etc/haproxy/") for word in balancer["command"]]
    environment = {each["name"]: each["value"] for each in proxy["env"]}
    entrances = [
        Node("mq-haproxy", words[1:], {}, 9876, "mq-haproxy.shop.svc.cluster.local", program=[haproxy()]),
        Node("mq-proxy", proxy["args"], IMAGE_ENV | environment, 5557, "mq-proxy.shop.svc.cluster.local"),
    ]
    found = deploy(voters + pods_of(names) + entrances, environment["NAMESRV_ADDR"], tmp_path, *(f"{pod.host}:9876" for pod in entrances))
    assert found["born_at"] == ["127.0.0.1"]
    exposed = {each["metadata"]["name"]: {port["port"] for port in each["spec"]["ports"]} for each in chart["Service"]}
    assert all(set(found["ports"][pod.name]) - {5557} <= exposed[pod.name] for pod in entrances)
    assert sorted(found["announced"]) == [f"{pod.host}:10911" for pod in voters]
    for servers in (brokers, names):
        assert set(ports_of(servers).values()) <= {port for pod in pods_of(servers) for port in found["ports"][pod.name]}


@pytest.mark.slow
def test_the_service_of_the_proxy_has_the_port_of_each_broker(tmp_path: Path) -> None:
    groups = ["t", "orders", "a", "shop-a", "shop-k", "shop-07"]
    chart = rendered({"broker": {"groups": groups, "voters": 5}, "proxy": {"enabled": True}}, tmp_path)
    (service,) = [each["spec"] for each in chart["Service"] if each["metadata"]["name"] == "mq-proxy"]
    announced = {9876 + port_step(number, id) for number in assign(groups, {}, {}).values() for id in range(6)}
    assert announced | {port - 2 for port in announced} <= {port["port"] for port in service["ports"]}


def test_the_chart_has_the_same_settings_for_haproxy() -> None:
    settings = (line.partition("#")[0].strip().removesuffix(" send-proxy-v2") for line in HAPROXY_FILE.read_text().splitlines())
    template = (CHART / "templates" / "haproxy.yaml").read_text()
    assert [line for line in settings if line not in template and not re.search(r"127\.0\.0|^listen", line)] == []


@pytest.mark.slow
def test_each_group_of_the_chart_can_elect_and_has_its_own_budget(tmp_path: Path) -> None:
    chart = rendered(OPEN | {"broker": {"groups": ["a", "b"]}, "podMonitor": {"enabled": True}}, tmp_path)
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
    voter, names = (pods_of(servers, {"users": {}})[-1] for servers in rendered(OPEN | values, tmp_path)["StatefulSet"])
    config = load_broker(environment=voter.environment, flags=parse_options("serve", voter.arguments[1:]).flags).config
    assert [config.max_message_size, config.trace_on, config.region_id, config.grpc_server_port] == [*keys.values(), -1]
    assert config.dleger_peers.endswith(f";n4-{voter.host}:40911")
    assert load_namesrv(flags=parse_options("namesrv", names.arguments[1:]).flags).config.connections_max == 99


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "named"),
    [
        ("broker.voters=2", "voters"),
        ("broker.groups={A_1}", "groups"),
        (f"broker.groups={{{'a' * 50}}}", "too long"),
        ("brokers.voters=5", "brokers"),
        ("broker.storage.class=fast", "class"),
        ("backup.enabled=true", "ReadWriteMany"),
        ("protection=yes", "protection"),
        ("protection=on,broker.envSecret=users,broker.config.authenticationEnabled=false", "authenticationEnabled=false"),
        ("protection=on,broker.config.authenticationEnabled=true", "TRMQ_INNER_CLIENT_AUTHENTICATION_CREDENTIALS"),
        ("proxy.enabled=true,proxy.serviceType=LoadBalancer", "proxy.advertise"),
        ("haproxy.enabled=true,haproxy.serviceType=LoadBalancer", "haproxy.advertise"),
        ("prometheusRule.enabled=true", "podMonitor"),
        ("prometheusRule.enabled=true,podMonitor.enabled=true,prometheusRule.without={ConsumerLag}", "TrmqConsumerLag"),
    ],
)
def test_the_chart_refuses_values_that_would_not_work(value: str, named: str) -> None:
    done = subprocess.run([need("helm"), "template", "mq", CHART, KUBERNETES, f"--set={value}"], capture_output=True, text=True)
    assert (done.returncode, named in done.stderr) == (1, True), done.stderr


def test_the_schema_allows_only_the_values_that_the_chart_shows() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text())

    def check(values: dict, part: dict) -> None:
        part = schema["definitions"][part["$ref"].split("/")[-1]] if "$ref" in part else part
        assert (part["additionalProperties"], set(part["properties"])) == (False, set(values))
        for key, value in values.items():
            if value and isinstance(value, dict) and key != "resources":
                check(value, part["properties"][key])

    check(yaml.safe_load((CHART / "values.yaml").read_text()) | {"global": {}, "enabled": True}, schema)  # those of a subchart


@pytest.mark.slow
def test_a_broker_has_the_time_to_stop_after_its_balancer_has_dropped_it(tmp_path: Path) -> None:
    pod = rendered({"grpc": {"preStopSeconds": 45}}, tmp_path)["StatefulSet"][0]["spec"]["template"]["spec"]
    assert pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"] == ["sleep", "45"]
    assert pod["terminationGracePeriodSeconds"] >= 45 + GRPC_DRAIN_S + STOP_S


@pytest.mark.slow
def test_the_console_answers_its_probe_and_only_the_names_that_it_was_given(tmp_path: Path) -> None:
    (console,) = rendered(OPEN | {"console": {"enabled": True, "hosts": ["mq.example.com"]}}, tmp_path)["Deployment"]
    (container,), (port, namesrv) = console["spec"]["template"]["spec"]["containers"], free_ports(2)
    words = [word.replace("0.0.0.0", "127.0.0.1") for word in container["args"]]
    assert words != container["args"]
    command = [sys.executable, "-m", "trmq", *words, f"--port={port}"]
    server = ServerProcess(command, tmp_path, IMAGE_ENV | {"NAMESRV_ADDR": f"127.0.0.1:{namesrv}"})

    def status(host: str) -> int:
        with closing(HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as connection:
            connection.request("GET", "/", headers={"Host": host})
            return connection.getresponse().status

    server.start()
    try:
        wait_until(lambda: not server.running or get(port, container["readinessProbe"]["httpGet"]["path"])[0] == 200, "ready", PATIENCE_S)
        assert server.running, server.output()
        assert [status(host) for host in ("mq-console.shop:8080", "mq.example.com", "other.example.com")] == [200, 200, 403]
    finally:
        server.kill()


@pytest.mark.slow
def test_servers_and_targets_name_their_release_alike_and_keep_the_users_labels(tmp_path: Path) -> None:
    chart = rendered(
        OPEN | {"broker": {"groups": ["a", "b"], "config": {"metricsLabel": "team:x"}}, "podMonitor": {"enabled": True}}, tmp_path
    )
    _, voter, names = (pods_of(servers)[0].arguments for servers in chart["StatefulSet"])
    broker = load_broker(environment={}, flags=parse_options("serve", voter[1:]).flags).config
    assert (broker.metrics_label, broker.metrics_label_extra) == ("team:x", "trmq_release:shop/mq")
    assert broker.broker_cluster_name == "DefaultCluster"
    assert load_namesrv(flags=parse_options("namesrv", names[1:]).flags).config.metrics_label_extra == "trmq_release:shop/mq"
    (endpoint,) = chart["PodMonitor"][0]["spec"]["podMetricsEndpoints"]
    assert {"targetLabel": "trmq_release", "replacement": "shop/mq"} in endpoint["relabelings"]


def test_the_chart_has_the_same_alerts() -> None:
    assert (CHART / "alerts.yml").read_text() == (DEPLOY / "monitoring" / "alerts.yml").read_text(), "copy the file into the chart"


@pytest.mark.slow
def test_a_release_alerts_only_for_itself(tmp_path: Path) -> None:
    values = {"podMonitor": {"enabled": True}, "prometheusRule": {"enabled": True, "without": ["TrmqNotReady"]}}
    (tmp_path / "rules.yml").write_text(yaml.dump(rendered(values, tmp_path)["PrometheusRule"][0]["spec"]))
    faults = {"up": "0x30", "trmq_ready": "0x30", "trmq_master": "1x5 stale", "trmq_dead_letters_total": "0+1x30"}
    series = [
        {"series": f'{name}{{job="trmq",namespace="shop",trmq_release="shop/{release}"}}', "values": values}
        for name, values in faults.items()
        for release in ("mq", "other")
    ]
    alerts = [{"labels": f'{{alertname="Trmq{name}",trmq_release="shop/mq"}}', "value": 1} for name in ("Down", "NoMaster", "DeadLetters")]
    check = {"expr": 'sum by (alertname, trmq_release) (ALERTS{alertstate="firing"})', "eval_time": "20m", "exp_samples": alerts}
    tests = [{"interval": "1m", "input_series": series, "promql_expr_test": [check]}]
    (tmp_path / "test.yml").write_text(yaml.dump({"rule_files": ["rules.yml"], "tests": tests}))
    output(need("promtool"), "test", "rules", tmp_path / "test.yml")
