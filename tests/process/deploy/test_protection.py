"""The chart's value `protection`, where Helm has no connection. `test_kubernetes.py` has the cases in which it reads the cluster."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from process.deploy.chart import (
    BROKERS,
    BROKERS_JSON,
    KUBERNETES,
    OPERATOR,
    OPERATOR_JSON,
    PROTECTED,
    UNPROTECTED,
    USERS,
    Configs,
    Secrets,
    configs_of,
    container_of,
    generated,
    pods_of,
    rendered,
    variables_of,
)
from process.deploy.rig import CHART, DEPLOY, Visitor, deploy, output
from process.server import CLEAN_ENV
from support.programs import need
from trmq.credentials import Credentials
from trmq.wire.codes import ResponseCode

pytestmark = pytest.mark.slow

ON = {"protection": "on", "proxy": {"enabled": True, "replicas": 1}}
IN_SECRET = {"envSecret": "users"}
IN_CONFIG = {
    "config": {
        "authenticationEnabled": True,
        "initAuthenticationUser": json.loads(OPERATOR_JSON),
        "innerClientAuthenticationCredentials": BROKERS_JSON,
    }
}
WRONG_BROKERS_JSON = json.dumps({"accessKey": "brokers", "secretKey": "overridden"})


def from_secret(variable: str, secret: str, key: str) -> dict:
    return {"name": variable, "valueFrom": {"secretKeyRef": {"name": secret, "key": key}}}


WAYS = {
    "secret": (IN_SECRET, {"users": USERS}),
    "config": (IN_CONFIG, {}),
    "env in other spellings": (
        {
            "env": [
                {"name": "TRMQ_authenticationEnabled", "value": "True"},
                from_secret("TRMQ_initAuthenticationUser", "other", "operator"),
                {"name": "trmq_inner_client_authentication_credentials", "value": BROKERS_JSON},
            ]
        },
        {"other": {"operator": OPERATOR_JSON}},
    ),
    "env with references": (
        IN_SECRET
        | {
            "env": [
                from_secret("INNER", "other", "password"),
                {"name": "TRMQ_INIT_AUTHENTICATION_USER", "value": '{"username":"root","password":"$(FIRST)$$(POD_INDEX)$$$$b"}'},
                {"name": "TRMQ_INNER_CLIENT_AUTHENTICATION_CREDENTIALS", "value": '{"accessKey":"brokers","secretKey":"$(INNER)"}'},
            ]
        },
        {"users": {"TRMQ_AUTHENTICATION_ENABLED": "true", "FIRST": "a"}, "other": {"password": BROKERS.secret_key}},
    ),
    "config beats env and secret": (
        IN_CONFIG | IN_SECRET | {"env": [{"name": "TRMQ_INNER_CLIENT_AUTHENTICATION_CREDENTIALS", "value": WRONG_BROKERS_JSON}]},
        {"users": USERS | {"TRMQ_INNER_CLIENT_AUTHENTICATION_CREDENTIALS": WRONG_BROKERS_JSON}},
    ),
}
"""The values of `broker`, and the Secrets, for each way to give the same users."""


def configs(values: dict, secrets: Secrets, folder: Path) -> Configs:
    chart = rendered(values, folder)
    return configs_of(chart["StatefulSet"] + chart["Deployment"], secrets)


@pytest.mark.parametrize("way", WAYS)
def test_the_name_servers_and_the_proxy_get_the_users_of_the_brokers_but_not_as_arguments(way: str, tmp_path: Path) -> None:
    broker, secrets = WAYS[way]
    chart = rendered(ON | {"broker": broker}, tmp_path)
    (_, names), (proxy,) = chart["StatefulSet"], chart["Deployment"]
    found = configs_of([*chart["StatefulSet"], proxy], secrets)
    assert found.broker.configured_users == (OPERATOR, BROKERS)
    assert found.protection == PROTECTED
    assert "--set=clusterAuthenticationEnabled=true" in container_of(names)["args"], "an older image would ignore a variable"
    assert "secretKey" not in str([pods_of(servers, secrets)[0].arguments for servers in (names, proxy)])
    assert "envFrom" not in container_of(proxy), "that would give it the operator's password"


@pytest.mark.parametrize(("choice", "expected"), [("auto", PROTECTED), ("off", UNPROTECTED), (False, UNPROTECTED), (True, PROTECTED)])
def test_without_a_connection_auto_protects_too(choice: object, expected: tuple, tmp_path: Path) -> None:
    assert configs(ON | {"protection": choice, "broker": IN_CONFIG}, {}, tmp_path).protection == expected


def test_without_users_the_chart_generates_them_and_gives_prometheus_the_token(tmp_path: Path) -> None:
    values = {"proxy": {"enabled": True}, "console": {"enabled": True}, "podMonitor": {"enabled": True}}
    chart = rendered(values, tmp_path)
    secrets = generated(chart)
    console, proxy = chart["Deployment"]
    found = configs_of([*chart["StatefulSet"], proxy], secrets)
    operator, brokers = found.broker.configured_users
    assert found.broker.authorization_enabled
    assert found.protection == (True, (operator, brokers), (brokers,))
    assert generated(rendered(values, tmp_path)) != secrets
    place = chart["PodMonitor"][0]["spec"]["podMetricsEndpoints"][0]["authorization"]["credentials"]
    assert {config.metrics_token for config in found} == {secrets[place["name"]][place["key"]]}
    assert "--require-login" in container_of(console)["args"]
    assert variables_of(container_of(console), 0, secrets)["TRMQ_SECRET_KEY"] == brokers.secret_key


@pytest.mark.parametrize("declined", [{"protection": "off"}, {"broker": {"config": {"authenticationEnabled": False}}}])
def test_a_release_that_declines_users_starts_without(declined: dict, tmp_path: Path) -> None:
    chart = rendered(declined | {"proxy": {"enabled": True}, "console": {"enabled": True}, "podMonitor": {"enabled": True}}, tmp_path)
    console, proxy = chart["Deployment"]
    assert configs_of([*chart["StatefulSet"], proxy], {}).protection == UNPROTECTED
    assert "--no-users" in container_of(console)["args"]
    assert "Secret" not in chart
    assert "authorization" not in chart["PodMonitor"][0]["spec"]["podMetricsEndpoints"][0]


def test_the_token_of_the_users_own_secret_reaches_all_servers_and_prometheus(tmp_path: Path) -> None:
    chart = rendered(ON | {"broker": IN_SECRET, "podMonitor": {"enabled": True}}, tmp_path)
    found = configs_of(chart["StatefulSet"] + chart["Deployment"], {"users": USERS | {"TRMQ_METRICS_TOKEN": "t"}})
    assert {config.metrics_token for config in found} == {"t"}
    (endpoint,) = chart["PodMonitor"][0]["spec"]["podMetricsEndpoints"]
    assert endpoint["authorization"] == {"credentials": {"name": "users", "key": "TRMQ_METRICS_TOKEN"}}


def test_a_change_of_the_passwords_needs_only_the_secret_and_restarts(tmp_path: Path) -> None:
    second = {
        "TRMQ_SECOND_INIT_AUTHENTICATION_USER": '{"username":"root","password":"new"}',
        "TRMQ_SECOND_INNER_CLIENT_AUTHENTICATION_CREDENTIALS": '{"accessKey":"brokers","secretKey":"new"}',
        "TRMQ_SIGNATURE_NONCE_REQUIRED": "true",
    }
    found = configs(ON | {"broker": IN_SECRET}, {"users": USERS | second}, tmp_path)
    assert found.namesrv.configured_users == (OPERATOR, Credentials("root", "new"), BROKERS, Credentials("brokers", "new"))
    assert found.namesrv.signature_nonce_required


@pytest.mark.parametrize("component", ["StatefulSet", "Deployment"])
def test_no_name_server_or_proxy_starts_before_the_secret_of_the_brokers_exists(component: str, tmp_path: Path) -> None:
    with pytest.raises(KeyError, match="TRMQ_INNER_CLIENT_AUTHENTICATION_CREDENTIALS"):
        pods_of(rendered(ON | {"broker": IN_SECRET}, tmp_path)[component][-1])


@pytest.mark.parametrize(
    ("broker", "secret"),
    [
        ({"config": {"flushDiskType": "ASYNC_FLUSH"}}, {}),
        ({"env": [{"name": "TRMQ_FLUSH_DISK_TYPE", "value": "ASYNC_FLUSH"}]}, {}),
        ({"env": [{"name": "TRMQ_FLUSHDISKTYPE", "value": "ASYNC_FLUSH"}]}, {}),
        ({}, {"TRMQ_FLUSH_DISK_TYPE": "ASYNC_FLUSH"}),
        ({}, {"TRMQ_flushDiskType": "ASYNC_FLUSH"}),
    ],
)
def test_the_user_can_decline_the_flush_alone(broker: dict, secret: dict, tmp_path: Path) -> None:
    found = configs(ON | {"broker": IN_SECRET | broker}, {"users": USERS | secret}, tmp_path)
    assert found.broker.flush_disk_type == "ASYNC_FLUSH"
    assert found.broker.console_login_required


def test_the_own_secret_of_the_name_servers_wins(tmp_path: Path) -> None:
    own = {"TRMQ_NAMESRV_INIT_AUTHENTICATION_USER": '{"username":"other","password":"own"}'}
    found = configs(ON | {"broker": IN_SECRET, "namesrv": {"envSecret": "names"}}, {"users": USERS, "names": own}, tmp_path)
    assert found.namesrv.configured_users == (Credentials("other", "own"), BROKERS)


@pytest.mark.parametrize("source", [{"value": "$(OTHER)"}, {"valueFrom": {"fieldRef": {"fieldPath": "metadata.annotations['user']"}}}])
def test_the_chart_refuses_a_user_that_would_differ_in_another_pod(source: dict, tmp_path: Path) -> None:
    variables = [{"name": "USER"} | source, {"name": "TRMQ_INIT_AUTHENTICATION_USER", "value": "$(USER)"}]
    (file := tmp_path / "values.json").write_text(json.dumps(ON | {"broker": IN_SECRET | {"env": variables}}))
    done = subprocess.run([need("helm"), "template", "mq", CHART, KUBERNETES, "-f", file], capture_output=True, text=True)
    assert (done.returncode, "TRMQ_INIT_AUTHENTICATION_USER" in done.stderr) == (1, True), done.stderr


def check_of_the_notes(values_file: Path) -> tuple[str, list[str]]:
    """The pod and the command that NOTES.txt names for a check. The command's program is that of the image."""
    helm = ["env", "-i", f"HOME={values_file.parent}", need("helm")]
    notes = output(*helm, "install", "mq", CHART, "--dry-run=client", "-n", "shop", "-f", values_file)
    ((pod, command),) = re.findall(r"kubectl exec -n shop (\S+) -- (.*)", notes)
    program, *words = shlex.split(command)
    return pod, [sys.executable, str(DEPLOY / "container" / program), *words]


