"""The chart on one node."""

import re

import node
from client import create_topic, find_master, read, send
from steps import DEPLOY, ELECTION_TIMEOUT_MS, eventually, run, say, step

CHART = DEPLOY / "helm" / "trmq"
(TAG,) = re.findall(r"(?m)^appVersion: (\S+)", (CHART / "Chart.yaml").read_text())
SMALL = f"antiAffinity=preferred,broker.resources.requests.cpu=200m,broker.config.voterElectionTimeoutMs={ELECTION_TIMEOUT_MS}"
VALUES = f"{SMALL},protection=off"  # the client has no user
PODS = "/api/v1/namespaces/default/pods"
POD_COUNT = 5


def check() -> None:
    node.start(f"localhost/trmq:{TAG}")
    with step("Helm installs the chart"):
        for number in range(POD_COUNT):
            node.add_volume(f"disk{number}")
        say(f"   override for one emulated node: {VALUES}")
        notes = run("helm", "install", "mq", CHART, f"--kubeconfig={node.KUBECONFIG}", f"--set={VALUES}", "--disable-openapi-validation")
        (namesrv,) = re.findall(r'NAMESRV_ADDR="(.*)"', notes)
    with step("three voters and two name servers are ready"):
        pods = eventually(node.ready, PODS, POD_COUNT)
    with step("a client on the node sends and reads"):
        eventually(create_topic, namesrv)
        eventually(send, namesrv, "first")
        eventually(read, namesrv, "first")
    with step("the master's pod is deleted, and another voter serves all messages"):
        probes = {name: f"{pod['status']['podIP']}:5557" for name, pod in pods.items() if "broker" in name}
        deleted = eventually(find_master, probes)
        node.request("DELETE", f"{PODS}/{deleted}")
        del probes[deleted]
        say(f"   {eventually(find_master, probes)} replaces {deleted}")
        eventually(send, namesrv, "second")
        eventually(read, namesrv, "first", "second")
    with step("the deleted pod returns, and is ready"):
        for name, pod in eventually(node.ready, PODS, POD_COUNT).items():
            say(f"   {name} at {pod['status']['podIP']}, {pod['status']['containerStatuses'][0]['restartCount']} restarts")
