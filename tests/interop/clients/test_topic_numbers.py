"""The topic commands and the totals of today, with Apache's broker and with trmq's."""

from __future__ import annotations

import json

from process.rig.cluster import Cluster
from process.server import PULL, SEND, Peer, pull_fields, send_fields, trmq
from support.waiting import wait_until
from trmq.sync import connect
from trmq.wire.codes import RequestCode


def test_topics_have_numbers_and_the_totals_count_alike(cluster: Cluster) -> None:
    with connect(cluster.name_server) as mq, Peer(cluster.port) as peer:

        def today() -> tuple[int, int]:
            runtime = mq.admin.broker_runtime(f"127.0.0.1:{cluster.port}")
            return int(runtime["msgPutTotalTodayNow"]), int(runtime["msgGetTotalTodayNow"])

        mq.admin.create_topic("orders", queues=1)
        before = today()
        sent = [peer.ask(SEND, send_fields("orders"), bytes(1_000)) for _ in range(5)]
        assert peer.ask(SEND, send_fields("orders") | {"i": "DELAY\x011\x02"}, bytes(1_000)).code == 0
        wait_until(lambda: mq.admin.topic_stats("orders")[0].max_offset == 6, "the delayed message is due")
        assert peer.ask(PULL, pull_fields("orders", 0, 0, consumerGroup="billing")).code == 0
        commit = {"consumerGroup": "billing", "topic": "orders", "queueId": 0, "commitOffset": 6}
        assert peer.ask(RequestCode.UPDATE_CONSUMER_OFFSET, commit).code == 0
        back = {"offset": int(sent[0].ext["msgId"][-16:], 16), "group": "billing", "delayLevel": -1, "originTopic": "orders"}
        assert peer.ask(RequestCode.CONSUMER_SEND_MSG_BACK, back).code == 0
        wait_until(lambda: today()[0] >= before[0] + 6, "the delayed message is counted")
        assert today() == (before[0] + 6, before[1] + 6), "a delayed message counts once, and a dead letter not again"

    (row,) = json.loads(trmq("topic", "list", "-o", "json", "-n", cluster.name_server).out)
    assert (row["topic"], row["queues"], row["messages"], row["groups"]) == ("orders", 1, 6, ["billing"])
    assert None not in (row["in_per_s"], row["bytes_in_per_s"], row["out_per_s"])
    shown = trmq("topic", "show", "orders", "-n", cluster.name_server)
    assert (shown.code, "billing" in shown.out) == (0, True)
    if cluster.kind == "apache":
        assert (row["bytes"], row["timers"], row["transactions"]) == (None, None, None)
        assert ("does not tell the stored bytes" in shown.err, "pending scheduled messages" in shown.err) == (True, True)
    else:
        assert (6_000 < row["bytes"] < 8_000, row["timers"], shown.err) == (True, 0, "")
