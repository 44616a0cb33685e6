"""The official Java client against `trmq serve --groups`."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from interop import jvm
from process.groups import serving
from support.waiting import wait_until


def test_one_message_creates_its_topic_in_all_groups(tmp_path: Path, java_home: Path) -> None:
    with serving(tmp_path, 3, "--groups", 3) as groups, closing(jvm.Driver(groups.name_server, java_home / "groups")) as java:
        java(do="send", topic="orders", messages=[{"body": "one"}])
        wait_until(lambda: groups.queues("orders") == dict.fromkeys(groups.ports, 4), "all groups have the topic")
        java(do="send", topic="orders", messages=[{"body": "more"}] * 24)
        java(do="subscribe", topic="orders", group="audit", member="m")
        assert len(java(do="received", member="m", count=25, seconds=60)) == 25
