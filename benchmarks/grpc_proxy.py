"""gRPC: `trmq serve --grpc-port` against Apache's broker with its proxy in one process, in paired turns, as a table of ratios.

    python benchmarks/grpc_proxy.py [--only send,receive,start,idle] [--kinds trmq,pure,apache] [--markdown FILE] [--json FILE]
    python benchmarks/grpc_proxy.py --only send --kinds trmq --secs 10      one side alone; it prints the broker's pid for a profiler

The load is the official Java gRPC client with its default settings, so with TLS. `shared/turns.py` describes the method. Client and broker
share the cores: where the client's CPU time is the larger one, it limits the throughput. The backlog of `receive` is filled between the
windows, in batches over the remoting protocol. gRPC gives the JVMs much to compile, so `--warm-more` is 200 here. Needs a JDK and Maven.
"""

from __future__ import annotations

import argparse
import json
import random
import subprocess
import sys
import time
from contextlib import ExitStack

from shared.grpc_sides import CREATE_GROUP, QUEUES, TOPIC, GrpcSide, Servers, pid_of, start_client
from shared.ordinary import Shape, shape_of
from shared.pairs import BATCH, OK, Connection, messages_in, part, send_fields
from shared.process_usage import cpu_of
from shared.sides import Kind, Side, Window
from shared.turns import Line, Result, Results, Turns, add_options, kinds_of, report

from support.waiting import wait_until
from trmq.grpc.session import IDLE_AFTER_S

SEND = Line("send", "send, 64 in flight", "send --inflight 64")
RECEIVE = Line("receive", "receive 32 and ack each, 4 workers", "receive --threads 4")
START = Line("start", "name server and broker with gRPC", "")
IDLE = Line("idle", "1,000 idle push consumers", "")
LINES = {line.name: line for line in (SEND, RECEIVE, START, IDLE)}
IDLE_CONSUMERS, IDLE_GROUPS, IDLE_WINDOW_S = 1000, 50, 20
"""A window covers the period of all calls of an idle client but its query for the route."""
GROUP = "bench"
COMMIT_OFFSET = 15


