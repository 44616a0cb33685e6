"""Java's push consumer lags behind a purge and behind a shorter time. It gets PULL_OFFSET_MOVED for both, and must go on by itself."""

import subprocess
import time
from contextlib import ExitStack

import trmq.sync
from interop import jvm
from process.server import Server
from process.server import trmq as command
from support.waiting import wait_until

TOPICS, OLD, FETCHED_MAX = ("purged", "aged"), 2000, 1100
"""The consumer stops pulling a queue when it has a little more than 1,000 of its messages."""


def test_a_lagging_push_consumer_goes_on_after_a_purge_and_after_a_shorter_time(tmp_path, java_home):
    with ExitStack() as stack:
        server = Server(tmp_path / "store", cleanResourceInterval=200).start()
        stack.callback(server.end)
        mq = stack.enter_context(trmq.sync.connect(server.name_server))
        producer = stack.enter_context(mq.producer())
        for topic in TOPICS:
            mq.admin.create_topic(topic, queues=1)
            for first in range(0, OLD, 500):
                producer.send_batch(topic, [str(number) for number in range(first, first + 500)])
        line = *jvm.driver("Lagging", java_home), server.name_server
        output = tmp_path / "output"
        sink = stack.enter_context(output.open("w"))
        java = stack.enter_context(subprocess.Popen([*line, *TOPICS], stdin=subprocess.PIPE, stdout=sink))
        stack.callback(java.kill)

        def consumed(topic):
            return [line.split()[2] for line in output.read_text().split("\n")[:-1] if line.startswith(f"consumed {topic} ")]

        wait_until(lambda: "waiting" in output.read_text(), "the consumer has messages", 120)
        assert f"{OLD:,} messages are hidden" in command("topic", "purge", "purged", "--yes", "-n", server.name_server).out
        (aged,) = mq.admin.topic_stats("aged")
        wait_until(lambda: time.time() * 1000 > aged.last_update_ms + 1500, "the messages are older than the new time")
        assert command("topic", "create", "aged", "--keep", "1s", "--yes", "-n", server.name_server).code == 0
        wait_until(lambda: mq.admin.topic_stats("aged")[0].min_offset == OLD, "the old messages have expired")
        for topic in TOPICS:
            producer.send(topic, "new")
        java.stdin.write(b"\n")
        java.stdin.flush()

        wait_until(lambda: all("new" in consumed(topic) for topic in TOPICS), "the consumer has gone on", 120)
        wait_until(lambda: not any(queue.lag for topic in TOPICS for queue in mq.admin.progress("billing", topic)), "it has committed", 60)
        for topic in TOPICS:
            old = [int(body) for body in consumed(topic) if body != "new"]
            assert (max(old, default=0) < FETCHED_MAX, len(old)) == (True, len(set(old)))
