"""Today's client at the servers of the last release."""

import trmq.sync
from interop import own_failovers
from process.rig.cluster import Cluster
from support.releases import LAST_RELEASE, unpack


def released(folder, mode, **options):
    cluster, source = Cluster("trmq", folder / "cluster", mode, **options), unpack(LAST_RELEASE, folder, "src") / "src"
    for node in cluster.nodes:
        node.use_checkout(source)
    return cluster


def test_each_kind_of_message_reaches_each_kind_of_consumer(tmp_path):
    with released(tmp_path, "single").start() as cluster, trmq.sync.connect(cluster.name_server) as mq:
        mq.admin.create_topic("T", queues=1)
        with mq.producer(group="shop", checker=lambda message: True, timeout=30) as producer:
            producer.send("T", "keyed", tag="paid", keys="o-1", sharding_key="ann")
            producer.send("T", "delayed", delay=0.1)
            producer.recall(producer.send("T", "recalled", delay=1800))
            producer.send_batch("T", ["batch"])
            producer.send_oneway("T", "oneway")
            producer.enqueue("T", "enqueued")
            with producer.transaction("T", "committed", delay=0.1):
                pass
        sent = {b"keyed", b"delayed", b"batch", b"oneway", b"enqueued", b"committed"}
        kinds = (mq.consumer, {}), (mq.consumer, {"orderly": True}), (mq.simple_consumer, {"renew_for": 600})
        for number, (kind, options) in enumerate(kinds):
            with kind("T", group=f"g{number}", from_where="first", **options) as consumer:
                bodies = set()
                for _ in sent:
                    with next(consumer) as message:
                        bodies.add(message.body)
                assert bodies == sent
        assert mq.health(timeout=30).ok


def test_a_failover_loses_nothing_and_keeps_the_order(tmp_path):
    """An open send may fail or be stored twice, because the masters of some releases announce no marks."""
    findings = own_failovers.play(released(tmp_path, "vote", groups=2), ("kill", "stop"), timeout=30)
    assert [(row["lost"], row["out of order"]) for row in findings.values()] == [(0, 0), (0, 0)]
