"""Helm installs and upgrades the chart at Kubernetes' real API server, and the real scheduler places its pods. No pod runs."""

from __future__ import annotations

import json
import ssl
from base64 import b64decode
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from http.client import HTTPSConnection
from pathlib import Path

import pytest

from process.deploy.chart import BROKERS, PROTECTED, UNPROTECTED, USERS, Configs, configs_of
from process.deploy.rig import CHART, PATIENCE_S, output
from process.rig.ports import free_ports
from process.rig.processes import ServerProcess
from support.programs import need
from support.releases import LAST_RELEASE, unpack
from support.waiting import wait_until

pytestmark = pytest.mark.slow

RELEASE = "8965d7f2"
"""The commit of the first chart."""
BEFORE_PROTECTION = "46bb36f2"
"""The commit of the last chart without the value `protection`."""
OPEN = "--set=protection=off"
TOKEN = "only-for-this-test"
ZONE = "topology.kubernetes.io/zone"


class Kubernetes:
    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.stack, self.folder, self.servers = stack, folder, []
        client, peer, self.port = free_ports(3)
        etcd, peers, key = f"http://127.0.0.1:{client}", f"http://127.0.0.1:{peer}", folder / "key.pem"
        self.start(
            "etcd",
            f"--data-dir={folder}/data",
            *(f"--{option}-client-urls={etcd}" for option in ("listen", "advertise")),
            *(f"--{option}-peer-urls={peers}" for option in ("listen", "initial-advertise")),
            f"--initial-cluster=default={peers}",
        )
        output(need("openssl"), "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", key)
        (folder / "tokens").write_text(f"{TOKEN},admin,admin,system:masters\n")
        self.start(
            "kube-apiserver",
            f"--etcd-servers={etcd}",
            f"--secure-port={self.port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.0.0.0/24",
            f"--cert-dir={folder}",
            f"--token-auth-file={folder}/tokens",
            "--authorization-mode=RBAC",
            "--service-account-issuer=test",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--disable-admission-plugins=TaintNodesByCondition",  # no kubelet would lift the taint
        )
        wait_until(self.ready, "the API server is ready", PATIENCE_S)
        cluster = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": str(folder / "apiserver.crt")}
        parts = {"cluster": cluster, "user": {"token": TOKEN}, "context": {"cluster": "test", "user": "test"}}
        config = {f"{kind}s": [{"name": "test", kind: part}] for kind, part in parts.items()} | {"current-context": "test"}
        (folder / "config").touch(0o600)
        (folder / "config").write_text(json.dumps(config))
        scheduler = {
            "apiVersion": "kubescheduler.config.k8s.io/v1",
            "kind": "KubeSchedulerConfiguration",
            "clientConnection": {"kubeconfig": str(folder / "config")},
            "leaderElection": {"leaderElect": False},
            "profiles": [{"pluginConfig": [{"name": "PodTopologySpread", "args": {"defaultingType": "List"}}]}],  # no spread of its own
        }
        (folder / "scheduler.json").write_text(json.dumps(scheduler))
        self.start("kube-scheduler", f"--config={folder}/scheduler.json", "--secure-port=0")

    def start(self, program: str, *options: str) -> None:
        self.servers.append(server := ServerProcess([need(program), *options], self.folder / program, {}))
        server.start()
        self.stack.callback(server.kill)

    def ready(self) -> bool:
        for server in self.servers:
            assert server.running, server.output()
        with suppress(OSError):
            return self.request("/readyz")[0] == 200
        return False

    def request(self, path: str, body: dict | None = None) -> tuple[int, bytes]:
        trust = ssl.create_default_context(cafile=self.folder / "apiserver.crt")
        with closing(HTTPSConnection("127.0.0.1", self.port, context=trust, timeout=PATIENCE_S)) as connection:
            headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
            connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
            answer = connection.getresponse()
            return answer.status, answer.read()

    def create(self, path: str, name: str, labels: dict | None = None, **parts: object) -> None:
        status, text = self.request(f"{path}?fieldValidation=Strict", {"metadata": {"name": name, "labels": labels}, **parts})
        assert status == 201, text

    def all(self, namespace: str, kind: str, api: str = "api/v1") -> dict[str, dict]:
        status, text = self.request(f"/{api}/namespaces/{namespace}/{kind}")
        assert status == 200, text
        return {each["metadata"]["name"]: each for each in json.loads(text)["items"]}

    def namespace(self, name: str) -> None:
        self.create("/api/v1/namespaces", name, {"pod-security.kubernetes.io/enforce": "restricted"})
        self.create(f"/api/v1/namespaces/{name}/serviceaccounts", "default")

    def helm(self, namespace: str, *words: object, values: dict | None = None) -> str:
        (file := self.folder / "values.json").write_text(json.dumps(values or {}))
        command = [need("helm"), f"--kubeconfig={self.folder}/config", "-n", namespace, *words, *(["-f", file] if values else [])]
        return output("env", "-i", f"HOME={self.folder}", *command)  # a variable such as HELM_KUBEAPISERVER would name another cluster

    def sets(self, namespace: str) -> dict[str, dict]:
        return {name: each["spec"] for name, each in self.all(namespace, "statefulsets", "apis/apps/v1").items()}

    def secret(self, namespace: str, name: str, data: dict[str, str]) -> None:
        self.create(f"/api/v1/namespaces/{namespace}/secrets", name, stringData=data)

    def workloads(self, namespace: str) -> dict[str, dict]:
        return self.all(namespace, "statefulsets", "apis/apps/v1") | self.all(namespace, "deployments", "apis/apps/v1")

    def configs(self, namespace: str, changed_secrets: dict[str, dict[str, str]] | None = None) -> Configs:
        """What the servers would load if they started now, or after a change of these Secrets."""
        secrets = {
            name: {key: b64decode(text).decode() for key, text in each["data"].items()}
            for name, each in self.all(namespace, "secrets").items()
        }
        return configs_of(list(self.workloads(namespace).values()), secrets | (changed_secrets or {}))

    def place(self, namespace: str, name: str) -> list[str]:
        """Makes the pods of a StatefulSet, as its controller would, and returns their nodes."""
        servers = self.sets(namespace)[name]
        labels, pod = servers["template"]["metadata"]["labels"], servers["template"]["spec"]
        pod["volumes"] = [{"name": "data"}, *({"name": one["name"]} if "persistentVolumeClaim" in one else one for one in pod["volumes"])]
        for index in range(servers["replicas"]):
            self.create(f"/api/v1/namespaces/{namespace}/pods", f"{name}-{index}", labels, spec=pod)

        def nodes() -> list[str]:
            found = [each["spec"].get("nodeName") for each in self.all(namespace, "pods").values()]
            return found if all(found) else []

        return wait_until(nodes, "each pod has a node", PATIENCE_S)

    def node(self, name: str, labels: dict, cores: int = 4) -> None:
        room = {"cpu": str(cores), "memory": f"{cores}Gi", "pods": "110"}
        self.create("/api/v1/nodes", name, labels | {"kubernetes.io/hostname": name}, status={"capacity": room, "allocatable": room})


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    with ExitStack() as stack:
        cluster = Kubernetes(stack, tmp_path_factory.mktemp("kubernetes"))
        for kind in "PodMonitor", "PrometheusRule":  # stand-ins for the Prometheus Operator's definitions, which take any content
            schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
            spec = {"group": "monitoring.coreos.com", "scope": "Namespaced", "names": {"kind": kind, "plural": f"{kind.lower()}s"}}
            spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
            cluster.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", f"{kind.lower()}s.monitoring.coreos.com", spec=spec)
        wait_until(lambda: cluster.request("/apis/monitoring.coreos.com/v1/prometheusrules")[0] == 200, "the kinds exist", PATIENCE_S)
        yield cluster


