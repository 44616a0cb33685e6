"""After the same work, trmq serves Apache's metrics, with Apache's labels and buckets."""

import re
from collections import defaultdict
from contextlib import suppress

import trmq
from process.metrics.scraping import Scrape, get
from process.rig.cluster import Cluster
from process.rig.nodes import WITH_TIMERS
from process.rig.ports import free_port
from support.waiting import NotInTime

ABSENT = r"target_info|otel_scope_info|rocketmq_(pop_.*|timer_(message_snapshot|dequeue_lag|enqueue_latency_milliseconds))"
WITHOUT_TOPIC = {"rocketmq_half_messages", "rocketmq_timing_messages"}
EQUAL = {
    "rocketmq_messages_in_total": {"topic": "orders", "message_type": "normal", "is_system": "false", "node_type": "broker"},
    "rocketmq_message_size_bucket": {"topic": "orders", "le": "1024.0"},
    "rocketmq_throughput_in_total": {"topic": "orders"},
    "rocketmq_messages_out_total": {"topic": "orders", "consumer_group": "billing"},
    "rocketmq_consumer_lag_messages": {"topic": "orders", "consumer_group": "billing", "is_retry": "false"},
    "rocketmq_consumer_connections": {"consumer_group": "billing", "language": "python", "version": "v5_5_1", "consume_mode": "push"},
    "rocketmq_commit_messages_total": {"topic": "other"},
    "rocketmq_rollback_messages_total": {"topic": "other"},
    "rocketmq_timer_dequeue_total": {"topic": "other"},
}


def after_some_work(kind, folder):
    port = free_port()
    cluster = Cluster(kind, folder / kind, metricsExporterType="PROM", metricsPromExporterPort=port, **WITH_TIMERS[kind]).start()
    try:
        with trmq.sync.connect(cluster.name_server) as mq, mq.producer(group="shop", checker=lambda message: None) as producer:
            for topic in "orders", "other":
                mq.admin.create_topic(topic, queues=1)
            mq.admin.create_group("billing")
            for size in 10, 10, 2000:
                producer.send("orders", bytes(size))
            producer.send("other", b"later", delay=2.5)
            with producer.transaction("other", b"commit"):
                pass
            with producer.transaction("other", b"roll back") as transaction:
                transaction.rollback()
            with mq.consumer("orders", group="billing", from_where="first") as consumer:
                consumer.receive(timeout=60).ack()
                found = []

                def complete():
                    found[:] = [Scrape(get(port)[1])]
                    return all(map(found[0], EQUAL)) and found[0]("rocketmq_consumer_lag_messages", topic="orders") == 2

                with suppress(NotInTime):  # the comparison says what is missing
                    cluster.broker.wait_until(complete, "all metrics", 90, 0.2)
                return found[0]
    finally:
        cluster.stop()


def shapes(scrape):
    found = defaultdict(set)
    for one in scrape.samples:
        found[one.name] |= {value if name == "le" else name for name, value in one.labels.items()}
    return found


def test_names_labels_and_values_are_those_of_apache(tmp_path):
    ours, theirs = (after_some_work(kind, tmp_path) for kind in ("trmq", "apache"))
    served = shapes(ours)
    lacking = {name: labels - served[name] for name, labels in shapes(theirs).items() if not re.fullmatch(ABSENT, name)}
    assert {name: labels for name, labels in lacking.items() if labels} == {name: {"topic"} for name in WITHOUT_TOPIC & lacking.keys()}
    for name, labels in EQUAL.items():
        assert ours(name, **labels) == theirs(name, **labels) > 0, name
