"""What the drain must know about Apache's broker in particular: its pops, its recalls, and the way back to it."""

import trio

import trmq
from interop.moving import WITH_TIMERS, site
from trmq.message import MessageQueue
from trmq.moving import DrainOptions, Ordered, Session, add_group, drain_groups
from trmq.survey.waiting import pending_timers
from trmq_lab.moving_shop import Lines

ROUTES_S = 3


async def shows(lines, words):
    while words not in lines.last_status:
        await trio.sleep(0.1)


async def story(namesrv, start_trmq):
    async def timers():
        return [(row["broker"], *row["keys"]) for row in (await pending_timers(mq, "orders"))["rows"]]

    async def drain(name):
        await drain_groups(Session(mq, lines, ROUTES_S), [name], DrainOptions(Ordered.ignore))

    lines = Lines()
    async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        await mq.admin.create_topic("orders", queues=1)
        await mq.admin.create_topic("steps", queues=1, order=True)
        await producer.send("orders", b"far", keys="far", delay=86_400)
        for body in b"first", b"second":
            await producer.send("orders", body)
        await trio.to_thread.run_sync(start_trmq)
        async with mq.simple_consumer("orders", group="workers", from_where="first", invisible=20) as consumer:
            first, forgotten = [(await consumer.receive())[0] for _ in range(2)]
            await first.ack()
            await add_group(Session(mq, lines, ROUTES_S), "trmq-a", ordered=Ordered.ignore)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(drain, "broker-a")
                await shows(lines, "popped")
                (again,) = await consumer.receive()
                assert (again.body, any("is drained" in line for line in lines.said)) == (forgotten.body, False)
                await again.ack()
        await producer.send("steps", b"Apache would refuse this with order=true", queue=MessageQueue("steps", "broker-a", 0))
        assert await timers() == [("trmq-a", "far")]

        await add_group(Session(mq, lines, ROUTES_S), "broker-a", ordered=Ordered.ignore)
        await drain("trmq-a")
        assert await timers() == []
        await add_group(Session(mq, lines, ROUTES_S), "trmq-a", ordered=Ordered.ignore)
        await drain("broker-a")
        assert await timers() == [("trmq-a", "far")]


def test_a_drain_waits_for_a_pop_and_a_timer_moves_back_and_forth(tmp_path):
    with site(tmp_path, "trmq") as cluster:

        def start(name, kind):
            cluster.start_group(name, [cluster.add(name, kind, brokerName=name, **WITH_TIMERS if kind == "apache" else {})])

        async def main():
            with trio.fail_after(600):
                await story(cluster.name_server, lambda: start("trmq-a", "trmq"))

        start("broker-a", "apache")
        trio.run(main)