@pytest.fixture
def old_chart(tmp_path: Path) -> Path:
    return unpack(RELEASE, tmp_path, "deploy/helm/trmq") / "deploy/helm/trmq"


OLD_SERVER = {
    "config": {"connectionsMax": 99},
    "envSecret": "users",
    "filesSecret": "tls",
    "storage": {"size": "7Gi", "className": "fast"},
    "resources": {"limits": {"memory": "2Gi"}},
    "terminationGracePeriodSeconds": 90,
    "podAnnotations": {"team": "shop"},
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"key": "mq", "operator": "Exists"}],
}
OLD_VALUES = {
    "image": {"repository": "example.com/trmq", "tag": 7, "pullPolicy": "Always", "pullSecrets": [{"name": "registry"}]},
    "clusterDomain": "example.local",
    "antiAffinity": "preferred",
    "broker": OLD_SERVER | {"groups": ["a", "b"], "voters": 5},
    "namesrv": OLD_SERVER | {"replicas": 3},
    "grpc": {"enabled": True, "serviceType": "LoadBalancer"},
    "podMonitor": {"enabled": True, "interval": "30s", "labels": {"release": "prometheus"}},
}
FEATURES = {
    "console": {"enabled": True},
    "proxy": {"enabled": True},
    "backup": {"enabled": True, "className": "shared"},
    "serviceAccount": {"create": True},
    "prometheusRule": {"enabled": True},
}


