"""`trmq topic purge`, and the retention in `topic create` and `topic show`, against a running process."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from process.server import Server, trmq, wait_until
from trmq.cli.tools.topic_retention import retention_attributes
from trmq.errors import ConfigError
from trmq.sync import connect


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    server = Server(tmp_path, cleanResourceInterval=200).start()
    yield server
    assert server.end() == 0


@pytest.mark.parametrize(("keep", "hours"), [("7d", "168"), ("10h", "10"), ("90m", "1.5"), ("1s", "0.0002778"), ("default", "-1")])
def test_a_time_becomes_hours(keep: str, hours: str) -> None:
    assert retention_attributes(keep, " a, b,") == {"reserve.time": hours, "reserve.until.read": "a;b"}


@pytest.mark.parametrize(
    ("keep", "groups", "said"), [("12", None, "with its unit"), ("0h", None, "with its unit"), (None, "a b", "commas")]
)
def test_a_wrong_flag_is_explained(keep: str | None, groups: str | None, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        retention_attributes(keep, groups)


@pytest.mark.slow
def test_nothing_is_hidden_without_yes(server: Server) -> None:
    def topic(*words: str) -> tuple[bool, str]:
        done = trmq("topic", *words, "-n", server.name_server)
        return done.code == 0, done.out + done.err

    with connect(server.name_server) as mq, mq.producer() as producer:
        created, said = topic("create", "orders", "--queues", "1", "--keep", "7d", "--until-read", "billing")
        assert (created, "kept for 7d, and until read by billing" in said, "group billing does not exist yet" in said) == (True, True, True)
        producer.send("orders", "old")
        assert "for 7d, and until read by billing" in topic("show", "orders")[1]
        assert topic("purge", "orders") == (False, "trmq: purging topic orders loses its messages; add --yes to do it\n")
        (stats,) = mq.admin.topic_stats("orders")
        wait_until(lambda: time.time() * 1000 > stats.last_update_ms + 1000, "the message is a second old")
        shortened, said = topic("create", "orders", "--keep", "1s", "--until-read", "")
        assert (shortened, "has 1 messages that are older than 1s" in said) == (False, True)
        assert topic("create", "orders", "--keep", "default", "--until-read", "")[0]
        row = json.loads(topic("show", "orders", "--totals", "-o", "json")[1])
        assert (row["messages"], row["keep_hours"], row["until_read"]) == (1, None, [])
        assert topic("purge", "orders", "--yes")[1].startswith("topic orders purged: 1 messages are hidden")
        assert topic("purge", "absent", "--yes")[0] is False