class Backlog:
    """Keeps more messages waiting than the next window can take."""

    def __init__(self, port: int, shape: Shape) -> None:
        self.port, self.shape = port, shape
        self.stored, self.received, self.best_rate = 0, 0, 10_000.0
        self._call(CREATE_GROUP, {}, json.dumps({"groupName": GROUP}).encode())
        for queue in range(QUEUES):  # the gRPC client cannot ask to begin at the first message
            self._call(COMMIT_OFFSET, {"consumerGroup": GROUP, "topic": TOPIC, "queueId": str(queue), "commitOffset": "0"})

    def fill(self, seconds: float) -> None:
        """Returns when the queues have the messages, so that no window pays for them."""
        count = max(1, min(200, (1 << 20) // self.shape.body))
        while self.stored - self.received < 2 * self.best_rate * (seconds + 1):
            for queue in range(QUEUES):
                parts = (part(self.shape.encoded().encode(), random.randbytes(self.shape.body)) for _ in range(count))
                self._call(BATCH, send_fields(TOPIC, queue, "WAIT\x01true\x02", batch=True), b"".join(parts))
            self.stored += QUEUES * count
        with Connection(self.port) as connection:
            wait_until(lambda: messages_in(connection, TOPIC, QUEUES) >= self.stored, "the backlog is in its queues", 60, 0.01)

    def subtract(self, window: Window) -> None:
        self.received += window["received"]
        self.best_rate = max(self.best_rate, window["per_s"])

    def _call(self, code: int, fields: dict[str, str], body: bytes = b"") -> None:
        with Connection(self.port) as connection:
            status, answer, _ = connection.call(code, fields, body)
        if status != OK:
            raise RuntimeError(f"request {code} was refused: {status} {answer['remark']}")


class ReceivingSide(GrpcSide):
    def __init__(self, stack: ExitStack, kind: Kind, load: list[str], shape: Shape) -> None:
        self._shape = shape
        super().__init__(stack, kind, load)

    def prepare(self, load: list[str]) -> None:
        self._backlog = Backlog(self.port, self._shape)

    def window(self, request: str) -> Window:
        self._backlog.fill(int(request) / 1000)
        window = super().window(request)
        self._backlog.subtract(window)
        return window

    def puts(self) -> tuple[int, int]:
        return 0, 0


class GrpcTurns(Turns):
    def new_side(self, stack: ExitStack, kind: Kind) -> Side:
        shape = shape_of(self.options)
        load = [*self.line.load.split(), *shape.for_java()]
        return ReceivingSide(stack, kind, load, shape) if self.line is RECEIVE else GrpcSide(stack, kind, load)


def expect(client: subprocess.Popen[str], word: str) -> None:
    assert client.stdout is not None
    if f"{word}\n" not in client.stdout:
        raise SystemExit("the Java client has failed")


def rehearse(kind: Kind, client: subprocess.Popen[str]) -> None:
    """Warms the client's start of a producer, and writes trmq's bytecode."""
    with ExitStack() as stack:
        servers = Servers(stack, kind)
        servers.start()
        for _ in range(8):
            print(servers.endpoint, file=client.stdin, flush=True)
            expect(client, "closed")


def first_message(kind: Kind, client: subprocess.Popen[str]) -> Window:
    """On a fresh store. The time includes the creation of the topic, and the start of a producer in a JVM that runs already."""
    with ExitStack() as stack:
        servers = Servers(stack, kind)
        began = time.perf_counter()
        servers.start()
        listening = time.perf_counter() - began
        print(servers.endpoint, file=client.stdin, flush=True)
        expect(client, "acknowledged")
        seconds, memory = time.perf_counter() - began, servers.memory()
        expect(client, "closed")
    print(f"start      {kind.title:12} route after {listening:.2f} s, ack after {seconds:.2f} s, {memory:.0f} MB", file=sys.stderr)
    return {"start to the first ack, s": seconds, "resident memory then, MB": memory}


def idle_windows(kind: Kind, options: argparse.Namespace) -> list[Window]:
    """The sides run one after the other, because a stop would fail the consumers' calls. Apache's compilers may still work."""
    with ExitStack() as stack:
        servers = Servers(stack, kind)
        servers.start()
        load = "idle", "--consumers", str(IDLE_CONSUMERS), "--groups", str(IDLE_GROUPS), "--endpoint", servers.endpoint
        expect(client := start_client(stack, *load), "ready")
        pids, windows = [pid_of(node) for node in (servers.cluster.broker, *servers.cluster.name_servers) if node.process], []
        print(f"the broker of {kind.title} has pid {pids[0]}", file=sys.stderr)
        time.sleep(IDLE_AFTER_S + IDLE_WINDOW_S)
        for _ in range(options.pairs or 3):
            before = sum(map(cpu_of, pids))
            time.sleep(IDLE_WINDOW_S)
            if client.poll() is not None:
                raise SystemExit("the Java client has failed")
            share = (sum(map(cpu_of, pids)) - before) / IDLE_WINDOW_S
            windows.append({"% of a core": 100 * share, "resident memory, MB": servers.memory()})
            print(f"idle       {kind.title:12} {windows[-1]}", file=sys.stderr)
    return windows


def measure(line: Line, kinds: list[Kind], options: argparse.Namespace) -> Results:
    if line is IDLE:
        return {kind.title: Result(idle_windows(kind, options)) for kind in kinds}
    if line is not START:
        return GrpcTurns(line, kinds, options).measure()
    results = {kind.title: Result() for kind in kinds}
    with ExitStack() as stack:
        client = start_client(stack, "first", *shape_of(options).for_java())
        expect(client, "ready")
        for kind in [kind for kind in kinds if kind.system == "trmq"] or kinds:
            rehearse(kind, client)
        for _ in range(max(3, options.rounds)):
            for kind in kinds:
                results[kind.title].windows.append(first_message(kind, client))
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(LINES), help="default: %(default)s")
    add_options(parser)
    parser.set_defaults(warm_trmq=20, warm_more=200)
    options = parser.parse_args()
    if unknown := set(wanted := options.only.split(",")) - set(LINES):
        parser.error(f"unknown: {', '.join(sorted(unknown))}; the lines are {', '.join(LINES)}")
    kinds = kinds_of(parser, options)
    report(((LINES[name], measure(LINES[name], kinds, options)) for name in wanted), kinds, options)


if __name__ == "__main__":
    main()
