"""Official and own consumers that have read more than a slave has, when that slave is made the master."""

from __future__ import annotations

from pathlib import Path

from interop.jvm import Driver
from interop.servers.slow_consumers import JavaConsumer, Members, OwnConsumer, send, wait_all
from process.rig.cluster import Cluster
from process.rig.ports import free_port
from process.rig.probes import call


def test_consumers_get_all_that_the_new_master_stores(tmp_path: Path, java_home: Path) -> None:
    """Before the clients look at the route, the new master has stored more than they had read beyond its log."""
    group = Cluster("trmq", tmp_path / "g", groups=0, mappedFileSizeCommitLog=1 << 20)
    master = group.add("master", brokerRole="SYNC_MASTER")
    slave = group.add("slave", brokerRole="SLAVE", brokerId=1)
    group.start(master)
    java = Driver(group.name_server, tmp_path / "driver")
    consumers: Members = [OwnConsumer(group.name_server)]
    try:
        consumers.append(JavaConsumer(java, poll=5_000))
        slave.start_and_wait()
        while not send(java, "probe", 1)["SEND_OK"]:
            pass
        assert send(java, "both", 200)["SEND_OK"] == 200
        wait_all(consumers, "both", 200)
        slave.kill()
        send(java, "lost", 200)
        wait_all(consumers, "lost", 200)

        master.kill()
        slave.settings |= {"brokerRole": "SYNC_MASTER", "brokerId": 0}
        slave.port = free_port()
        slave.start_and_wait()
        for number in range(400):
            fields = {
                "a": "p",
                "b": "t",
                "c": "TBW102",
                "d": "4",
                "e": str(number % 4),
                "f": "0",
                "g": "0",
                "h": "0",
                "i": f"KEYS\x01new-{number}\x02",
                "j": "0",
                "k": "false",
                "m": "false",
            }
            assert call(slave.port, 310, fields, b"x")[0] == 11, "SLAVE_NOT_AVAILABLE: stored"
        wait_all(consumers, "new", 400)
        assert "Traceback" not in slave.output()
    finally:
        for consumer in consumers:
            consumer.close()
        java.close()
        group.stop()
