"""No command takes a part of the cluster for the whole while a broker group is down."""

import pytest
import trio

from simulated.client.down_group import without_b
from simulated.client.lab import running
from trmq.cli.base.exit_codes import explain
from trmq.cli.local.dev import retire_unplanned
from trmq.cli.tools import cluster, group, message, topic, user
from trmq.client.core.name_servers import NameServers
from trmq.errors import TrmqError

COMMANDS = {
    "cluster list": cluster.list_cluster,
    "topic list": topic.list_topic,
    "topic show": lambda: topic.show_topic("T"),
    "topic show without a route": lambda: topic.show_topic("only_b"),
    "topic purge": lambda: topic.purge_topic("only_b", yes=True),
    "topic delete": lambda: topic.delete_topic("only_b", yes=True),
    "group list": group.list_group,
    "group show": lambda: group.show_group("g"),
    "group reset": lambda: group.reset_group("g", "only_b", "earliest", yes=True),
    "message query": lambda: message.query_message(topic="T", key="k"),
    "user list": user.list_user,
    "user show": user.show_user,
}


@pytest.fixture
def exit_code(monkeypatch):
    for module in cluster, group, message, topic, user:
        monkeypatch.setattr(module, "with_client", lambda work, namesrv: work)

    async def run(mq, work):
        try:
            return await work(mq) or 0
        except TrmqError as error:
            return explain(error)

    return run


@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
async def test_a_command_names_the_group_and_exits_with_3(autojump_clock, exit_code, capsys, command):
    async with without_b() as mq, mq.producer() as producer:
        await producer.send("T", b"found", keys="k")
        assert await exit_code(mq, COMMANDS[command]()) == 3
        assert "broker group b has no master" in capsys.readouterr().err


async def test_a_topic_of_the_running_groups_is_shown_from_one_roster(autojump_clock, exit_code, monkeypatch):
    async with without_b() as mq:
        entries, asked = NameServers._entries, []
        monkeypatch.setattr(NameServers, "_entries", lambda self, address: asked.append(address) or entries(self, address))
        assert await exit_code(mq, topic.show_topic("only_a")) == 0
        assert len(asked) == 1


async def test_a_dev_cluster_retires_only_the_lost_groups_outside_its_plan(autojump_clock):
    async with running("a", "b", "c") as lab, lab.connect() as mq:
        for name in "ab":
            lab.crash(name)
        await trio.sleep(1)
        await retire_unplanned(mq, {"a"})
        assert sorted((await mq.admin.name_servers.roster()).groups) == ["a", "c"]
