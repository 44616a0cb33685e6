"""Retry policies and the resending of dead letters, with the Java client and with trmq's, on both kinds of broker."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import trmq.sync
from interop import jvm
from process.rig.cluster import Cluster
from support.waiting import wait_until


@pytest.fixture(scope="module", params=["trmq", pytest.param("apache", marks=pytest.mark.long)])
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Without a policy, the first retry would wait for an hour."""
    levels = " ".join(["1s", "2s"] + ["1h"] * 16)
    running = Cluster(request.param, tmp_path_factory.mktemp(request.param), messageDelayLevel=levels).start()
    yield running
    running.stop()


def prepare(mq: trmq.sync.Client, name: str) -> None:
    for topic in (name, f"%RETRY%{name}"):
        mq.admin.create_topic(topic, queues=1)
    mq.admin.create_group(name, retryMaxTimes=2, retry_delays=[0.3])
    with mq.producer() as producer:
        producer.send(name, b"poison", keys="k", tag="paid")


def resend(mq: trmq.sync.Client, name: str) -> None:
    wait_until(lambda: mq.admin.dead_letters(name), "the message is a dead letter")
    letters = mq.admin.dead_letters_of(name)
    (letter,) = letters
    assert (letter.origin_topic, letter.body) == (name, b"poison")
    wait_until(lambda: letters.resend(letter, dry_run=True).outcome == "would resend", "the group reads its retry topic")
    assert letters.resend(letter).outcome == "resent"
    wait_until(lambda: letters.resend(letter, dry_run=True).outcome == "already resent", "the copy is in the key index")


def test_our_consumer_follows_the_policy_and_gets_a_resent_message(cluster: Cluster) -> None:
    with trmq.sync.connect(cluster.name_server) as mq:
        prepare(mq, "ours")
        with mq.consumer("ours", group="ours", from_where="first") as consumer:
            for tries in range(3):
                message = consumer.receive(timeout=60)
                assert message.reconsume_times == tries
                message.nack()
            resend(mq, "ours")
            message = consumer.receive(timeout=60)
            assert (message.topic, message.tag, message.reconsume_times) == ("ours", "paid", 0)
            message.ack()
        mq.admin.create_group("copy")
        assert list(mq.admin.clone_offsets("ours", "copy", "ours").values()) == [1]
        assert [queue.consumer_offset for queue in mq.admin.progress("copy", "ours")] == [1]


def test_the_java_consumer_gets_its_retries_and_a_resent_message(cluster: Cluster, java_home: Path) -> None:
    """Apache's broker ignores the policy, so the consumer asks it for a level."""
    java = jvm.Driver(cluster.name_server, java_home / f"dead-letters-{cluster.port}")
    try:
        with trmq.sync.connect(cluster.name_server) as mq:
            prepare(mq, "java")
            level = int(cluster.kind == "apache")
            java(do="subscribe", topic="java", group="java", member="m", failing=["k"], max_reconsume=2, retry_level=level)
            assert len(java(do="received", member="m", count=3, seconds=60)) == 3
            wait_until(lambda: mq.admin.dead_letters("java"), "the message is a dead letter")
            java(do="received", member="m", count=3, seconds=0, heal=True)
            resend(mq, "java")
            got = java(do="received", member="m", count=4, seconds=60)
    finally:
        java.close()
    assert [(one["topic"], one["id"], one["reconsume"]) for one in got] == [("java", got[0]["id"], tries) for tries in (0, 1, 2, 0)]
