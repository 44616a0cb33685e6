"""When a master dies, consumers switch to the slave by themselves, and switch back when the master returns."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from interop.jvm import Driver
from interop.pair import QUEUES, Pair
from interop.servers.slow_consumers import JavaConsumer, Members, OwnConsumer, running_ms, send, wait_all
from process.rig.cluster import Cluster
from process.rig.nodes import Broker
from process.rig.probes import call, slaves_at
from process.stalls import Stalls
from support.waiting import now_ms, wait_until

QUERY_OFFSET = 14
GROUPS = ("gj", "gt")
SAVE_MS = 1_000
"""flushConsumerOffsetInterval: a master tells its slaves of new offsets when it saves them."""
OFFSETS_BEHIND_MS = SAVE_MS + 1_000
"""How far a group's committed offsets may go back in time when the master dies: that interval, and the time to copy them."""
UNREAD = 3_000
"""The master dies with about this many messages left for each consumer."""


@pytest.fixture
def stalls() -> Iterator[Stalls]:
    with Stalls() as watching:
        yield watching


def safely_before(moment: int, stalls: Stalls) -> int:
    """The offsets that the master had then are on its slave at `moment`."""
    return next(at for at in count(moment - OFFSETS_BEHIND_MS, -100) if running_ms(stalls, at, moment) > OFFSETS_BEHIND_MS - 1)


class Committed:
    """The groups' committed offsets at both brokers, polled continuously: (ms, broker, group, sum over the queues)."""

    def __init__(self, brokers: dict[str, Broker], groups: list[str]) -> None:
        self.brokers, self.groups = brokers, groups
        self.seen: list[tuple[int, str, str, int]] = []
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _run(self) -> None:
        while not self.stopping.wait(0.1):
            for name, broker in self.brokers.items():
                for group in self.groups:
                    at = now_ms()
                    try:
                        self.seen.append((at, name, group, sum(self._offset(broker.port, group, queue) for queue in range(QUEUES))))
                    except OSError:
                        break

    def _offset(self, port: int, group: str, queue: int) -> int:
        fields = {"consumerGroup": group, "topic": "t", "queueId": str(queue), "setZeroIfNotFound": "false"}
        code, answer, _ = call(port, QUERY_OFFSET, fields)
        return int(answer["offset"]) if code == 0 else 0

    def at(self, broker: str, group: str, moment: int) -> int:
        """The last sample before `moment`."""
        return next((total for at, b, g, total in reversed(self.seen) if b == broker and g == group and at <= moment), 0)

    def first(self, broker: str, group: str, moment: int) -> int:
        """Wait for the first sample at or after `moment`."""

        def said() -> list[int]:
            return [total for at, b, g, total in self.seen if b == broker and g == group and at >= moment]

        wait_until(said, f"{broker} says the offsets of {group}")
        return said()[0]

    def close(self) -> None:
        self.stopping.set()
        self.thread.join(20)


def test_consumers_go_on_from_the_slave_and_return_to_the_master(tmp_path: Path, java_home: Path, profile: str, stalls: Stalls) -> None:
    """With `--profile long` the Java client asks for routes every 30 s as it does by default, else every 2 s; its gap follows that."""
    poll_ms = 30_000 if profile == "long" else 2_000
    group = Cluster("trmq", tmp_path / "g", groups=0, mappedFileSizeCommitLog=1 << 20, flushConsumerOffsetInterval=SAVE_MS)
    master = group.add("master", brokerRole="SYNC_MASTER")
    slave = group.add("slave", brokerRole="SLAVE", brokerId=1)
    group.start(master)
    java = Driver(group.name_server, tmp_path / "driver")
    pair = Pair(group, master, slave, java)
    committed = Committed({"master": master, "slave": slave}, list(GROUPS))
    own = OwnConsumer(group.name_server)
    consumers: Members = [own]
    try:
        consumers.append(JavaConsumer(java, poll=poll_ms))
        keys = send(java, "before", 5_000)
        assert keys["SEND_OK"] == 5_000
        wait_until(lambda: all(committed.at("master", name, safely_before(now_ms(), stalls)) for name in GROUPS), "both have committed")
        total = 5_000
        while (more := UNREAD - total + most_received(consumers)) > 500:
            assert total < 50_000, "the consumers are too fast for this test"
            assert send(java, "before", more, first=total) == {"SEND_OK": more}
            total += more

        master.kill()
        died = now_ms()
        assert most_received(consumers) < total - 1_000, "a consumer is too fast for this test: little is left to read from the slave"
        wait_all(consumers, "before", total)
        for consumer in consumers:
            gap = consumer.gap_after(died, stalls)
            print(f"{consumer.name}: {gap:.2f} s until it went on from the slave")
            assert gap < (poll_ms / 1000 + 5 if isinstance(consumer, JavaConsumer) else 5)
        for name in GROUPS:
            had, has = committed.at("master", name, safely_before(died, stalls)), committed.first("slave", name, died)
            print(
                f"committed by {name}: {committed.at('master', name, died)} at the master's end, {had} {OFFSETS_BEHIND_MS} ms before, "
                f"{has} on the slave"
            )
            assert has >= had > 0, "a committed offset went back by more than the interval"
        wait_until(
            lambda: all(committed.at("slave", name, now_ms()) >= total for name in GROUPS), "the slave takes commits without a master"
        )

        master.start_and_wait()
        back = now_ms()
        pair.wait_connected()
        assert send(java, "after", 1_000)["SEND_OK"] == 1_000
        wait_all(consumers, "after", 1_000)
        for name in GROUPS:
            had = committed.at("slave", name, back)
            assert had >= total, "the slave keeps its commits when the master returns"
            wait_until(
                lambda had=had, name=name: committed.at("master", name, now_ms()) >= had,
                f"the master learns what {name} committed to the slave: {had}",
            )
        for probe in count():
            assert set(send(java, f"probe{probe}", QUEUES)) == {"SEND_OK"}
            wait_all([own], f"probe{probe}", QUEUES)
            if set(own.served_by.values()) == {f"127.0.0.1:{master.port}"}:
                break
            assert running_ms(stalls, back, now_ms()) < 60_000, f"trmq's consumer did not return to the master: {own.served_by}"
            time.sleep(0.2)
        print(f"trmq's consumer: reads from the master again {(now_ms() - back) / 1000:.1f} s after it was back")
        wait_until(lambda: running_ms(stalls, back, now_ms()) > poll_ms + 1_000, "the Java client has refreshed its route", 120)

        slave.kill()
        wait_until(lambda: slaves_at(master.port) == 0, "the master knows that it is alone")
        begin = now_ms()
        assert send(java, "alone", 500) == {"SLAVE_NOT_AVAILABLE": 500}
        wait_all(consumers, "alone", 500)
        for consumer in consumers:
            gap = consumer.gap_after(begin, stalls)
            print(f"{consumer.name}: {gap:.2f} s without a message after the slave's death")
            assert gap < 1.5, f"{consumer.name} had not gone back to the master"
            counts = Counter(key for key, _ in consumer.all)
            print(f"{consumer.name}: {len(counts)} messages, {sum(counts.values()) - len(counts)} of them again")
        assert "Traceback" not in master.output() + slave.output()
    finally:
        for consumer in consumers:
            consumer.close()
        committed.close()
        java.close()
        group.stop()


def most_received(consumers: Members) -> int:
    for consumer in consumers:
        consumer.look()
    return max(len(consumer.all) for consumer in consumers)
