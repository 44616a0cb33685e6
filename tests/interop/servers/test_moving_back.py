"""What the drain must know about Apache's broker in particular: its pops, send-backs and recalls, and the way back to it."""

import pytest
import trio

import trmq
from interop.moving import WITH_TIMERS, site
from trmq.cluster_ops.moving import DrainOptions, MoveContext, Ordered, add_group, drain_groups, undo_drain
from trmq.cluster_ops.survey.waiting import pending_timers
from trmq.errors import ConfigError, RemoteRefused
from trmq.message import MessageQueue
from trmq.wire.codes import RequestCode
from trmq_lab.reporter import Lines

ROUTES_S = 3


async def shows(lines, *choices):
    while not any(words in lines.last_status for words in choices):
        await trio.sleep(0.1)


async def pop_and_timer(namesrv, start_trmq):
    async def timers():
        return [(row["broker"], *row["keys"]) for row in (await pending_timers(mq, "orders"))["rows"]]

    async def drain(name):
        await drain_groups(MoveContext(mq, lines, ROUTES_S), [name], DrainOptions(Ordered.ignore))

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
            await add_group(MoveContext(mq, lines, ROUTES_S), "trmq-a", ordered=Ordered.ignore)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(drain, "broker-a")
                await shows(lines, "popped", "retries")  # on a busy machine the lease ends before the first status
                (again,) = await consumer.receive()
                assert (again.body, any("is drained" in line for line in lines.said)) == (forgotten.body, False)
                await again.ack()
        await producer.send("steps", b"Apache would refuse this with order=true", queue=MessageQueue("steps", "broker-a", 0))
        assert await timers() == [("trmq-a", "far")]

        await add_group(MoveContext(mq, lines, ROUTES_S), "broker-a", ordered=Ordered.ignore)
        await drain("trmq-a")
        assert await timers() == []
        await add_group(MoveContext(mq, lines, ROUTES_S), "trmq-a", ordered=Ordered.ignore)
        await drain("broker-a")
        assert await timers() == [("trmq-a", "far")]


async def send_back_and_recall(namesrv, start_trmq):
    """Go's client takes any answer to a send-back for a success."""
    async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        await mq.admin.create_topic("orders", queues=1)
        await mq.admin.create_topic("archive", perm=4)
        await mq.admin.create_topic("steps", queues=1, order=True)
        address, session = (await mq.admin.masters())[0].address, MoveContext(mq, lines := Lines(), ROUTES_S)
        tables = session.internals.tables(address)
        await mq.admin.update_broker_config(address, {"recallMessageEnable": "true"})
        await mq.admin.create_group("billing")
        await mq.admin.create_topic("%RETRY%billing", queues=1)
        await tables.commit("billing", "orders", 0, 0)
        far, failed = await producer.send("orders", b"far", delay=86_400), await producer.send("orders", b"failed")
        await trio.to_thread.run_sync(start_trmq)
        await add_group(session, "trmq-a", ordered=Ordered.later)
        before = (await tables.topics()).topic_config_table
        with pytest.raises(ConfigError, match="stopped groups billing may have Go consumers"):
            await drain_groups(session, ["broker-a"], DrainOptions(Ordered.pause))

        async with mq.consumer("orders", group="billing"), trio.open_nursery() as nursery:
            nursery.start_soon(drain_groups, session, ["broker-a"], DrainOptions(Ordered.pause))
            await shows(lines, "lag 1")
            nursery.cancel_scope.cancel()
        for topic in "orders", "%RETRY%billing":
            assert {queue.broker_name for queue in (await mq.admin.route(topic)).publish} == {"trmq-a"}
        fields = {"group": "billing", "offset": str(int(failed.offset_message_id[-16:], 16)), "delayLevel": "0", "maxReconsumeTimes": "16"}
        await session.internals.ask(address, RequestCode.CONSUMER_SEND_MSG_BACK, fields)
        with pytest.raises(RemoteRefused, match="recall failed"):
            await producer.recall(far)

        await undo_drain(session, ["broker-a"], Ordered.ignore)
        after = (await tables.topics()).topic_config_table
        assert [topic for topic in ("orders", "archive", "%RETRY%billing") if after[topic] != before[topic]] == []


@pytest.mark.parametrize("story", [pop_and_timer, send_back_and_recall])
def test_a_drain_of_apaches_broker(tmp_path, story):
    with site(tmp_path, "trmq") as cluster:

        def start(name, kind):
            cluster.start_group(name, [cluster.add(name, kind, brokerName=name, **WITH_TIMERS if kind == "apache" else {})])

        async def main():
            with trio.fail_after(600):
                await story(cluster.name_server, lambda: start("trmq-a", "trmq"))

        start("broker-a", "apache")
        trio.run(main)