def test_the_protected_pods_serve_through_the_proxy_and_take_a_change_only_from_the_operator(tmp_path: Path) -> None:
    """The group's name gives no number, so the proxy has ports for it only if the name servers take its record."""
    chart = rendered({"proxy": ON["proxy"], "broker": {"groups": ["orders"]}}, tmp_path)
    (secret,) = generated(chart).values()
    pods = {pod.name: pod for servers in chart["StatefulSet"] + chart["Deployment"] for pod in pods_of(servers, generated(chart))}
    namesrv, proxy = (f"{pods[name].host}:9876" for name in ("mq-namesrv-0", "mq-proxy-0"))
    operator = {"TRMQ_ACCESS_KEY": "root", "TRMQ_SECRET_KEY": json.loads(secret["TRMQ_INIT_AUTHENTICATION_USER"])["password"]}
    change = [sys.executable, str(Path(__file__).with_name("kv_change.py"))]
    pod, check = check_of_the_notes(tmp_path / "values.json")
    commands = {
        "check": (check, pods[pod].environment),
        "operator": ([*change, namesrv], operator),
        "stranger": ([*change, namesrv], {}),
        "stranger at the proxy": ([*change, proxy], {}),
    }
    finished = deploy(list(pods.values()), namesrv, tmp_path, proxy, visitor=Visitor(operator, commands))["finished"]
    refused = {name: text for name, (code, text) in finished.items() if code}
    assert list(refused) == ["stranger", "stranger at the proxy"], refused
    assert all(f"code {ResponseCode.NO_PERMISSION:d}:" in text for text in refused.values()), refused


def test_the_command_for_the_operator_says_where_it_works() -> None:
    command = [sys.executable, DEPLOY / "container" / "trmq-as-operator", "ha", "status"]
    done = subprocess.run(command, env=CLEAN_ENV | USERS, capture_output=True, text=True)
    assert (done.returncode, "name server's pod" in done.stderr) == (1, True), done.stderr
