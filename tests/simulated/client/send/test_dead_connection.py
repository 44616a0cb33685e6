"""A send meets a connection that has been dead since a power cut (P-Q-3)."""

from __future__ import annotations

import pytest
import trio

from simulated.client.lab import running


@pytest.mark.parametrize("seed_of_world", range(3))
async def test_a_retry_prefers_the_restarted_master_to_a_silent_one(autojump_clock, seed_of_world):
    async with running("a", "b", seed=seed_of_world) as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        async with mq.producer(group="p") as producer:
            for _ in range(2):
                await producer.send("T", "opens a connection")

            lab.world.hosts["broker-b"].crash("power")
            await lab.start_broker("b")

            # The producer knows that it has lost a. That broker stays in the route, and its kernel accepts connections.
            lab.world.hosts["broker-a"].pause()
            lab.world.net.reset("client", "broker-a")
            await trio.sleep(0.1)

            try:
                result = await producer.send("T", "meets the dead connection")
            finally:
                lab.world.hosts["broker-a"].resume()

    assert result.queue.broker_name == "b"
