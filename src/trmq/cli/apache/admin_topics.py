"""mqadmin's commands about topics. They print what Apache's tool prints. `mqadmin.COMMANDS` has their options."""

from __future__ import annotations

import os
from contextlib import suppress

import msgspec

from trmq.cli.base.common import when
from trmq.client import Client
from trmq.client.admin.tables import TABLE_S, topic_fields
from trmq.client.internals import Internals
from trmq.errors import ConfigError, RemoteRefused, TrmqError
from trmq.message import DLQ_PREFIX, RETRY_PREFIX, MessageQueue
from trmq.wire import fastjson
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import RequestCode

from .admin_brokers import masters
from .admin_text import attribute_changes, java, pretty, row
from .options import Options


async def update(mq: Client, options: Options) -> None:
    """`updateTopic`: create or change a topic.

    Unlike `trmq topic create`, it gives the default to each setting that is left out.
    """
    queues = options.number("readQueueNums", 8), options.number("writeQueueNums", 8)
    flag = options.is_true("unit") + 2 * options.is_true("hasUnitSub")
    config = TopicConfig(options["topic"], *queues, perm=options.number("perm", 6), topic_sys_flag=flag, order=options.is_true("order"))
    changes = attribute_changes(options.get("attributes", ""))
    # An ordered topic also needs an entry at the name servers. Check that right before any broker is changed.
    if config.order:
        await mq.admin.name_servers.require_right_to_change()
    for address in await masters(mq, options):
        await Internals(mq.admin).ask(address, RequestCode.UPDATE_AND_CREATE_TOPIC, topic_fields(config, changes), timeout=TABLE_S)
        if config.order and "brokerAddr" in options:
            await _set_order(mq, config, "broker", [(await mq.admin.broker_config(address))["brokerName"]])
        row("create topic to %s success.", address)
    if config.order and "brokerAddr" not in options:
        await _set_order(mq, config, "cluster", [master.broker_name for master in await mq.admin.masters(options["clusterName"])])
    perm = "".join(letter if config.perm & bit else "-" for letter, bit in zip("RWX", (4, 2, 1), strict=True))
    print(
        f"TopicConfig [topicName={config.topic_name}, readQueueNums={queues[0]}, writeQueueNums={queues[1]}, perm={perm}, "
        f"topicFilterType={config.topic_filter_type}, topicSysFlag={flag}, order={java(config.order)}, attributes={java(changes)}]"
    )


async def _set_order(mq: Client, config: TopicConfig, scope: str, groups: list[str]) -> None:
    """Write an ordered topic's entry at all name servers. It has the form `GROUP:QUEUES;GROUP:QUEUES`.

    With the `scope` "broker", the other broker groups stay in the entry. With "cluster", `groups` replace them.
    """
    place = {"namespace": "ORDER_TOPIC_CONFIG", "key": config.topic_name}
    before = ""
    if scope == "broker":
        # The name server refuses if the topic has no entry yet.
        with suppress(RemoteRefused):
            before = (await mq.admin.name_servers.ask(RequestCode.GET_KV_CONFIG, place)).ext["value"]
    own = [f"{name}:{config.write_queue_nums}" for name in groups]
    by_group = {entry.partition(":")[0]: entry for entry in (*before.split(";"), *own) if entry}
    await mq.admin.name_servers.ask_all(RequestCode.PUT_KV_CONFIG, place | {"value": ";".join(by_group.values())})
    row("set %s orderConf. isOrder=true, orderConf=[%s]", scope, ";".join(own))


async def remove(mq: Client, topic: str, cluster: str) -> None:
    """Delete a topic from the masters of a cluster, and then from all name servers. This prints nothing."""
    for master in await mq.admin.masters(cluster):
        await Internals(mq.admin).ask(master.address, RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": topic}, timeout=TABLE_S)
    await mq.admin.name_servers.ask_all(RequestCode.DELETE_TOPIC_IN_NAMESRV, {"topic": topic, "clusterName": cluster})


async def delete(mq: Client, options: Options) -> None:
    """`deleteTopic`: delete a topic from the cluster of -c."""
    topic = options["topic"]
    cluster = options["clusterName"]
    await remove(mq, topic, cluster)
    print(f"delete topic [{topic}] from cluster [{cluster}] success.\ndelete topic [{topic}] from NameServer success.")


async def names(mq: Client, options: Options) -> None:
    """`topicList`: print all topics. With -c, print the cluster and the consumer groups of each, without retry and dead letter topics."""
    topics = await mq.admin.topics()
    if "clusterModel" not in options:
        for topic in topics:
            row("%s", topic)
        return
    row("%-20s  %-48s  %-48s", "#Cluster Name", "#Topic", "#Consumer Group")
    for topic in (one for one in topics if not one.startswith((RETRY_PREFIX, DLQ_PREFIX))):
        cluster = ""
        groups = None
        with suppress(TrmqError, LookupError):
            first = (await mq.admin.name_servers.route_data(topic)).broker_datas[0]
            cluster = first.cluster
            answer = await Internals(mq.admin).ask(first.broker_addrs[0], RequestCode.QUERY_TOPIC_CONSUME_BY_WHO, {"topic": topic})
            groups = fastjson.loads(answer.body).get("groupList")
        for group in groups or [""]:
            row("%-20.20s  %-64.64s  %-64.64s", cluster, topic, group)


async def route(mq: Client, options: Options) -> None:
    """`topicRoute`: print a topic's route as JSON."""
    print(pretty(msgspec.to_builtins(await mq.admin.name_servers.route_data(options["topic"]))))


async def status(mq: Client, options: Options) -> None:
    """`topicStatus`: print the offsets of each queue of a topic, and the time of its last message."""
    topic = options["topic"]
    layout = "%-32.32s  %-4s  %-20s  %-20s    %s"
    brokers = (await mq.admin.route(topic)).brokers
    answers = await Internals(mq.admin).broker_groups.ask(brokers, RequestCode.GET_TOPIC_STATS_INFO, {"topic": topic})
    tables = [fastjson.loads(answer.body) for answer in answers.values()]
    row(layout, "#Broker Name", "#QID", "#Min Offset", "#Max Offset", "#Last Updated")
    for queue, stats in sorted({queue: stats for table in tables for queue, stats in table["offsetTable"].items()}.items()):
        ms = stats["lastUpdateTimestamp"]
        row(layout, queue.broker_name, queue.queue_id, stats["minOffset"], stats["maxOffset"], when(ms) and f"{when(ms)},{ms % 1000:03}")
    print(f"\nTopic Put TPS: {sum(float(table.get('topicPutTps', 0)) for table in tables)}")


async def send(mq: Client, options: Options) -> None:
    """`sendMessage`: send one message, and print its queue, its status and its id."""
    if "qid" in options and "broker" not in options:
        raise ConfigError("-i (the queue id) needs the name of a broker group: give -b")
    topic = options["topic"]
    layout = "%-32s  %-4s  %-20s    %s"
    queue = MessageQueue(topic, options["broker"], options.number("qid", 0)) if "qid" in options else None
    async with mq.producer() as producer:
        keys = options.get("key", "").split()
        sent = await producer.send(topic, os.fsencode(options["body"]), tag=options.get("tags"), keys=keys, queue=queue)
    row(layout, "#Broker Name", "#QID", "#Send Result", "#MsgId")
    row(layout, sent.queue.broker_name, sent.queue.queue_id, sent.status.name, sent.message_id)
