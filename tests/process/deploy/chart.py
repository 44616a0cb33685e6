"""Renders the Helm chart, and turns its objects into the arguments and variables that Kubernetes would give to the pods."""

from __future__ import annotations

import json
import re
from base64 import b64decode
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import yaml

from process.deploy.rig import CHART, IMAGE_ENV, Node, output
from support.programs import need
from trmq.cli.servers.server_options import parse_options
from trmq.cli.start.open_ports import refuse_open_broker, refuse_open_name_server, refuse_open_proxy
from trmq.config import BrokerConfig, NamesrvConfig, load_broker, load_namesrv
from trmq.credentials import Credentials

KUBERNETES = "--kube-version=1.28.0"
Secrets = Mapping[str, Mapping[str, str]]
"""The data of each Secret, by its name."""

OPERATOR = Credentials("root", "a$(POD_INDEX)$$b")
"""Kubernetes would change this password in an argument or a `value`, unless the chart escapes it."""
BROKERS = Credentials("brokers", "of-the-brokers")
OPERATOR_JSON = json.dumps({"username": OPERATOR.access_key, "password": OPERATOR.secret_key})
BROKERS_JSON = json.dumps({"accessKey": BROKERS.access_key, "secretKey": BROKERS.secret_key})
USERS = {
    "TRMQ_AUTHENTICATION_ENABLED": "true",
    "TRMQ_AUTHORIZATION_ENABLED": "true",
    "TRMQ_INIT_AUTHENTICATION_USER": OPERATOR_JSON,
    "TRMQ_INNER_CLIENT_AUTHENTICATION_CREDENTIALS": BROKERS_JSON,
}
"""The Secret of docs/tasks/kubernetes.md."""


def rendered(values: dict, folder: Path) -> dict[str, list[dict]]:
    """The chart's objects by their kind."""
    (file := folder / "values.json").write_text(json.dumps(values))
    output(need("helm"), "lint", "--strict", CHART, KUBERNETES, "-f", file)
    found: dict[str, list[dict]] = {}
    for each in filter(None, yaml.safe_load_all(output(need("helm"), "template", "mq", CHART, KUBERNETES, "-n", "shop", "-f", file))):
        found.setdefault(each["kind"], []).append(each)
    return found


def container_of(servers: dict) -> dict:
    (container,) = servers["spec"]["template"]["spec"]["containers"]
    return container


def ports_of(servers: dict) -> dict[str, int]:
    return {port["name"]: port["containerPort"] for port in container_of(servers)["ports"]}


def expanded(text: str, variables: Mapping[str, str]) -> str:
    return re.sub(r"\$\$|\$\((\w+)\)", lambda found: variables.get(found[1], found[0]) if found[1] else "$", text)


def variables_of(container: dict, index: int, secrets: Secrets) -> dict[str, str]:
    """The environment of a container. Raises `KeyError` where a kubelet would not start it."""
    variables: dict[str, str] = {}
    for source in container.get("envFrom", ()):
        variables |= secrets[source["secretRef"]["name"]]
    names = [each["name"] for each in container["env"]]
    assert len(names) == len(set(names)), "a server-side apply refuses a repeated name"
    for each in container["env"]:
        if "valueFrom" not in each:
            variables[each["name"]] = expanded(each["value"], variables)
        elif reference := each["valueFrom"].get("secretKeyRef"):
            data = secrets.get(reference["name"], {})
            if reference["key"] in data or not reference.get("optional"):
                variables[each["name"]] = data[reference["key"]]
        else:
            assert each["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.labels['apps.kubernetes.io/pod-index']"
            variables[each["name"]] = str(index)
    return variables


def pods_of(servers: dict, secrets: Secrets | None = None) -> list[Node]:
    """What Kubernetes makes of a StatefulSet. The pods of a Deployment get the host name of its Service."""
    container, service, pods = container_of(servers), servers["metadata"]["name"], []
    port = ports_of(servers)[container["readinessProbe"]["httpGet"]["port"]]
    for index in range(servers["spec"]["replicas"]):
        variables = variables_of(container, index, secrets or {})
        arguments = [expanded(word, variables) for word in container["args"]]
        name = f"{service}-{index}"
        host = f"{name}.{servers['spec']['serviceName']}" if "serviceName" in servers["spec"] else service
        pods.append(Node(name, arguments, IMAGE_ENV | variables, port, f"{host}.shop.svc.cluster.local"))
    return pods


class Configs(NamedTuple):
    broker: BrokerConfig
    namesrv: NamesrvConfig
    proxy: BrokerConfig

    @property
    def protection(self) -> tuple[bool, tuple[Credentials, ...], tuple[Credentials, ...]]:
        """All that the value `protection` changes. Compare it with PROTECTED or UNPROTECTED."""
        return self.namesrv.cluster_authentication_enabled, self.namesrv.configured_users, self.proxy.configured_users


PROTECTED = (True, (OPERATOR, BROKERS), (BROKERS,))
UNPROTECTED = (False, (), ())


OPEN_CHECKS = {"serve": refuse_open_broker, "namesrv": refuse_open_name_server, "proxy": refuse_open_proxy}


def generated(chart: dict[str, list[dict]]) -> Secrets:
    """The Secrets among the chart's objects."""
    return {
        secret["metadata"]["name"]: {key: b64decode(value).decode() for key, value in secret["data"].items()}
        for secret in chart.get("Secret", ())
    }


def configs_of(workloads: list[dict], secrets: Secrets) -> Configs:
    """The configurations that the servers load. Each must be allowed to start.

    `workloads` are the StatefulSets and the proxy's Deployment.
    """
    configs = {}
    for servers in workloads:
        pod = pods_of(servers, secrets)[0]
        command, *options = pod.arguments
        load = load_namesrv if command == "namesrv" else load_broker
        parsed = parse_options(command, options)
        loaded = load(environment=pod.environment, flags=parsed.flags)
        OPEN_CHECKS[command](loaded, no_users=parsed.no_users)
        configs[command] = loaded.config
    return Configs(configs["serve"], configs["namesrv"], configs["proxy"])
