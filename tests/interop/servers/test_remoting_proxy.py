"""`trmq proxy --remoting-port` with real processes and the official clients. `python -m interop.unnoticed` plays many more failovers."""

from __future__ import annotations

import re
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from interop import network
from interop.applications import Application, create_topics
from interop.mapped_ports import OUTER_IP, mapped
from interop.mqadmin import Mqadmin
from interop.unnoticed import SQL92, play, proxy_of
from process.rig.cluster import Cluster
from process.rig.nodes import WITH_TIMERS
from process.rig.ports import LOOPBACK
from support.waiting import wait_until

OUTER_PORT, PORTS_OF_A_PAIR = 19000, 12


@pytest.mark.parametrize(
    ("mode", "clients"), [("vote", ["java-5", "java-4"]), pytest.param("controller", ["java-44", "go", "grpc"], marks=pytest.mark.long)]
)
def test_default_applications_notice_no_failover(mode: str, clients: list[str], tmp_path: Path, java_home: Path) -> None:
    """A pause leaves a send of each way unanswered. How soon deliveries go on depends on the machine, so only the long run judges that."""
    played = play(Cluster("trmq", tmp_path, mode, **SQL92), ["kill", "transfer", "pause"], clients)
    assert [one for one in played.findings if not played.depends_on_speed(one)] == []


@pytest.mark.parametrize("kind", ["trmq", pytest.param("apache", marks=pytest.mark.long)])
def test_a_client_that_reaches_only_the_mapped_ports_sends_consumes_and_runs_mqadmin(kind: str, tmp_path: Path, java_home: Path) -> None:
    if not network.available():
        pytest.skip(network.MISSING)
    group, outer = Cluster(kind, tmp_path, groups=0, **WITH_TIMERS[kind]), f"{OUTER_IP}:{OUTER_PORT}"
    master, _ = group.add("master"), group.add("slave", brokerId=1, brokerRole="SLAVE")
    with ExitStack() as stack:
        stack.callback(group.stop)
        group.start()
        port = int(stack.enter_context(proxy_of(group, "--advertise", outer))[1].rpartition(":")[2])
        there = stack.enter_context(mapped({OUTER_PORT + step: port + step for step in range(PORTS_OF_A_PAIR)}))
        create_topics("outside", master.port, LOOPBACK)
        mqadmin = stack.enter_context(closing(Mqadmin(group, tmp_path / "mqadmin", name_server=outer, prefix=there)))
        application = stack.enter_context(closing(Application("java-5", "outside", outer, tmp_path / "application", prefix=there)))
        wait_until(lambda: len(application.read().received) >= 30, "the application sends and consumes", 120)
        application.end_sends()
        wait_until(lambda: not application.read().missing(), "it has every acknowledged message")

        assert re.findall(r"broker-a +(\d) +(\S+) +V5", mqadmin("clusterList")) == [("0", f"{OUTER_IP}:19010"), ("1", f"{OUTER_IP}:19011")]
        assert f"to {OUTER_IP}:19010 success" in mqadmin("updateTopic", "-c", "DefaultCluster", "-t", "made")
        wait_until(lambda: "made" in mqadmin("topicList").split(), "the name server lists the topic")
        assert "SEND_OK" in mqadmin("sendMessage", "-t", "made", "-p", "hello", "-k", "greeting")
        wait_until(
            lambda: re.search(r"\n[0-9A-F]{32}", mqadmin.output("queryMsgByKey", "-t", "made", "-k", "greeting")), "its key is found"
        )
        assert "outside-plain" in mqadmin("consumerConnection", "-g", "outside-plain")
        assert "outside-plain" in mqadmin("consumerProgress", "-g", "outside-plain")
        assert "brokerRole" in mqadmin("getBrokerConfig", "-b", f"{OUTER_IP}:19011")
        assert "from NameServer success" in mqadmin("deleteTopic", "-c", "DefaultCluster", "-t", "made")
        assert "connect to" in mqadmin("brokerStatus", "-b", f"{LOOPBACK}:{master.port}", fails=True), "the broker itself is out of reach"