def test_an_upgrade_keeps_the_stores_names_and_addresses_of_a_release(kubernetes: Kubernetes, old_chart: Path) -> None:
    def lasting() -> tuple[dict, dict]:
        sets = kubernetes.sets("old")
        for servers in sets.values():
            pod = servers["template"]["spec"]
            (container,) = pod["containers"]
            container["args"] = [word for word in container["args"] if "metricsLabel" not in word and word != "--no-users"]
            container["volumeMounts"] = [each for each in container["volumeMounts"] if each["name"] != "backups"]
            pod["volumes"] = [each for each in pod["volumes"] if each["name"] != "backups"]
            container.pop("lifecycle", None)
            for key in "terminationGracePeriodSeconds", "topologySpreadConstraints", "serviceAccountName", "serviceAccount":
                pod.pop(key, None)
        services = {name: each["spec"] for name, each in kubernetes.all("old", "services").items() if name[3:] not in FEATURES}
        return sets, {name: (spec["clusterIP"], spec["ports"], spec["selector"]) for name, spec in services.items()}

    def everything() -> tuple[dict, dict]:
        return kubernetes.sets("old"), {name: each["spec"] for name, each in kubernetes.all("old", "services").items()}

    kubernetes.namespace("old")
    kubernetes.helm("old", "install", "mq", old_chart, values=OLD_VALUES)
    before = lasting()
    kubernetes.helm("old", "upgrade", "mq", CHART, "--reuse-values", OPEN, values=FEATURES)  # this ignores the defaults of the new chart
    assert lasting() == before
    reused = everything()
    assert reused[1]["mq-grpc"]["sessionAffinity"] == "None", "AWS makes no balancer for another"
    kubernetes.helm("old", "upgrade", "mq", CHART, OPEN, values=OLD_VALUES | FEATURES)
    assert everything() == reused
    kubernetes.helm("old", "rollback", "mq", 1)
    assert lasting() == before
    kubernetes.helm("old", "upgrade", "mq", CHART, "--reuse-values", OPEN)
    assert lasting() == before
    assert "mq-backups" in kubernetes.all("old", "persistentvolumeclaims")
    assert "deletionTimestamp" not in kubernetes.all("old", "persistentvolumeclaims")["mq-backups"]["metadata"]


