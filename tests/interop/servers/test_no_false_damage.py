"""A member's store goes back and forth between trmq and another program. trmq takes none of that program's changes for damage."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

import trmq.sync
from process.rig.cluster import Cluster
from process.rig.nodes import WITH_TIMERS, Broker
from process.rig.probes import commit_log_end, runtime_info
from process.server import trmq as command
from support.releases import LAST_RELEASE, source_of
from support.waiting import wait_until
from trmq.wire.damage import DAMAGE_FIELD, DamageState

SMALL_FILES = {"mappedFileSizeCommitLog": 1 << 16, "mappedFileSizeConsumeQueue": 3000, "maxHashSlotNum": 100, "maxIndexNum": 400}
MESSAGES_PER_TURN = 130
"""More than the units that share a CRC."""


@pytest.mark.parametrize("how", ["clean stop", "kill -9"])
@pytest.mark.parametrize("other", ["apache", "last release"])
def test_the_scrubber_and_the_check_find_nothing(tmp_path: Path, java_home: Path, other: str, how: str) -> None:
    sent: list[bytes] = []
    for turn, program in enumerate(("trmq", other, "trmq")):
        kind = "apache" if program == "apache" else "trmq"
        with Cluster("trmq", tmp_path / f"turn-{turn}", groups=0, **SMALL_FILES) as cluster:
            master = cluster.add("master", kind, tmp_path / "master", **WITH_TIMERS[kind])
            slave = cluster.add("slave", "trmq", tmp_path / "slave", brokerRole="SLAVE", brokerId=1)
            if program == "last release":
                master.use_checkout(source_of(LAST_RELEASE, tmp_path))
            cluster.start()
            change_the_store(cluster, turn, sent)
            wait_until_copied(master, slave)
            if turn == 2:
                assert [after_a_pass(broker).found for broker in (master, slave)] == [0, 0]
            assert "damaged" not in slave.output()
            if how == "clean stop" or turn == 2:
                master.stop(90)
            else:
                master.kill()
    for store in "master", "slave":
        check = command("store", "check", tmp_path / store)
        assert check.code == 0, check.out


def change_the_store(cluster: Cluster, turn: int, sent: list[bytes]) -> None:
    """Extend one topic and read all of it. Delete another one, and fill it anew with fewer messages."""
    with trmq.sync.connect(cluster.name_server) as mq, mq.producer(timeout=30) as producer:
        if turn:
            mq.admin.delete_topic("Renewed")
        for topic in "Kept", "Renewed":
            mq.admin.create_topic(topic, queues=1)
        for number in range(MESSAGES_PER_TURN):
            sent.append(f"{turn}-{number}".encode())
            producer.send("Kept", sent[-1], tag="paid", keys=f"order-{number}")
        for _ in range(MESSAGES_PER_TURN - 20 * turn):
            producer.send("Renewed", bytes(200))
        producer.send("Renewed", "later", delay=3600)
        producer.send("Renewed", "soon", delay_level=1)
        with mq.consumer("Kept", group=f"turn-{turn}", from_where="first") as consumer:
            for body in sent:
                with next(consumer) as message:
                    assert message.body == body


def wait_until_copied(master: Broker, slave: Broker) -> None:
    end = commit_log_end(master.port)
    wait_until(lambda: commit_log_end(slave.port) >= end, "the slave has the master's log", 90)


def after_a_pass(broker: Broker) -> DamageState:
    def state() -> DamageState:
        return msgspec.json.decode(runtime_info(broker.port)[DAMAGE_FIELD], type=DamageState)

    wait_until(lambda: state().scrub_passes, "the scrubber has read the store", 90)
    return state()
