"""trmq beside an Apache master with access control, which refuses a request that it does not know as one without permission."""

from __future__ import annotations

from pathlib import Path

import pytest

import trmq.sync
from interop.access import ROOT, SETTINGS
from process.rig.cluster import Cluster
from process.rig.probes import slaves_at
from support.waiting import wait_until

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