def test_the_values_add_to_the_pods_and_to_the_balancer(kubernetes: Kubernetes) -> None:
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    apart = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "database"}}}
    pool = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "pool", "operator": "In", "values": ["plain"]}]}]}
    own = {
        "affinity": {"nodeAffinity": {required: pool}, "podAntiAffinity": {required: [apart]}},
        "env": [{"name": "TZ", "value": "UTC"}],
        "volumes": [{"name": "more", "emptyDir": {}}],
        "volumeMounts": [{"name": "more", "mountPath": "/more"}],
        "podLabels": {"billed": True, "app.kubernetes.io/name": "ignored"},
    }
    balancer = {"loadBalancerClass": "example.com/nlb", "loadBalancerSourceRanges": ["10.0.0.0/8"], "externalTrafficPolicy": "Local"}
    values = {
        "broker": own | {"groups": ["a", "b"]},
        "namesrv": own,
        "console": own | {"enabled": True},
        "grpc": balancer | {"serviceType": "LoadBalancer", "annotations": {"example.com/internal": True}},
        "proxy": own | balancer | {"enabled": True, "serviceType": "LoadBalancer", "advertise": "mq.example.com"},
        "haproxy": {"enabled": True},
        "backup": {"enabled": True, "existingClaim": "mine"},
        "serviceAccount": {"create": True, "name": "queue", "annotations": {"example.com/role": "backups"}},
    }
    kubernetes.namespace("new")
    kubernetes.helm("new", "install", "mq", CHART, values=values)

    console = kubernetes.all("new", "deployments", "apis/apps/v1")["mq-console"]["spec"]
    for name, spec in (kubernetes.sets("new") | {"console": console}).items():
        pod, (container,) = spec["template"]["spec"], spec["template"]["spec"]["containers"]
        own_term = [] if name == "console" else [apart | {"labelSelector": spec["selector"]}]
        assert pod["affinity"] == {"nodeAffinity": {required: pool}, "podAntiAffinity": {required: [apart, *own_term]}}
        assert own["env"][0] in container["env"]
        assert container["volumeMounts"][-1:] == own["volumeMounts"]
        assert (pod["serviceAccountName"], spec["template"]["metadata"]["labels"]["billed"]) == ("queue", "true")
        claims = [each["persistentVolumeClaim"]["claimName"] for each in pod["volumes"] if "persistentVolumeClaim" in each]
        mounted = any(each["mountPath"] == "/var/backups/trmq" for each in container["volumeMounts"])
        assert (claims, mounted) == ((["mine"], True) if "broker" in name else ([], False))
    assert not kubernetes.all("new", "persistentvolumeclaims")
    assert kubernetes.all("new", "serviceaccounts")["queue"]["metadata"]["annotations"]["example.com/role"] == "backups"
    service = kubernetes.all("new", "services")["mq-grpc"]
    assert balancer.items() <= service["spec"].items()
    assert service["metadata"]["annotations"]["example.com/internal"] == "true"
    assert balancer.items() <= kubernetes.all("new", "services")["mq-proxy"]["spec"].items()
    kubernetes.namespace("entrances")  # it refuses a pod that has more than the restricted rights
    for name in "mq-proxy", "mq-haproxy":
        pod = kubernetes.all("new", "deployments", "apis/apps/v1")[name]["spec"]["template"]["spec"]
        kubernetes.create("/api/v1/namespaces/entrances/pods", name, spec=pod | {"serviceAccountName": "default", "nodeName": "none"})

    for number in range(3):
        kubernetes.node(f"plain{number}", {"pool": "plain"})
    assert len(set(kubernetes.place("new", "mq-broker-a"))) == 3, "nodes without a zone serve too"


@pytest.mark.parametrize("spread", ["preferred", "required"])
def test_the_voters_get_a_zone_each_although_one_zone_has_more_room(kubernetes: Kubernetes, spread: str) -> None:
    for number, zone in enumerate("aaabc"):
        kubernetes.node(f"{zone}{number}-{spread}", {ZONE: zone, "pool": spread}, cores=64 if zone == "a" else 8)
    kubernetes.namespace(spread)
    kubernetes.helm(spread, "install", "mq", CHART, values={"zoneSpread": spread, "broker": {"nodeSelector": {"pool": spread}}})
    assert sorted(node[0] for node in kubernetes.place(spread, "mq-broker-a")) == ["a", "b", "c"]
    (rule,) = kubernetes.sets(spread)["mq-broker-a"]["template"]["spec"]["topologySpreadConstraints"]
    assert (rule["whenUnsatisfiable"] == "DoNotSchedule") == (spread == "required")


# --- the value `protection`

WITH_PROXY = {"proxy": {"enabled": True}}
WITH_USERS = WITH_PROXY | {"broker": {"envSecret": "users"}}


@pytest.mark.parametrize("options", [["--reuse-values"], []])
def test_an_upgrade_protects_an_earlier_release_with_users(kubernetes: Kubernetes, tmp_path: Path, options: list[str]) -> None:
    space = f"earlier{len(options)}"
    kubernetes.namespace(space)
    kubernetes.secret(space, "users", USERS)
    chart = unpack(BEFORE_PROTECTION, tmp_path, "deploy/helm/trmq") / "deploy/helm/trmq"
    kubernetes.helm(space, "install", "mq", chart, values=WITH_USERS)
    kubernetes.helm(space, "upgrade", "mq", CHART, *options, values=WITH_USERS)
    assert kubernetes.configs(space).protection == PROTECTED
    with pytest.raises(AssertionError, match="TRMQ_METRICS_TOKEN"):
        kubernetes.helm(space, "upgrade", "mq", CHART, "--reuse-values", "--set=podMonitor.enabled=true")


