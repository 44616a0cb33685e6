"""How soon is damage in a large store repaired, and does the scrubber delay sends?

    python benchmarks/damage.py [--only scrubber,record,segment] [--gigabytes 5] [--segment-mib 1024]

One broker fills a store, and three voters start on copies of it. The parts come in this order:

scrubber  One connection sends at a steady rate. In alternating turns, the scrubbers of all voters are off, or go on with their pass at the
          default rate. The result is the ratio of the turns' p99.
record    A bit of an old record flips at the master, and a consumer pulls that record. The result is the time until the repair is reported.
segment   An old segment is removed at the master. The result is the time from the master's first report of it until the repair.

The scrubbers are off during the repairs. After each, the file must equal a slave's. The exit code is 1 if a goal is missed.
The disk needs room for three stores. It needs Linux.
"""

from __future__ import annotations

import argparse
import filecmp
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import geometric_mean, quantiles

from shared.pairs import FOUND, OK, PULL, SETTINGS, Connection, create_topic, fill, pull_fields, send
from shared.proxied import exit_at_sigterm
from shared.turns import mean_ratio

import trmq.sync
from process.rig.cluster import Cluster
from process.rig.nodes import Broker
from process.rig.probes import read_answer, request, runtime_info
from process.rig.processes import START_S
from support.waiting import wait_until
from trmq.config import BrokerConfig
from trmq.log.base.index_files import UNIT
from trmq.wire.damage import DAMAGE_FIELD

PARTS = ("scrubber", "record", "segment")
TOPIC, PROBE = "old", "probe"
OLD_MESSAGE = 500
"""The queue offset of the damaged record."""
SCRUB_PAUSE_S = 1
"""A scrubber that is off looks at its rate again after this time."""
REPAIR_MAX_S, P99_RATIO_MAX = 60, 1.1
LOOK_S = 0.05


def fill_store(folder: Path, size: int, settings: dict[str, object]) -> Path:
    """Return the store of a lone broker that has written `size` bytes of log, and has stopped cleanly."""
    with Cluster("trmq", folder, **settings).start() as single:
        with Connection(single.port) as connection:
            create_topic(connection, TOPIC)
            create_topic(connection, PROBE)
        count = fill(single.port, TOPIC, lambda _, log_end: log_end >= size)
        assert single.broker.end(seconds=600) == 0, single.broker.output()[-2000:]
    print(f"the store has {count:,} messages in {size / 1e9:g} GB of log", flush=True)
    return single.store


def copy_to_voters(store: Path, group: Cluster) -> None:
    for broker in group.brokers[1:]:
        subprocess.run(["cp", "-a", store, broker.store], check=True)  # unlike shutil, it keeps files sparse
    store.rename(group.broker.store)
    subprocess.run(["sync", "--file-system", group.folder], check=True)  # or the brokers' first flushes would write the copies


def damage_state(broker: Broker) -> dict[str, int]:
    """It waits, because a broker refuses while it changes its role."""
    table = wait_until(lambda: runtime_info(broker.port), f"{broker.name} answers", START_S)
    return {"count": 0, "found": 0, "repaired": 0, "scrubbedBytes": 0} | json.loads(table[DAMAGE_FIELD])


def p99_of_sends(port: int, rate: int, seconds: float) -> float:
    """In µs. A send that waits for the one before it counts from the time at which it was due, or a stall would show only once."""
    latencies = []
    with Connection(port) as connection:
        first = time.perf_counter()
        for number in range(round(rate * seconds)):
            began = first + number / rate
            if (early := began - time.perf_counter()) > 0:
                time.sleep(early)
                began = time.perf_counter()
            assert send(connection, PROBE, number % 4, bytes(1024)) == OK
            latencies.append(time.perf_counter() - began)
    return 1e6 * quantiles(latencies, n=100)[-1]


