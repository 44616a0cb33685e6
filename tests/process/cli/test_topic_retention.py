"""`trmq topic purge`, and the retention in `topic create` and `topic show`, against a running process."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from process.server import Server, trmq
from simulated.broker.disk.retaining import EXPIRING
from simulated.client import lab as cluster
from support.waiting import wait_until
from trmq.cli.tools import topic as commands
from trmq.cli.tools.topic_retention import retention_attributes
from trmq.errors import ConfigError, ConnectionLost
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


async def create(mq: Any, **flags: Any) -> None:
    """`trmq topic create T` with this client."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(commands, "with_client", lambda work, namesrv: work)
        work: Any = commands.create_topic("T", **flags)
    await work(mq)


async def test_a_rule_does_not_bring_its_topic_to_other_broker_groups(autojump_clock: object) -> None:
    async with cluster.running("a", "b") as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=2, broker=lab.address("a"))
        await create(mq, keep="30d")
        assert (lab.brokers["a"].topics.table["T"].attributes, "T" in lab.brokers["b"].topics) == ({"reserve.time": "720"}, False)


async def test_a_rule_does_not_skip_a_broker_group_that_is_down(autojump_clock: object) -> None:
    async with cluster.running("a", "b") as lab, lab.connect() as mq, lab.connect("later") as later:
        await create(mq, queues=2)
        lab.brokers["b"].stop()
        await trio.sleep(5)
        with pytest.raises(ConnectionLost, match="nothing was changed: broker group b"):
            await create(later, until_read="billing")


@pytest.mark.parametrize(("rule", "removal"), [({"keep": "30d"}, {"keep": "default"}), ({"until_read": "g"}, {"until_read": ""})])
async def test_a_rule_that_keeps_expired_messages_is_not_removed_without_yes(autojump_clock: object, rule: Any, removal: Any) -> None:
    async with cluster.running("other") as lab, lab.connect() as mq, mq.producer() as producer:
        await lab.start_broker("a", **EXPIRING)
        await create(mq, queues=1, broker=lab.address("a"), **rule)
        await producer.send("T", b"kept")
        await trio.sleep(5)
        with pytest.raises(ConfigError, match=r"has 1 messages that are older .* lets the broker delete them: add --yes"):
            await create(mq, **removal)
        await create(mq, yes=True, **removal)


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
