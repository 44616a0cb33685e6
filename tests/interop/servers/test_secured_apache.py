"""trmq beside an Apache master with access control, which refuses a request that it does not know as one without permission."""

from __future__ import annotations

import re
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import trmq.sync
from interop.access import ROOT, SETTINGS
from interop.mqadmin import Mqadmin
from process.rig.cluster import Cluster
from process.rig.probes import CLUSTER_INFO, call, slaves_at
from support.waiting import wait_until

USERS = "initAuthenticationUser", "innerClientAuthenticationCredentials"
AS_ROOT = SETTINGS | {
    "innerClientAuthenticationCredentials": '{"accessKey":"root","secretKey":"root-secret"}',
    "authenticationWhitelist": "28,907",  # the rig asks for the runtime info and the slaves without a signature
    "authorizationWhitelist": "28,907",
}


def test_a_slave_and_the_client_recognise_the_master_as_apaches(tmp_path: Path, java_home: Path) -> None:
    group = Cluster("trmq", tmp_path, groups=0)
    master = group.add("apache", "apache", brokerRole="SYNC_MASTER", **AS_ROOT)
    group.add("own", "trmq", brokerRole="SLAVE", brokerId=1, **AS_ROOT)
    with group:
        group.start()
        wait_until(lambda: slaves_at(master.port), "the slave follows")
        with trmq.sync.connect(group.name_server, credentials=ROOT) as mq, mq.producer() as producer:
            mq.admin.create_topic("orders", queues=1)
            assert producer.send("orders", "x").status is trmq.SendStatus.SEND_OK
            with pytest.raises(trmq.RemoteRefused, match="runs Apache RocketMQ"):
                mq.admin.purge_topic("orders")


def test_apaches_broker_and_mqadmin_use_a_name_server_that_checks_users(tmp_path: Path, java_home: Path) -> None:
    """Java's client and the broker's topics need nothing new. mqadmin reads its user from `conf/tools.yml`."""
    group = Cluster("trmq", tmp_path, groups=0)
    group.ns.settings |= {key: SETTINGS[key] for key in USERS} | {"clusterAuthenticationEnabled": "true"}
    group.add("apache", "apache", brokerName="apache", timerWheelEnable="true", **SETTINGS)
    with group, ExitStack() as stack:
        group.start()
        as_user = {}
        for name, password in ("root", ROOT.secret_key), ("shop", "shop-secret"):
            (conf := tmp_path / name / "conf").mkdir(parents=True)
            (conf / "tools.yml").write_text(f"accessKey: {name}\nsecretKey: {password}\n")
            as_user[name] = stack.enter_context(closing(Mqadmin(group, conf.parent)))
        root, shop = as_user.values()
        root("updateTopic", "-b", group.broker.address, "-t", "orders", "-w", "1", "-r", "1")
        wait_until(lambda: '"perm":6' in shop.output("topicRoute", "-t", "orders"), "the broker registers the topic")
        changes = [
            ("wipeWritePerm", "-b", "apache"),
            ("updateKvConfig", "-s", "space", "-k", "key", "-v", "value"),
            ("updateNamesrvConfig", "-k", "orderMessageEnable", "-v", "true"),
            ("getNamesrvConfig",),
        ]
        for words in changes:
            assert "authentication failed" in shop.output(*words), words
        assert '"perm":6' in shop("topicRoute", "-t", "orders")
        for words in changes:
            printed = root(*words)
        assert re.search(r"orderMessageEnable\s*=\s*true", printed)
        assert '"perm":4' in shop("topicRoute", "-t", "orders")
        root("deleteTopic", "-c", "DefaultCluster", "-t", "orders")
        assert "orders" not in shop("topicList").split()
        group.broker.stop()
        assert b"apache" not in call(group.ns_port, CLUSTER_INFO)[2]
        assert "unregistered" in group.ns.output()
    assert "refuses a request" not in group.ns.output().partition("with code 205")[0].rpartition("\n")[0], "the broker signs all requests"
