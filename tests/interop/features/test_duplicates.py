"""The official Java client repeats its sends after a failover. With duplicateWindowKeys the new master stores none of them twice."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

from interop.jvm import Driver
from interop.pair import Pair
from interop.stores import Log
from process.rig.cluster import Cluster
from process.rig.probes import call, commit_log_end, ha_status
from support.waiting import wait_until
from trmq.wire.codes import RequestCode


def test_the_retries_of_unanswered_sends_get_the_answers_of_their_first_copies(tmp_path: Path, java_home: Path) -> None:
    group = Cluster("trmq", tmp_path / "g", groups=0, duplicateWindowKeys=100_000, slaveTimeout=120_000)
    master = group.add("master", brokerRole="SYNC_MASTER")
    slave = group.add("slave", brokerRole="SLAVE", brokerId=1)
    group.start(master)
    java = Driver(group.name_server, tmp_path / "driver")
    try:
        pair = Pair(group, master, slave, java)
        java(do="load", topic=pair.topic, producer="loader", threads=4, size=5000, timeout=120_000)  # the client compresses these bodies
        pair.wait_acked_again()
        slave.pause()
        wait_until(lambda: unacknowledged_bytes(master.port), "a send waits for the slave")
        end = commit_log_end(master.port)
        master.pause()
        slave.resume()
        wait_until(lambda: commit_log_end(slave.port) >= end, "the slave has the unanswered sends")
        assert call(slave.port, RequestCode.TRMQ_CHANGE_ROLE, {"brokerRole": "ASYNC_MASTER", "brokerId": "0"})[0] == 0
        wait_until(lambda: f'"0":"127.0.0.1:{slave.port}"' in route(group, pair.topic), "the name server has the new master")
        java(do="send", topic="other", producer="loader", messages=[{"body": "a new topic makes the client ask for the addresses"}])
        master.kill()
        pair.wait_acked_again()
        pair.load_stop()
        pair.check_copy(slave)
        assert max(Counter(record.unique_key for record in Log(slave.store).by_offset().values()).values()) == 1
        assert int(json.loads(call(slave.port, RequestCode.GET_BROKER_RUNTIME_INFO)[2])["table"]["duplicatesAnswered"]) > 0
    finally:
        java.close()
        group.stop()


def unacknowledged_bytes(port: int) -> int:
    return sum(slave["diff"] for slave in ha_status(port)["haConnectionInfo"])


def route(group: Cluster, topic: str) -> str:
    return call(group.ns_ports[0], RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": topic, "acceptStandardJsonOnly": "true"})[2].decode()
