"""kombu's bindings on trmq and on Apache RocketMQ."""

from __future__ import annotations

from kombu import Connection, Exchange, Queue

import kombu_trmq  # noqa: F401
from process.rig.cluster import Cluster
from support.waiting import wait_until


def test_a_sender_follows_the_bindings_of_a_worker(cluster: Cluster) -> None:
    exchange = Exchange("tasks", "topic")
    feeds, audit = Queue("feeds", exchange, routing_key="feed.*"), Queue("审计" * 20, exchange, routing_key="#")
    url, options = f"trmq://{cluster.name_server}", {"queues": 1, "bindings_refresh": 0}
    with Connection(url, transport_options=options) as worker, Connection(url, transport_options=options) as sender:
        for queue in feeds, audit:
            queue(worker).declare()
        sender.Producer().publish("both", exchange="tasks", routing_key="feed.new")
        audit(worker).unbind_from(exchange, "#")
        assert sender.transport.session.bindings.queues("tasks", "feed.new") == {"feeds"}
        for queue in feeds, audit:
            assert wait_until(lambda queue=queue: queue(worker).get(no_ack=True), "the message").payload == "both"
