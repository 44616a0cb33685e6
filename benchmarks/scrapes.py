"""What metrics cost a broker.

    python benchmarks/scrapes.py [--only scrapes,counting] [--rounds 10]

`scrapes` times scrapes of 10,000 queues, in which 1,000 groups lag, while one producer sends without a pause. `counting` compares the CPU
time of two brokers, with and without metrics, between scrapes. They take turns every 30 calls: the long turns of `compare.py` cannot show a
few percent. Each round has new processes.
"""

from __future__ import annotations

import argparse
import random
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from select import select

from shared.pairs import OK, ORDINARY, SEND, Connection, create_topic, send, send_fields
from shared.sides import Kind, prepared, touch_memory
from shared.turns import mean_ratio

from process.rig.cluster import Cluster
from process.rig.ports import free_port
from process.rig.probes import request
from trmq.common.record import decode_records

TOPICS, QUEUES = 1000, 10
PULL, POP, ACK = 11, 200050, 200051
BODY = bytes(1024)
SCRAPER = """
import http.client, sys, time
for _ in sys.stdin:
    began, conn = time.perf_counter(), http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]))
    conn.request("GET", "/metrics")
    text = conn.getresponse().read()
    print(time.perf_counter() - began, text.count(b"\\n"), text.count(b"\\nrocketmq_consumer_lag_messages"), flush=True)
"""


def advance(conn: Connection, offset: int) -> None:
    """Each queue gets a message, and each group moves up to it. So no age of an earlier scrape is valid."""
    for number in range(TOPICS):
        for queue in range(QUEUES):
            fields = {"consumerGroup": f"group-{number}", "topic": f"topic-{number}", "queueId": str(queue), "commitOffset": str(offset)}
            fields |= {"queueOffset": str(offset), "maxMsgNums": "1", "sysFlag": "5", "suspendTimeoutMillis": "0", "subscription": "*"}
            assert send(conn, fields["topic"], queue, BODY) == OK
            assert conn.call(PULL, fields | {"subVersion": "0"})[0] == OK


def slowest_send(conn: Connection, done: Callable[[], object]) -> float:
    slowest = 0.0
    while not done():
        began = time.perf_counter()
        assert send(conn, "probe", 0, BODY) == OK
        slowest = max(slowest, time.perf_counter() - began)
    return slowest * 1000


def scrapes(kind: Kind) -> None:
    port = free_port()
    with ExitStack() as stack:
        cluster = stack.enter_context(prepared(kind, "single", {"metricsPort": port})).start()
        conn, command = stack.enter_context(Connection(cluster.port)), [sys.executable, "-c", SCRAPER, str(port)]
        scraper = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        for topic in "probe", *(f"topic-{number}" for number in range(TOPICS)):
            create_topic(conn, topic, QUEUES)

        for turn in range(8):
            if not turn % 2:
                advance(conn, turn // 2)
                time.sleep(15)  # the broker writes its 10,000 queues
            before = cpu_ms(cluster)
            print(file=scraper.stdin, flush=True)
            slowest = slowest_send(conn, lambda: select([scraper.stdout], [], [], 0)[0]) if turn < 6 else None
            seconds, lines, lags = map(float, scraper.stdout.readline().split())
            assert lags == TOPICS
            if slowest is None:
                result = f"{cpu_ms(cluster) - before:.0f} ms of CPU, without sends"
            else:
                usual = slowest_send(conn, partial(lambda end: time.monotonic() > end, time.monotonic() + seconds))
                result = f"slowest send {slowest:.1f} ms, and {usual:.1f} ms without a scrape"
            print(f"{lines:,.0f} lines in {seconds:.2f} s, {result}", flush=True)


def cpu_ms(cluster: Cluster) -> float:
    return sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{cluster.broker.process.pid}").glob("task/*/schedstat")) / 1e6


def sends(count: int, conn: Connection, topic: str = "t") -> None:
    pipelined(conn, [request(SEND, send_fields(topic, number % 4, ORDINARY.encoded()), BODY) for number in range(count)])


def pipelined(conn: Connection, requests: list[bytes]) -> None:
    conn.socket.sendall(b"".join(requests))
    with conn.socket.makefile("rb") as answers:
        for _ in requests:
            assert b'"code":0,' in answers.read(int.from_bytes(answers.read(4)))


def pull(conn: Connection) -> None:
    fields = {"consumerGroup": "g", "topic": "t", "queueId": "0", "queueOffset": str(random.randrange(1000)), "maxMsgNums": "32"}
    fields |= {"sysFlag": "4", "commitOffset": "0", "suspendTimeoutMillis": "0", "subscription": "*", "subVersion": "0"}
    assert conn.call(PULL, fields)[0] == OK


def popped(conn: Connection) -> None:
    """Each message has an ack of its own, as from Java's consumer."""
    sends(16, conn, "p")
    group = {"consumerGroup": "popping", "topic": "p"}
    _, head, body = conn.call(
        POP, group | {"queueId": "-1", "maxMsgNums": "32", "invisibleTime": "60000", "pollTime": "0", "initMode": "0"}
    )
    terms, acks = "0 {popTime} {invisibleTime} {reviveQid} 0 broker-a".format_map(head), []
    for one in decode_records(body):
        fields = {"queueId": str(one.queue_id), "offset": str(one.queue_offset), "extraInfo": f"{terms} {one.queue_id} {one.queue_offset}"}
        acks.append(request(ACK, group | fields, b""))
    assert len(acks) == 16
    pipelined(conn, acks)


def counting(kind: Kind, rounds: int) -> None:
    loads = {
        "one send at a time": partial(sends, 1),
        "16 sends at a time": partial(sends, 16),
        "pulls of 32": pull,
        "16 sends, their pop and 16 acks": popped,
    }
    ratios: dict[str, list[float]] = {name: [] for name in loads}
    for _ in range(rounds):
        with ExitStack() as stack:
            clusters = [stack.enter_context(prepared(kind, "single", {"metricsPort": port})).start() for port in (0, -1)]
            conns = [stack.enter_context(Connection(cluster.port)) for cluster in clusters]
            for conn in conns:
                create_topic(conn, "t")
                create_topic(conn, "p")
                for _ in range(300):
                    sends(16, conn)
            for name, load in loads.items():
                touch_memory(600 << 20)
                before, end = list(map(cpu_ms, clusters)), time.monotonic() + 4
                while time.monotonic() < end:
                    for conn in random.sample(conns, 2):
                        for _ in range(30):
                            load(conn)
                ratios[name].append((cpu_ms(clusters[0]) - before[0]) / (cpu_ms(clusters[1]) - before[1]))
    for name, found in ratios.items():
        print("{}: {:.3f}× ± {:.3f} the CPU time".format(name, *mean_ratio(found)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="scrapes,counting", help="default: %(default)s")
    parser.add_argument("--python", default=sys.executable, help="the Python of the servers")
    parser.add_argument("--rounds", type=int, default=10)
    options = parser.parse_args()
    if "scrapes" in options.only:
        scrapes(Kind("trmq", options.python))
    if "counting" in options.only:
        counting(Kind("trmq", options.python), options.rounds)


if __name__ == "__main__":
    main()
