"""What the broker's window over UNIQ_KEY costs: CPU per message, memory per key, and the time of a start.

    python benchmarks/duplicates.py [--keys 1000000] [--pairs 100]
    python benchmarks/duplicates.py --instructions --keys 1000

A store gets `--keys` small messages and is copied. Two brokers start on the copies, one with a window, which is then full. One sender
loads them in turns: 256 messages of 1 KiB with one write, four times in a turn. No load of single messages costs a broker less per
message, so the window's share is largest here. The change is the geometric mean over all pairs of turns, with twice its standard error.

`--instructions` counts the instructions in user space under Valgrind instead. A busy machine hardly changes them, but they leave out the
kernel and the cache misses. They do not depend on the size of a full window.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from shared import pipelined
from shared.ordinary import ORDINARY

from process.rig.cluster import Cluster
from process.rig.probes import call
from trmq.wire.batch import encode_batch
from trmq.wire.codes import RequestCode

BATCH, WRITES_A_TURN, COUNTED_TURNS = 5000, 4, 8


class Side:
    """One broker. It gets its store and its `pipe` later."""

    pipe: pipelined.Pipe

    def __init__(self, stack: ExitStack, folder: Path, keys: int) -> None:
        self.cluster = Cluster("trmq", folder, duplicateWindowKeys=keys, duplicateWindowMs=3_600_000, serverChannelMaxIdleTimeSeconds=3600)
        self.cluster.broker.settings.update(
            mappedFileSizeCommitLog=1 << 30, mappedFileSizeConsumeQueue=6_000_000, maxHashSlotNum=5_000_000, maxIndexNum=20_000_000
        )
        stack.callback(self.cluster.stop)

    @property
    def _proc(self) -> Path:
        assert self.cluster.broker.process is not None
        return Path(f"/proc/{self.cluster.broker.process.pid}")

    def cpu_s(self) -> float:
        """The CPU time of the event loop's thread."""
        return int((self._proc / "schedstat").read_text().split()[0]) / 1e9

    def memory_bytes(self) -> int:
        return 1024 * int((self._proc / "status").read_text().partition("RssAnon:")[2].split()[0])

    def runtime(self) -> dict[str, str]:
        return dict(json.loads(call(self.cluster.port, RequestCode.GET_BROKER_RUNTIME_INFO)[2])["table"])

    def fill(self, count: int) -> None:
        self.cluster.start()
        pipelined.create(self.cluster.port, "one", 4)
        pipe = pipelined.Pipe(self.cluster.port)
        fields = {"a": "p", "b": "one", "c": "TBW102", "d": "4", "e": "0", "f": "0", "g": "0", "h": "0", "m": "true"}
        for first in range(0, count, BATCH):
            body = encode_batch((0, b"x" * 100, ORDINARY.encoded().encode()) for _ in range(first, min(count, first + BATCH)))
            pipe.socket.sendall(pipelined.request(RequestCode.SEND_BATCH_MESSAGE.value, fields, first, body))
            pipe.answers()
        self.cluster.broker.stop(600)

    def start(self) -> float:
        """Returns the CPU seconds until the broker answers."""
        self.cluster.stop()
        self.cluster.choose_ports()
        self.cluster.start_name_servers()
        broker = self.cluster.broker
        broker.start()
        broker.wait_until(broker.answers, "the broker answers", seconds=600, pause=0.2)
        self.pipe = pipelined.Pipe(self.cluster.port)
        return self.cpu_s()

    def turn(self) -> float:
        """Returns the µs of CPU per message."""
        before = self.cpu_s()
        for _ in range(WRITES_A_TURN):
            self.pipe.send(pipelined.IN_FLIGHT, "one", 4)
        return (self.cpu_s() - before) / (WRITES_A_TURN * pipelined.IN_FLIGHT) * 1e6

    def instructions(self, keys: int) -> float:
        """The instructions per message, after `keys` messages."""
        broker, counts = self.cluster.broker, self.cluster.folder / "counts"
        broker.command[:0] = ["valgrind", "--tool=callgrind", "--instr-atstart=no", f"--callgrind-out-file={counts}"]
        self.start()
        pipelined.create(self.cluster.port, "one", 4)
        self.pipe.send(keys, "one", 4)
        self._tell_valgrind("instrumentation", "on")
        for _ in range(COUNTED_TURNS):
            self.turn()
        self._tell_valgrind("instrumentation", "off")
        broker.stop(600)
        return int(counts.read_text().rpartition("totals:")[2]) / (COUNTED_TURNS * WRITES_A_TURN * pipelined.IN_FLIGHT)

    def _tell_valgrind(self, *words: str) -> None:
        subprocess.run(["vgdb", f"--pid={self._proc.name}", *words], check=True, capture_output=True)


def count(off: Side, on: Side, keys: int) -> None:
    with ThreadPoolExecutor() as pool:
        before, after = pool.map(lambda side: side.instructions(keys), (off, on))
    print(f"| send, instructions/msg | {before:,.0f} | {after:,.0f} | {(after / before - 1) * 100:+.1f} % |")


def measure(off: Side, on: Side, keys: int, pairs: int) -> None:
    off.fill(keys)
    subprocess.run(["cp", "-a", off.cluster.store, on.cluster.store], check=True)  # it keeps the files sparse
    print(f"| {keys:,} keys | off | on | change |\n| --- | ---: | ---: | ---: |")
    before, after = off.start(), on.start()
    print(f"| start, CPU s | {before:.1f} | {after:.1f} | {(after - before) / keys * 1e6:+.1f} µs a key |", flush=True)
    assert int(on.runtime()["duplicateWindowUsed"]) == keys
    turns = [{side: side.turn() for side in ((off, on), (on, off))[number % 2]} for number in range(pairs)]
    ratios = [math.log(turn[on] / turn[off]) for turn in turns]
    change, error = math.expm1(statistics.mean(ratios)), 2 * statistics.stdev(ratios) / math.sqrt(pairs)
    before, after = (statistics.median(turn[side] for turn in turns) for side in (off, on))
    print(f"| send, CPU µs/msg | {before:.1f} | {after:.1f} | {change * 100:+.1f} ± {error * 100:.1f} % |")
    before, after = off.memory_bytes(), on.memory_bytes()
    print(f"| memory, MB | {before / 1e6:.0f} | {after / 1e6:.0f} | {(after - before) / keys:+.0f} bytes a key |")
    assert on.runtime()["duplicatesAnswered"] == "0"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in {"keys": 1_000_000, "pairs": 100}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--instructions", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="duplicates-") as folder, ExitStack() as stack:
        off, on = Side(stack, Path(folder, "off"), 0), Side(stack, Path(folder, "on"), options.keys)
        if options.instructions:
            count(off, on, options.keys)
        else:
            measure(off, on, options.keys, options.pairs)


if __name__ == "__main__":
    main()
