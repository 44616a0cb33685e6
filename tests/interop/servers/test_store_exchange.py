"""One store, two implementations: Apache's broker starts on what trmq wrote and trmq on what Apache wrote, after any kind of stop."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from interop.jvm import Driver
from process.rig.cluster import Cluster
from process.rig.nodes import WITH_TIMERS
from support.waiting import wait_until

DIRECTIONS = [("trmq", "apache"), ("apache", "trmq")]


@pytest.mark.parametrize("how", ["clean stop", "kill -9"])
@pytest.mark.parametrize(("writer", "reader"), DIRECTIONS, ids=[f"{a} to {b}" for a, b in DIRECTIONS])
def test_same_messages_offsets_and_keys(tmp_path: Path, java_home: Path, writer: str, reader: str, how: str) -> None:
    store = tmp_path / "store"
    first = Cluster(writer, tmp_path / "writer", store=store, **WITH_TIMERS[writer]).start()
    java = Driver(first.name_server, tmp_path / "driver")
    try:
        java(do="create_topic", topic="moved", queues=4)
        messages = [{"size": 300, "keys": f"key-{i} both", "tag": f"t{i % 3}"} for i in range(500)]
        sent = java(do="async", topic="moved", inflight=4, messages=messages)
        assert {r["status"] for r in sent} == {"SEND_OK"}
        java(do="subscribe", topic="moved", group="g", member="m")
        assert len(java(do="received", member="m", count=500, seconds=40)) == 500
        java(do="stop", member="m")
        # a clean stop of Apache's broker is very slow, so allow extra time
        if how == "clean stop":
            first.broker.stop(90)
        else:
            wait_until(lambda: saved_offsets(store) == 500, "the offsets are saved")  # both write consumer offsets every 5 s only
            first.broker.kill()
        first.stop()

        second = Cluster(reader, tmp_path / "reader", store=store, **WITH_TIMERS[reader]).start()
        try:
            java(do="nameserver", address=second.name_server)
            java(do="close_producers")
            check(java, sent, how)
        finally:
            second.stop()
    finally:
        java.close()
        first.stop()


def saved_offsets(store: Path) -> int:
    """Sum of the offsets of group g on topic `moved` in the file; its inner keys are bare numbers, so it is read by pattern."""
    path = store / "config" / "consumerOffset.json"
    found = re.search(r'"moved@g"\s*:\s*\{([^}]*)\}', path.read_text() if path.exists() else "")
    return sum(int(offset) for offset in re.findall(r":\s*(\d+)", found[1])) if found else -1


def check(java: Driver, sent: list[dict[str, Any]], how: str) -> None:
    where = {(r["queue"], r["offset"]): r["id"] for r in sent}
    for queue in range(4):
        stored = java(do="scan", topic="moved", broker=sent[0]["broker"], queue=queue, group="scanner")
        assert {(queue, m["offset"]): m["id"] for m in stored} == {place: name for place, name in where.items() if place[0] == queue}
    for number in (0, 250, 499):
        found = java(do="query", topic="moved", key=f"key-{number}")
        # after an unclean stop Apache indexes the very last record again (its guard is `offset < endPhyOffset`), so it may list it twice
        assert {m["id"] for m in found} == {sent[number]["id"]}
    java(do="subscribe", topic="moved", group="g", member="again")
    more = java(do="send", topic="moved", messages=[{"body": "new", "keys": f"new-{i}"} for i in range(8)])
    assert {r["status"] for r in more} == {"SEND_OK"}
    last = {q: max(o for queue, o in where if queue == q) for q in range(4)}
    assert all(r["offset"] == last[r["queue"]] + 1 + i for q in range(4) for i, r in enumerate(r for r in more if r["queue"] == q))
    got = java(do="received", member="again", count=8, seconds=40)
    java(do="stop", member="again")
    assert sorted(m["keys"] for m in got) == sorted(f"new-{i}" for i in range(8)), f"offsets after a {how}"
