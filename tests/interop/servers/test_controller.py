"""Apache's brokers and `mqadmin` under trmq's controller. The same steps under Apache's controller show that the test asks nothing else."""

from __future__ import annotations

import re
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

import pytest

from interop.jvm import Driver, DriverError
from interop.mqadmin import Mqadmin
from interop.stores import Log, check_equal, offset_of
from process.rig.cluster import Cluster
from process.rig.nodes import Broker
from process.rig.probes import call, commit_log_end
from process.server import SEND, send_fields
from support.waiting import wait_until

APPLY_BROKER_ID = 1013


def warm_up(mqadmin: Mqadmin, address: str) -> None:
    """On a busy machine, the JVM's first connection takes longer than mqadmin waits."""
    for _ in range(5):
        with suppress(AssertionError):
            mqadmin("getControllerMetaData", "-a", address)
            return


def test_mqadmin_reads_elects_and_cleans_through_a_follower(tmp_path: Path, java_home: Path) -> None:
    group = Cluster("trmq", tmp_path, "controller", groups=0, controllers=2, controller_settings={"controllerElectionTimeoutMs": 10_000})
    with ExitStack() as stack:
        stack.callback(group.stop)
        group.start()
        leader = group.leader()
        (address,) = [f"127.0.0.1:{node.port}" for node in group.controllers if node is not leader]
        for id in "12":
            fields = {"clusterName": "c", "brokerName": "g", "appliedBrokerId": id, "registerCheckCode": f"127.0.0.1:{id};0"}
            assert call(leader.port, APPLY_BROKER_ID, fields)[0] == 0
        mqadmin = stack.enter_context(closing(Mqadmin(group, tmp_path / "mqadmin")))
        warm_up(mqadmin, address)
        text = mqadmin("getControllerMetaData", "-a", address)
        assert f"#ControllerLeaderAddress\t127.0.0.1:{leader.port}" in text
        assert text.count("#Peer:") == 2
        text = mqadmin("electMaster", "-a", address, "-c", "c", "-bn", "g", "-b", "2")
        assert "#BrokerMasterAddr\t127.0.0.1:2\n#MasterEpoch\t1" in text
        text = mqadmin("getSyncStateSet", "-a", address, "-b", "g")
        assert re.search(r"\nInSyncReplica:.*brokerId=2.*\s+NotInSyncReplica:.*brokerId=1", text), text
        assert "success" in mqadmin("cleanBrokerMetadata", "-a", address, "-c", "c", "-bn", "g", "-b", "1", "-l")
        assert group.view("g").ids == {2: 2}


@pytest.mark.long
def test_mqadmin_moves_the_master_of_trmqs_brokers_and_lists_their_epochs(tmp_path: Path, java_home: Path) -> None:
    def has_two_copies(master: Broker) -> bool:
        """The controller keeps the set, so it shows the slave before the roles have changed. A slow slave leaves and returns."""
        return call(master.port, SEND, {key: str(value) for key, value in send_fields("t").items()}, b"x")[0] == 0

    group = Cluster("trmq", tmp_path, "controller", groups=0)
    one, two = group.add("one"), group.add("two")
    with ExitStack() as stack:
        stack.callback(group.stop)
        group.start()
        mqadmin = stack.enter_context(closing(Mqadmin(group, tmp_path / "mqadmin")))
        warm_up(mqadmin, address := group.controller_address)
        ends = []
        for master, slave in ((two, one), (one, two)):
            group.wait_in_sync(slave, master)
            mqadmin("electMaster", "-a", address, "-c", "DefaultCluster", "-bn", "broker-a", "-b", str(group.view().ids[master.port]))
            group.wait_in_sync(master, slave)
            wait_until(partial(has_two_copies, master), "the slave follows its new master")
            ends.append((group.view().epoch, commit_log_end(master.port)))
        assert f"#MasterAddr\t127.0.0.1:{one.port}\n" in mqadmin("getSyncStateSet", "-a", address, "-c", "DefaultCluster")
        text = mqadmin("getBrokerEpoch", "-b", "broker-a")
    (first, middle), (second, end) = ends
    assert text.count(f"epoch={first}, startOffset=0, endOffset={middle}") == 2, text
    assert text.count(f"epoch={second}, startOffset={middle}, endOffset={end}") == 2, text


@pytest.mark.long
@pytest.mark.parametrize(("controller", "count"), [("trmq", 3), ("apache", 1)])
def test_apaches_brokers_fail_over_and_mqadmin_moves_the_master_back(controller: str, count: int, tmp_path: Path, java_home: Path) -> None:
    group = Cluster("trmq", tmp_path, "controller", groups=0, controller=controller, controllers=count)
    one, two = group.add("one", "apache"), group.add("two", "apache")
    acked: list[dict] = []

    def send_to(master: Broker) -> None:
        def stored() -> bool:
            answers = java(do="send", topic="t", poll=200, messages=[{"body": "x"}] * 10)
            acked.extend(answer for answer in answers if answer["status"] == "SEND_OK")
            return answers[-1]["status"] == "SEND_OK" and int(answers[-1]["offset_id"][8:16], 16) == master.port

        wait_until(stored, f"{master.folder.name} takes messages", despite=(OSError, DriverError))

    with ExitStack() as stack:
        stack.callback(group.stop)
        group.start()
        java = stack.enter_context(closing(Driver(group.name_server, tmp_path / "driver")))
        mqadmin = stack.enter_context(closing(Mqadmin(group, tmp_path / "mqadmin")))
        send_to(one)
        group.wait_in_sync(one, two)
        send_to(one)

        one.kill()
        group.wait_in_sync(two)
        send_to(two)
        if count > 1:
            group.leader().kill()
        one.start_and_wait()
        group.wait_in_sync(two, one)

        leader, target = group.leader(), ("-c", "DefaultCluster", "-bn", "broker-a")
        address = f"127.0.0.1:{leader.port}"
        warm_up(mqadmin, address)
        assert f"#ControllerLeaderAddress\t{address}" in mqadmin("getControllerMetaData", "-a", address)
        assert "#MasterBrokerId\t2\n" in (text := mqadmin("getSyncStateSet", "-a", address, "-b", "broker-a"))
        assert "#MasterEpoch\t2\n" in text
        assert text.count("alive=true") == 2
        mqadmin("electMaster", "-a", address, *target, "-b", "1", fails=controller == "apache")  # it cannot read Apache's own answer
        assert group.view()[:2] == (one.port, 3)
        send_to(one)
        group.wait_in_sync(one, two)
        wait_until(lambda: commit_log_end(one.port) == commit_log_end(two.port), "the slave has caught up")

        assert "still alive" in mqadmin("cleanBrokerMetadata", "-a", address, *target, "-b", "2", fails=True)
        two.kill()
        group.wait_in_sync(one)
        assert "success" in mqadmin("cleanBrokerMetadata", "-a", address, *target, "-b", "2")
        assert group.view().ids == {one.port: 1}

    check_equal(one.store, two.store)
    records = Log(one.store).by_offset()
    assert [records[offset_of(answer["offset_id"])].unique_key for answer in acked] == [answer["id"] for answer in acked]
