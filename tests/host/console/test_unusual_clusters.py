"""What the console's changes do where the cluster is not the usual one."""

import pytest

from simulated.client.lab import running
from trmq.console import actions
from trmq.console.picture import Picture
from trmq.errors import ConfigError


async def test_a_changed_topic_stays_on_its_broker_group(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await lab.start_broker("b")
        done = await actions.set_topic(mq, actions.SetTopic(topic="T", queues=2, confirm=True))
        assert (done["brokers"], [one.queue.broker_name for one in await mq.admin.topic_stats("T")]) == (["a"], ["a", "a"])
        assert (await actions.set_topic(mq, actions.SetTopic(topic="New", confirm=True)))["brokers"] == ["a", "b"]


async def test_a_broker_that_the_console_has_not_seen_is_asked_whether_it_moves_single_queues(autojump_clock, monkeypatch):
    async def apache(address):
        return {"brokerVersionDesc": "V4_9_8"}

    async def no_keys(address):
        return {}

    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_group("g")
        asked = actions.Reset(group="g", topic="T", to="latest")
        assert len((await actions.reset(Picture(), mq, asked))["moves"]) == 1
        monkeypatch.setattr(mq.admin, "broker_runtime", apache)
        monkeypatch.setattr(mq.admin, "broker_config", no_keys)
        with pytest.raises(ConfigError, match="useServerSideResetOffset"):
            await actions.reset(Picture(), mq, asked)
