"""A broker with the topic Paid, whose store another broker can take over."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import trmq.sync
from process.rig.cluster import Cluster

QUICK = {"transactionTimeOut": 1500, "transactionCheckInterval": 1500, "transactionOpBatchInterval": 100}


@contextmanager
def started(kind: str, folder: Path, **settings: object) -> Iterator[tuple[trmq.sync.Client, str]]:
    cluster = Cluster(kind, folder, **(QUICK | settings)).start()
    try:
        with trmq.sync.connect(cluster.name_server) as mq:
            mq.admin.create_topic("Paid", queues=1)
            yield mq, cluster.name_server
        cluster.broker.stop(90)
    finally:
        cluster.stop()
