"""`kill -9` of the broker under load, again and again: nothing that was answered SEND_OK may be missing afterwards."""

from __future__ import annotations

import random
import time
from contextlib import suppress
from pathlib import Path

import pytest

from interop.jvm import Driver, DriverError
from process.rig.cluster import Cluster
from process.rig.probes import commit_log_end, puts
from support.waiting import NotInTime, wait_until
from trmq import kernel

ROUNDS, LONG_ROUNDS = 3, 50
"""Kills in each flush mode."""


@pytest.mark.parametrize("flush", ["ASYNC_FLUSH", "SYNC_FLUSH"])
def test_no_acknowledged_message_is_lost(tmp_path: Path, java_home: Path, flush: str, seed: int, profile: str) -> None:
    """`seed` draws the pauses between kills."""
    pauses, rounds = random.Random(seed), LONG_ROUNDS if profile == "long" else ROUNDS
    cluster = Cluster("trmq", tmp_path / "c", flushDiskType=flush, mappedFileSizeCommitLog=1 << 20).start()
    java = Driver(cluster.name_server, tmp_path / "driver")
    acked: dict[str, tuple[str, int, int]] = {}
    on_kernel = 0
    try:
        java(do="create_topic", topic="k", queues=4)
        java(do="subscribe", topic="k", group="g", member="m", keys_only=True)
        for number in range(rounds):
            enough = sum(puts(cluster.port)) + 200
            java(do="load", topic="k", prefix=f"r{number}", producer="loader", inflight=64)
            wait_until(lambda enough=enough: sum(puts(cluster.port)) > enough, "the load has begun", 60)
            time.sleep(0.3 + pauses.random())  # real processes need real time under load
            on_kernel += puts(cluster.port)[0]
            cluster.broker.kill()
            cluster.broker.start_and_wait()
            time.sleep(0.3)
            for r in java(do="load_stop")["answers"]:
                if r["status"] == "SEND_OK":
                    acked[r["key"]] = (r["broker"], r["queue"], r["offset"])
        on_kernel += puts(cluster.port)[0]
        assert len(acked) > 100 * rounds, f"only {len(acked)} acknowledged: this run tests nothing"
        assert (on_kernel > len(acked) / 2) == kernel.compiled
        stored = read_all(java, {(broker, queue) for broker, queue, _ in acked.values()})
        missing = [key for key, place in acked.items() if stored.get(place) != key]
        assert not missing, f"{len(missing)} of {len(acked)} acknowledged messages are not at their place, first {missing[:3]}"
        consumed: set[str] = set()
        end = time.monotonic() + 60
        while not acked.keys() <= consumed and time.monotonic() < end:
            consumed = set(java(do="received", member="m", count=len(stored), seconds=2))
        assert acked.keys() <= consumed, f"the consumer got stuck: {len(acked.keys() - consumed)} messages never arrived"
        assert commit_log_end(cluster.port) > 0
        print(f"{flush}: {len(acked)} acknowledged in {rounds} rounds, {kernel.describe()}, all at their place, all consumed")
    finally:
        java.close()
        cluster.stop()


def read_all(java: Driver, queues: set[tuple[str, int]]) -> dict[tuple[str, int, int], str]:
    """(broker, queue, offset) -> key of every stored message, read by offset with the official pull consumer."""
    found: dict[tuple[str, int, int], str] = {}
    for broker, queue in queues:
        for r in java(do="scan", topic="k", broker=broker, queue=queue, group="scanner"):
            found[broker, queue, r["offset"]] = r["keys"]
    return found


def test_a_large_log_restarts_at_once_after_a_kill(tmp_path: Path, java_home: Path, profile: str) -> None:
    """The time from start to first answer must not depend on how much is stored: 128 MiB here, 4 GiB with `--profile long`, in eight
    segments or more. The time is printed, not asserted. The test asserts that the broker registers and answers."""
    cluster = Cluster("trmq", tmp_path / "c", mappedFileSizeCommitLog=(64 if profile == "long" else 16) << 20).start()
    java = Driver(cluster.name_server, tmp_path / "driver")
    try:
        java(do="create_topic", topic="k", queues=4)
        java(do="load", topic="k", prefix="big", producer="loader", inflight=64, size=100_000, pause_us=0)
        size = 4 << 30 if profile == "long" else 128 << 20
        with suppress(NotInTime):  # a slow disk gets a shorter log
            wait_until(lambda: commit_log_end(cluster.port) >= size, "the log is large", 300, 0.2, despite=())
        java(do="load_stop")
        stored = commit_log_end(cluster.port)
        cluster.broker.kill()
        begin = time.monotonic()
        cluster.broker.start_and_wait()
        took = time.monotonic() - begin
        print(f"{stored >> 20} MiB of log: registered and answering {took:.2f} s after the start of the process")
        assert commit_log_end(cluster.port) >= stored
        try:
            (again,) = java(do="send", topic="k", messages=[{"body": "x", "keys": "again"}], producer="after")
        except DriverError as error:
            pytest.fail(str(error))
        assert again["status"] == "SEND_OK"
    finally:
        java.close()
        cluster.stop()
