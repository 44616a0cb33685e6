"""Java's unchanged clients of both protocols under a rate limit and a pause. `--profile long -s` also measures the rates."""

import statistics
import subprocess
import threading
import time
from collections import Counter
from contextlib import ExitStack
from queue import Queue
from typing import NamedTuple

import pytest

import trmq.sync
from interop import jvm
from interop.grpc_clients.servers import serving
from process.rig.cluster import Cluster
from process.server import trmq as command
from support.waiting import wait_until

PATIENCE_S = 120
PROTOCOLS = {"remoting": "215", "grpc": "42900"}
"""With the code of a refused send."""


class Got(NamedTuple):
    group: str
    member: str
    at: float
    body: str


class Program:
    """The subject `Limited` of either Java driver, on the topic T."""

    def __init__(self, stack, protocol, cluster, endpoint, *groups):
        if protocol == "remoting":
            line = [*jvm.driver("Limited", cluster.folder, "-Xmx512m"), cluster.name_server, "T", *groups]
        else:
            line = [*jvm.grpc_driver("Limited", cluster.folder), endpoint, "T", *groups]
        self._process = stack.enter_context(subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        stack.callback(self._process.kill)
        self._got, self._said = list[Got](), Queue()
        threading.Thread(target=self._read, daemon=True).start()
        assert self._said.get(timeout=PATIENCE_S) == "ready"

    def _read(self):
        for words in map(str.split, self._process.stdout):
            if words[:1] == ["got"]:
                self._got.append(Got(words[1], words[2], int(words[3]) / 1e6, words[4]))
            elif words[:1] in (["ready"], ["sent"]):
                self._said.put(words[-1])

    def got(self, group, since=0.0):
        return [one for one in self._got if one.group == group and one.at >= since]

    def send(self, topic):
        print(topic, file=self._process.stdin, flush=True)
        return self._said.get(timeout=PATIENCE_S)


def fill(mq, count, topic="T"):
    """Each body is the time of its send."""
    with mq.producer(timeout=30) as producer:
        for first in range(0, count, 50):
            producer.send_batch(topic, [producer.prepare(topic, repr(time.time())) for _ in range(min(50, count - first))])


@pytest.fixture
def stage(tmp_path):
    cluster = Cluster("trmq", tmp_path)
    with ExitStack() as stack:
        endpoint = stack.enter_context(serving(cluster, proxy=False))
        mq = stack.enter_context(trmq.sync.connect(cluster.name_server))
        mq.admin.create_topic("T", queues=16)
        for group in "limited", "free":
            mq.admin.create_group(group)
        yield cluster, mq, lambda protocol, *groups: Program(stack, protocol, cluster, endpoint, *groups)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_consumers_wait_for_a_pause_and_a_rate_and_a_producer_is_refused(stage, protocol):
    def run(*words):
        done = command(*words, "-n", cluster.name_server)
        assert done.code == 0, done.err
        return done.out

    cluster, mq, start = stage
    run("group", "pause", "limited")
    program = start(protocol, "limited", "free")
    fill(mq, 200)
    wait_until(lambda: len(program.got("free")) >= 200, "the other group has all messages", PATIENCE_S)
    assert program.got("limited") == []
    assert "The group is paused" in run("group", "show", "limited")

    run("group", "limit", "limited", "1")
    began = time.monotonic()
    run("group", "resume", "limited")
    wait_until(lambda: len(program.got("limited")) >= 2, "the group gets its turns", PATIENCE_S)
    assert len(program.got("limited")) <= 2 + time.monotonic() - began  # a stall only makes this more lenient
    run("group", "limit", "limited", "none")
    wait_until(lambda: len(program.got("limited")) >= 200, "the group has caught up", PATIENCE_S)

    mq.admin.create_topic("Sends", queues=1)
    assert program.send("Sends") == "0"
    run("topic", "limit", "Sends", "1")
    with mq.producer(timeout=30) as producer:
        producer.send_batch("Sends", [producer.prepare("Sends", "x") for _ in range(1000)])  # a debt of a quarter of an hour
    assert program.send("Sends") == PROTOCOLS[protocol]
    run("topic", "limit", "Sends", "none")
    assert program.send("Sends") == "0"


@pytest.mark.parametrize("kind", ["apache", pytest.param("apache4", marks=pytest.mark.long)])
def test_apaches_broker_is_named_and_a_resume_succeeds_there(tmp_path, kind):
    cluster = Cluster(kind, tmp_path).start()
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        admin = stack.enter_context(trmq.sync.connect(cluster.name_server)).admin
        admin.create_topic("T")
        admin.create_group("g")
        for change in (lambda: admin.limit_group("g", 5), lambda: admin.pause_group("g"), lambda: admin.limit_topic("T", 5)):
            with pytest.raises(
                trmq.ConfigError, match=f"is not changed at {admin.masters()[0].broker_name}: those brokers support no rate limits"
            ):
                change()
        admin.resume_group("g")
        admin.limit_topic("T", None)


def latencies_ms(mq, program, seconds):
    """Of the group without a limit, while 200 messages a second arrive: p50 and p99."""
    began = time.time()
    with mq.producer(timeout=30) as producer:
        for number in range(200 * seconds):
            time.sleep(max(0, began + number / 200 - time.time()))
            producer.send("T", repr(time.time()))
    cuts = statistics.quantiles([1000 * (one.at - float(one.body)) for one in program.got("free", began)], n=100)
    return f"p50 {cuts[49]:.2f} ms, p99 {cuts[98]:.2f} ms"


@pytest.mark.long
@pytest.mark.parametrize("members", [1, 10])
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_a_group_limited_to_100_gets_90_to_110(stage, protocol, members):
    _, mq, start = stage
    free, limited = start(protocol, "free"), start(protocol, *["limited"] * members)
    latencies_ms(mq, free, 20)  # the members find their queues, and the JVMs compile
    without = latencies_ms(mq, free, 15)
    mq.admin.limit_group("limited", 100)
    fill(mq, 3000)
    time.sleep(3)
    began = time.time()
    beside = latencies_ms(mq, free, 15)
    got = [one for one in limited.got("limited", began) if one.at < began + 15]
    shares, seconds = Counter(one.member for one in got).values(), Counter(int(one.at - began) for one in got).values()
    print(f"\n{protocol}, {members} members: {len(got) / 15:.1f} a second, {min(seconds)} to {max(seconds)} in single seconds")
    print(f"each member {min(shares)} to {max(shares)}; the other group without the limit: {without}; with it: {beside}")
    assert 90 <= len(got) / 15 <= 110
    assert len(shares) == members
