"""Programs without Trio, on trmq's broker and on Apache's: the examples, and request-reply with the official Java client."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from subprocess import PIPE

import pytest

import trmq
import trmq.aio
from interop import jvm
from interop.client_helpers import PATIENCE
from process.integrations.examples import EXAMPLES, Example
from process.rig.cluster import Cluster


async def through_java(mq: trmq.Client, consumer: trmq.Consumer, java: asyncio.subprocess.Process) -> None:
    """Python asks Java, Java asks Python, and both replies go back. The long body is compressed on each way."""
    assert java.stdout is not None
    async with mq.producer() as producer:
        for body in b"short", b"long" * 5000:
            asking = asyncio.create_task(producer.request("ToJava", body, timeout=PATIENCE))
            async with await anext(consumer) as request:
                assert await producer.reply(request, request.body.upper())
            assert (await asking).body == body.upper() + b"!"
            await java.stdout.readuntil(b"SEND_OK\n")  # the lines before it come from its logging library


async def to_a_missing_requester(mq: trmq.Client, consumer: trmq.Consumer) -> None:
    async with mq.producer() as producer:
        await producer.send("ToPython", "x", properties={"CORRELATION_ID": "1", "REPLY_TO_CLIENT": "gone"})
        assert not await producer.reply(await anext(consumer), "x")


def test_requests_and_replies_in_both_directions(cluster: Cluster, tmp_path: Path) -> None:
    program = jvm.driver("RequestReply", tmp_path)

    async def main() -> None:
        async with asyncio.timeout(PATIENCE), trmq.aio.connect(cluster.name_server) as mq:
            for topic in "ToJava", "ToPython":
                await mq.admin.create_topic(topic, queues=1)
            java = await asyncio.create_subprocess_exec(*program, cluster.name_server, stdin=PIPE, stdout=PIPE)
            try:
                async with mq.consumer("ToPython", group="python_replies", raise_errors=True) as consumer:
                    await through_java(mq, consumer, java)
                    await to_a_missing_requester(mq, consumer)
            finally:
                with suppress(ProcessLookupError):
                    java.kill()  # if its start has failed, it reads no input and never ends
                await java.communicate()

    asyncio.run(main())


@pytest.mark.parametrize("example", EXAMPLES)
def test_the_example_runs(cluster: Cluster, example: Example, tmp_path: Path) -> None:
    example(cluster.name_server, tmp_path)
