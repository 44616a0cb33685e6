"""`Admin.clone_offsets`, and the offsets of groups that do not exist."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest
import trio
import trio.testing

from trmq.errors import ConfigError, RemoteRefused
from trmq.wire.codes import ResponseCode

from .lab import running, take


@pytest.mark.parametrize("online", [False, True])
async def test_the_target_goes_on_where_the_source_is(online: bool, autojump_clock: trio.testing.MockClock) -> None:
    async with running() as lab, lab.connect(namespace="shop") as mq, mq.producer() as producer, AsyncExitStack() as stack:
        await mq.admin.create_topic("T", queues=1)
        await producer.send_batch("T", ["0", "1", "2"])
        async with mq.consumer("T", group="source", from_where="first") as consumer:
            await take(consumer, 1)
        target = await stack.enter_async_context(mq.consumer("T", group="target", from_where="first"))
        await take(target, 3)
        if not online:
            await stack.aclose()
        assert list((await mq.admin.clone_offsets("source", "target", "T")).values()) == [1]
        await trio.sleep(30)  # an online consumer commits meanwhile
        if not online:
            target = await stack.enter_async_context(mq.consumer("T", group="target"))
        assert [message.body for message in await take(target, 2)] == [b"1", b"2"]


async def test_an_unknown_group_is_refused_and_not_created(autojump_clock: trio.testing.MockClock) -> None:
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_group("known")
        await mq.admin.reset_offset("known", "T", to_ms=0)
        with pytest.raises(ConfigError, match="group unknown has no offsets"):
            await mq.admin.clone_offsets("unknown", "known", "T")
        with pytest.raises(RemoteRefused, match="unknown does not exist") as cloned:
            await mq.admin.clone_offsets("known", "unknown", "T")
        with pytest.raises(RemoteRefused, match="unknown does not exist") as reset:
            await mq.admin.reset_offset("unknown", "T", to_ms=0)
        assert cloned.value.code == reset.value.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST
        assert await mq.admin.progress("unknown") == []
        assert "unknown" not in await mq.admin.groups()