class Run:
    """A running group. It has one method for each of `PARTS`, which prints its result and returns whether that meets the goal."""

    def __init__(self, group: Cluster, options: argparse.Namespace) -> None:
        self.group = group
        self.options = options
        self.doubtful_turns = 0

    def set_scrub_rate(self, bytes_per_s: int) -> None:
        with trmq.sync.connect(self.group.name_server) as mq:
            mq.admin.update_broker_config(self.group.wait_for_master().address, {"scrubBytesPerSecond": str(bytes_per_s)})

    def scrubbed(self) -> int:
        return sum(damage_state(broker)["scrubbedBytes"] for broker in self.group.brokers)

    def turn(self, scrub_rate: int) -> float:
        """Return the p99 of one turn. The sends that follow the change of the rate do not count."""
        port = self.group.wait_for_master().port
        self.set_scrub_rate(scrub_rate)
        p99_of_sends(port, self.options.rate, SCRUB_PAUSE_S + 0.1)
        before = self.scrubbed()
        began = time.monotonic()
        p99 = p99_of_sends(port, self.options.rate, self.options.secs)
        seen_rate = (self.scrubbed() - before) / (time.monotonic() - began) / len(self.group.brokers)
        print(f"  each scrubber reads {seen_rate / 1e6:.2f} MB/s: p99 is {p99:,.0f} µs", flush=True)
        if not 0.7 * scrub_rate <= seen_rate <= 1.3 * scrub_rate:
            self.doubtful_turns += 1
        return p99

    def scrubber(self) -> bool:
        default_rate = BrokerConfig().scrub_bytes_per_second
        p99_of_sends(self.group.wait_for_master().port, self.options.rate, 6)  # a scrubber leaves the first 5 s to the start
        p99s: dict[int, list[float]] = {default_rate: [], 0: []}
        for pair in range(self.options.pairs):
            for scrub_rate in sorted(p99s, reverse=pair % 2 == 1):
                p99s[scrub_rate].append(self.turn(scrub_rate))
        self.set_scrub_rate(0)
        ratio, error = mean_ratio([on / off for on, off in zip(p99s[default_rate], p99s[0], strict=True)])
        means = f"{geometric_mean(p99s[default_rate]):,.0f} µs with the scrubber, {geometric_mean(p99s[0]):,.0f} µs without"
        print(f"p99 of {self.options.rate} sends a second: {means}: {ratio:.2f}× ± {ratio * error:.2f}, at most {P99_RATIO_MAX}×")
        if self.doubtful_turns:
            print(f"  doubtful: in {self.doubtful_turns} turns, the scrubbers did not read at the set rate")
        return ratio <= P99_RATIO_MAX and not self.doubtful_turns

    def record(self) -> bool:
        master = self.group.wait_for_master()
        with open(master.store / f"consumequeue/{TOPIC}/0/{0:020d}", "rb") as queue:
            phy, size, _ = UNIT.unpack(os.pread(queue.fileno(), UNIT.size, OLD_MESSAGE * UNIT.size))
        path = f"commitlog/{0:020d}"
        before = damage_state(master)
        with open(master.store / path, "r+b") as segment:
            record = os.pread(segment.fileno(), size, phy)
            os.pwrite(segment.fileno(), bytes([record[size // 2] ^ 1]), phy + size // 2)
        with socket.create_connection((master.ip, master.port), START_S) as consumer:
            began = time.monotonic()
            consumer.sendall(request(PULL, pull_fields(TOPIC, 0, OLD_MESSAGE)))
            code, _, body = read_answer(consumer)
        assert code != FOUND or body == record, "the pull got altered bytes"
        print(f"  the pull {'has the record' if code == FOUND else f'gets the code {code}'} after {time.monotonic() - began:.2f} s")
        return self.wait_for_repair("a damaged record", master, path, before, began)

    def segment(self) -> bool:
        master = self.group.wait_for_master()
        path = f"commitlog/{self.options.segment_mib << 20:020d}"
        before = damage_state(master)
        (master.store / path).unlink()
        removed = time.monotonic()
        wait_until(lambda: damage_state(master)["found"] > before["found"], "the master misses the segment", START_S, LOOK_S)
        print(f"  the master misses the segment after {time.monotonic() - removed:.1f} s")
        return self.wait_for_repair(f"a vanished segment of {self.options.segment_mib} MiB", master, path, before, time.monotonic())

    def wait_for_repair(self, what: str, broker: Broker, path: str, before: dict[str, int], found_at: float) -> bool:
        def is_repaired() -> bool:
            state = damage_state(broker)
            return state["repaired"] > before["repaired"] and not state["count"]

        wait_until(is_repaired, f"{what} is repaired", 10 * REPAIR_MAX_S, LOOK_S)
        seconds = time.monotonic() - found_at
        assert filecmp.cmp(broker.store / path, self.group.peers_of(broker)[0].store / path, shallow=False), f"{path} differs"
        role = "is still" if self.group.wait_for_master() is broker else "is no longer"
        print(f"{what} is repaired {seconds:.2f} s after its discovery, at most {REPAIR_MAX_S} s; the broker {role} the master", flush=True)
        return seconds <= REPAIR_MAX_S


def measure(folder: Path, options: argparse.Namespace) -> list[str]:
    """Return the parts that miss their goal."""
    settings = SETTINGS | {"mappedFileSizeCommitLog": options.segment_mib << 20}
    settings |= {"scrubBytesPerSecond": 0, "scrubPauseMs": SCRUB_PAUSE_S * 1000}
    group = Cluster("trmq", folder / "group", "vote", flushDiskType=options.flush, **settings)
    try:
        copy_to_voters(fill_store(folder / "filled", round(options.gigabytes * 1e9), settings), group)
        run = Run(group.start(), options)
        return [part for part in PARTS if part in options.only.split(",") and not getattr(run, part)()]
    finally:
        group.kill_all()
        for store in folder / "filled/store", *(broker.store for broker in group.brokers):
            shutil.rmtree(store, ignore_errors=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(PARTS), help="default: %(default)s")
    parser.add_argument("--gigabytes", type=float, default=5, help="of the log")
    parser.add_argument("--segment-mib", type=int, default=1024)
    parser.add_argument("--flush", choices=("ASYNC_FLUSH", "SYNC_FLUSH"), default="ASYNC_FLUSH")
    parser.add_argument("--rate", type=int, default=500, help="sends a second")
    parser.add_argument("--pairs", type=int, default=12, help="turns with the scrubber, and as many without")
    parser.add_argument("--secs", type=float, default=3.5, help="length of a turn")
    options = parser.parse_args()
    if unknown := set(options.only.split(",")) - set(PARTS):
        parser.error(f"--only has {', '.join(unknown)}: choose from {', '.join(PARTS)}")
    if options.gigabytes * 1e9 <= 2 * (options.segment_mib << 20) or options.pairs < 2:
        parser.error("the log must be larger than two segments, and --pairs at least 2")
    exit_at_sigterm()
    folder = Path(tempfile.mkdtemp(prefix="damage-bench-"))
    print(f"the logs are in {folder}, and stay there unless all goals are met", flush=True)
    if missed := measure(folder, options):
        sys.exit(f"MISSED: {', '.join(missed)}")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
