"""What the tests of drains share."""

from contextlib import asynccontextmanager

import trio

from simulated.client.lab import running
from trmq.cluster_ops.moving import DrainOptions, MoveContext, drain_groups
from trmq.cluster_ops.survey.waiting import pending_timers
from trmq.message import MessageQueue
from trmq_lab.reporter import Lines

OLD = MessageQueue("orders", "a", 0)
DAY_S = 86_400
SLAVE_OF_B = {"broker_name": "b", "broker_role": "SLAVE", "broker_id": 1}


@asynccontextmanager
async def two_groups(**new_keys):
    async with running("a") as lab, lab.connect() as mq, mq.producer() as producer:
        await lab.start_broker("b", **new_keys)
        await mq.admin.create_topic("orders", queues=1)
        yield lab, mq, producer


async def drain(mq, name="a", seconds=90, **options):
    """What the command has told, and whether it has ended."""
    lines = Lines()
    with trio.move_on_after(seconds) as scope:
        await drain_groups(MoveContext(mq, lines), [name], DrainOptions(**options))
    return lines, not scope.cancelled_caught


async def timer_keys(mq):
    return sorted((row["broker"], *row["keys"]) for row in (await pending_timers(mq, "orders"))["rows"])
