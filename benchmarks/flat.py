"""Cost must not grow with the broker's state: 4 against 5,000 queues, few against many messages, 0 against 1,000 held pulls.

    python benchmarks/flat.py [--messages 2000000] [--kind trmq|pure|FOLDER] [--markdown FILE]

Each state has its own broker. They take turns, and the others are stopped meanwhile. The load is a raw pipelined sender, which needs no
Java: 256 requests in flight on one connection. The requests of a turn are built before it, so the sender does not slow the broker. Prints
the broker's CPU time per message in each state, and its ratio to the plain state with twice the standard error.
"""

from __future__ import annotations

import argparse
import socket
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from shared.ordinary import add_shape_options, shape_of
from shared.pairs import BATCH, OK, Connection, messages_in, part, send_fields
from shared.pipelined import Pipe, create, request
from shared.sides import Kind, prepared, touch_memory
from shared.turns import cells, machine

from support.waiting import wait_until

FEW, TURN = 200_000, 40_000
"""The messages in a small store, and those of a turn."""
LONG_TURN = 240_000
"""The messages of a turn that compares numbers of queues. A broker writes all queues to their files once in this many, at the latest."""


class State:
    """A broker that holds about `stored` messages in the middle of its turns. Without `stored` it takes long turns."""

    def __init__(self, stack: ExitStack, options: argparse.Namespace, queues: int, stored: int = 0, held: int = 0, topics: int = 1) -> None:
        self.text = f"{queues:,} queues" + (f" in {topics} topics" if topics > 1 else "")
        self.text += (f", {stored:,} messages stored" if stored else "") + (f", {held:,} held pulls" if held else "")
        self.turn_size = TURN if stored else LONG_TURN
        print(f"filling: {self.text}", file=sys.stderr, flush=True)
        cluster = stack.enter_context(prepared(Kind(options.kind, options.python), "single", {"serverChannelMaxIdleTimeSeconds": 3600}))
        self.broker, self.count = cluster.start().broker, 0
        self.topics = {f"sent{number}": queues // topics for number in range(topics)}
        self.queues = [(topic, queue) for queue in range(queues // topics) for topic in self.topics]
        self.pipe = Pipe(cluster.port, shape_of(options))
        for topic, count in self.topics.items():
            create(cluster.port, topic, count)
        self.fill(max(queues, stored - TURN - options.pairs * TURN // 2))
        for connection in hold(cluster.port, held) if held else ():
            stack.enter_context(connection)
        files = cluster.store / "consumequeue"  # a queue's folder and file are made once in its life, so that is not measured
        wait_until(lambda: len(list(files.glob("sent*/*/*"))) >= queues, "all queues have a file", 60, 0.5)
        self.turn(TURN)  # not measured either

    def fill(self, count: int) -> None:
        shape = self.pipe.shape
        body, size = b"x" * shape.body, max(1, min(500, (1 << 20) // shape.body, count // len(self.queues)))
        with Connection(self.broker.port) as connection:
            for number in range(count // size):
                batch = b"".join(part(shape.encoded().encode(), body) for _ in range(size))
                fields = send_fields(*self.queues[number % len(self.queues)], "WAIT\x01true\x02", batch=True)
                code, answer, _ = connection.call(BATCH, fields, batch)
                assert code == OK, answer
                self.count += size

    def cpu_s(self) -> float:
        """The CPU time of all threads of the broker, from Linux's clock for a process."""
        assert self.broker.process is not None
        return time.clock_gettime(~self.broker.process.pid << 3 | 2)

    def turn(self, size: int) -> float:
        """Returns the µs of CPU per message."""
        frames = self.pipe.build(size, self.queues)
        touch_memory(3 * size * len(frames[0]))
        before = self.cpu_s()
        self.broker.resume()
        self.pipe.pump(frames)
        self.broker.pause()
        self.count += size
        return (self.cpu_s() - before) / size * 1e6

    def check(self) -> None:
        self.broker.resume()
        with Connection(self.broker.port) as connection:
            topics = self.topics.items()
            wait_until(lambda: sum(messages_in(connection, *topic) for topic in topics) == self.count, "all messages are stored", 30, 0.5)


def hold(port: int, count: int) -> list[socket.socket]:
    """`count` pulls that wait at the end of empty queues of topic `held`, over ten connections."""
    create(port, "held", 16)
    connections = [socket.create_connection(("127.0.0.1", port)) for _ in range(10)]
    for number in range(count):
        fields = {
            "consumerGroup": "holders",
            "topic": "held",
            "queueId": str(number % 16),
            "queueOffset": "0",
            "maxMsgNums": "32",
            "sysFlag": "6",
            "commitOffset": "0",
            "suspendTimeoutMillis": "3600000",
            "subscription": "*",
            "subVersion": "0",
            "expressionType": "TAG",
        }
        connections[number % 10].sendall(request(11, fields, number))
    time.sleep(1)
    return connections


def compared(states: list[State], pairs: int) -> list[str]:
    """Let the states take their turns. Returns a row for each."""
    costs: dict[State, list[float | None]] = {state: [] for state in states}
    for turn in range(pairs):
        for state in states[:: -1 if turn % 2 else 1]:
            costs[state].append(state.turn(state.turn_size))
        print(f"turn {turn + 1}:", *(f"{found[-1]:6.1f} µs" for found in costs.values()), file=sys.stderr, flush=True)
    rows = []
    for state in states:
        cost, _, ratio = cells([costs[state], costs[states[0]]])
        rows.append(f"| {state.text} | {cost} | {'' if state is states[0] else ratio} |")
        state.check()
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--messages", type=int, default=2_000_000, help="how many are stored in the large state")
    parser.add_argument("--pairs", type=int, default=6, help="turns of each state")
    parser.add_argument("--kind", default="trmq", help="trmq, pure, or the folder of another checkout")
    parser.add_argument("--python", default=sys.executable, help="the Python of the brokers")
    parser.add_argument("--markdown", type=Path)
    add_shape_options(parser)
    options = parser.parse_args()
    if not 2 <= options.pairs <= 8:
        parser.error(f"--pairs must be 2 to 8; more turns would fill the store of {FEW:,} messages further")
    if options.kind == "apache" or not (Kind(options.kind).tree / "src" / "trmq").is_dir():
        parser.error(f"{options.kind} is not trmq, pure, or a checkout of trmq")
    rows = [f"Machine: {machine(options.python)}. Messages: {shape_of(options)}.", ""]
    rows += ["| state | broker CPU µs/msg | against the first of its kind |", "| --- | ---: | ---: |"]
    with ExitStack() as stack:
        states = [State(stack, options, queues, topics=topics) for queues, topics in ((4, 1), (5000, 1), (5000, 625))]
        rows += compared(states, options.pairs)
    with ExitStack() as stack:
        states = [State(stack, options, 4, *state) for state in ((FEW,), (options.messages,), (FEW, 1000))]
        rows += compared(states, options.pairs)
        time.sleep(1)  # the last flush
        before = states[-1].cpu_s()
        time.sleep(5)
        rows.append(f"| idle with 1,000 held pulls | {(states[-1].cpu_s() - before) / 5 * 100:.2f} % of a core | |")
    print(*rows, sep="\n")
    if options.markdown:
        options.markdown.write_text("Command: `python benchmarks/flat.py " + " ".join(sys.argv[1:]) + "`\n\n" + "\n".join(rows) + "\n")


if __name__ == "__main__":
    main()