def test_an_earlier_release_without_users_is_upgraded_only_after_a_choice(kubernetes: Kubernetes, tmp_path: Path) -> None:
    kubernetes.namespace("open")
    chart = unpack(LAST_RELEASE, tmp_path, "deploy/helm/trmq") / "deploy/helm/trmq"
    kubernetes.helm("open", "install", "mq", chart, values=WITH_PROXY)
    with pytest.raises(AssertionError, match="protection=off"):
        kubernetes.helm("open", "upgrade", "mq", CHART, "--reuse-values")
    kubernetes.helm("open", "upgrade", "mq", CHART, "--reuse-values", OPEN)
    assert kubernetes.configs("open").protection == UNPROTECTED
    kubernetes.helm("open", "upgrade", "mq", CHART, "--reuse-values", "--set=protection=on")
    assert kubernetes.configs("open").broker.authentication_enabled


def test_a_new_release_with_users_stays_protected_until_it_is_switched_off(kubernetes: Kubernetes) -> None:
    kubernetes.namespace("protected")
    kubernetes.secret("protected", "users", USERS)
    kubernetes.helm("protected", "install", "mq", CHART, values=WITH_USERS)
    assert kubernetes.configs("protected").protection == PROTECTED
    assert BROKERS.secret_key not in kubernetes.helm("protected", "get", "all", "mq")
    for options, values, expected in [
        (["--reuse-values"], None, PROTECTED),
        ([], WITH_USERS, PROTECTED),
        (["--set=protection=off"], WITH_USERS, UNPROTECTED),
        ([], WITH_USERS, PROTECTED),
    ]:
        kubernetes.helm("protected", "upgrade", "mq", CHART, *options, values=values)
        assert kubernetes.configs("protected").protection == expected, options


def test_generated_users_outlast_an_upgrade_and_a_new_installation(kubernetes: Kubernetes) -> None:
    """The volumes outlast them too, and their stored passwords open only with the brokers' secret."""
    kubernetes.namespace("generated")
    kubernetes.helm("generated", "install", "mq", CHART, values=WITH_PROXY)
    first = kubernetes.configs("generated")
    assert first.namesrv.cluster_authentication_enabled
    kubernetes.helm("generated", "upgrade", "mq", CHART, values=WITH_PROXY)
    assert kubernetes.configs("generated") == first
    kubernetes.helm("generated", "uninstall", "mq")
    kubernetes.helm("generated", "install", "mq", CHART, values=WITH_PROXY)
    assert kubernetes.configs("generated") == first


def test_the_chart_reads_any_spelling_in_a_secret_and_lets_the_second_value_go(kubernetes: Kubernetes) -> None:
    users = {key.lower(): text for key, text in USERS.items()}
    more = {"TRMQ_secondInitAuthenticationUser": '{"username":"root","password":"old"}', "TRMQ_FLUSHDISKTYPE": "ASYNC_FLUSH"}
    kubernetes.namespace("spelling")
    kubernetes.secret("spelling", "users", users | more)
    kubernetes.helm("spelling", "install", "mq", CHART, values=WITH_USERS)
    found = kubernetes.configs("spelling")
    assert found.namesrv.configured_users == found.broker.configured_users
    assert found.broker.flush_disk_type == "ASYNC_FLUSH"
    assert kubernetes.configs("spelling", {"users": users}).namesrv.configured_users == PROTECTED[1]


def test_a_new_release_whose_secret_is_missing_must_be_told_whether_it_has_users(kubernetes: Kubernetes) -> None:
    kubernetes.namespace("unknown")
    with pytest.raises(AssertionError, match="protection=on"):
        kubernetes.helm("unknown", "install", "mq", CHART, values=WITH_USERS)
    kubernetes.helm("unknown", "install", "mq", CHART, "--set=protection=on", values=WITH_USERS)
    assert kubernetes.configs("unknown", {"users": USERS}).protection == PROTECTED


def test_a_release_in_a_new_namespace_counts_as_new(kubernetes: Kubernetes) -> None:
    variables = [{"name": name, "value": text.replace("$", "$$")} for name, text in USERS.items()]
    kubernetes.helm("created", "install", "mq", CHART, "--create-namespace", values=WITH_PROXY | {"broker": {"env": variables}})
    assert kubernetes.configs("created").protection == PROTECTED
