"""A master and its slave under synchronous sends. All answers are recorded and checked against both logs."""

from __future__ import annotations

import random
import shutil
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from interop.election_log import sends_and_queues
from process.rig.cluster import Cluster
from process.rig.nodes import Broker
from process.rig.probes import call, commit_log_end, slaves_at
from process.rig.rounds import Load, Rounds, Strike
from process.rig.stage import Stage
from support.waiting import now_ms, wait_until
from trmq_specs.history import Event, SendAttempted

from .jvm import Driver, DriverError
from .stores import Log, Record, check_equal, offset_of

QUEUES = 4
ALL_TOPICS = 21
Place = tuple[int, int]
"""(queue, offset)."""


class Pair:
    """`group` with `master` running and its one `slave`, which is started here, and the official client that sends to `topic`.

    `alone` holds the intervals (ms) in which the slave was surely dead or stopped: a message sent and answered inside one of them
    has one copy, so it cannot be SEND_OK. Both clocks are this machine's. They are rounded down, so the first and the last
    millisecond of an interval prove nothing.
    """

    def __init__(self, group: Cluster, master: Broker, slave: Broker, java: Driver, topic: str = "t") -> None:
        self.group, self.master, self.slave, self.java, self.topic = group, master, slave, java, topic
        self.answers: list[dict[str, Any]] = []
        self.alone: list[tuple[int, int]] = []
        self._seen: dict[Path, tuple[int, dict[int, Record]]] = {}
        self._pulled: dict[tuple[int, int], dict[int, str]] = {}
        java(do="create_topic", topic=topic, queues=QUEUES)
        if slave.kind == "apache":
            self._give_topics()
        slave.start_and_wait()
        self.wait_connected()
        wait_until(lambda: f'"{topic}"'.encode() in call(slave.port, ALL_TOPICS)[2], "the slave has the topic")

    def _give_topics(self) -> None:
        """Apache's slaves copy topics for the first time a minute after their start; the file spares us that minute."""
        mine, theirs = (broker.store / "config" / "topics.json" for broker in (self.master, self.slave))
        wait_until(lambda: f'"{self.topic}"' in mine.read_text(), "the master has saved the topic")
        theirs.parent.mkdir(parents=True)
        shutil.copy(mine, theirs)

    @property
    def acked(self) -> list[dict[str, Any]]:
        return [a for a in self.answers if a["status"] == "SEND_OK"]

    @property
    def statuses(self) -> Counter[str]:
        return Counter(a["status"] for a in self.answers)

    # --- actions
    def load(self, prefix: str, threads: int = 8, **more: Any) -> None:
        self.java(do="load", topic=self.topic, prefix=prefix, producer="loader", threads=threads, timeout=4000, **more)

    def collect(self) -> None:
        self.answers += self.java(do="answers")

    def load_stop(self) -> None:
        self.answers += self.java(do="load_stop")["answers"]

    def wait_connected(self, lag: int | None = None, seconds: float = 60) -> None:
        wait_until(lambda: slaves_at(self.master.port, lag), "the slave is connected to its master", seconds)

    def wait_acked_again(self, seconds: float = 60) -> None:
        """Wait until a message that is sent after this call gets SEND_OK."""
        begin = now_ms()

        def again() -> bool:
            self.collect()
            return any(a["began"] >= begin for a in self.answers[-1000:] if a["status"] == "SEND_OK")

        wait_until(again, "messages are answered SEND_OK again", seconds)

    def wait_acked(self, count: int, seconds: float = 60) -> None:
        """Wait until more than `count` messages in all have got SEND_OK."""

        def enough() -> bool:
            self.collect()
            return len(self.acked) > count

        wait_until(enough, f"{count} messages are answered SEND_OK", seconds)

    # --- checks
    def check_copy(self, survivor: Broker) -> None:
        """Check that each acknowledged message is at its offset in the survivor's log. Continues after the last check."""
        end, found = self._seen.get(survivor.store, (None, {}))
        log = Log(survivor.store, end)
        found |= log.by_offset()
        self._seen[survivor.store] = log.end, found
        self._check(found, survivor)

    def _check(self, found: dict[int, Record], survivor: Broker) -> None:
        missing = []
        for a in self.acked:
            record = found.get(offset_of(a["offset_id"]))
            if record is None or (record.unique_key, record.queue, record.queue_offset) != (a["id"], a["queue"], a["offset"]):
                missing.append((a, record))
        role = "the master" if survivor is self.master else "the slave"
        assert not missing, f"{len(missing)} of {len(self.acked)} acknowledged messages are not in the log of {role}, first {missing[0]}"

    def check_readable(self, survivor: Broker, broker_id: int) -> None:
        """The official client reads each acknowledged message from the survivor, by queue and offset."""
        wanted: dict[Place, str] = {(a["queue"], a["offset"]): a["id"] for a in self.acked}
        for queue in range(QUEUES):
            got = self._pulled.setdefault((broker_id, queue), {})
            offsets = [offset for q, offset in wanted if q == queue]
            first, last = min(offsets, default=0), max(offsets, default=-1)  # a slave does not report where an old queue begins

            def read(queue: int = queue, got: dict[int, str] = got, first: int = first, last: int = last) -> bool:
                more = self.java(
                    do="scan",
                    topic=self.topic,
                    broker="broker-a",
                    queue=queue,
                    group="scan",
                    at=broker_id,
                    **{"from": max(got, default=first - 1) + 1},
                )
                got.update({r["offset"]: r["id"] for r in more})
                return max(got, default=-1) >= last

            wait_until(read, f"queue {queue} is readable on {survivor.folder.name} to {last}", despite=(OSError, DriverError))
        missing = [place for place, name in wanted.items() if self._pulled[broker_id, place[0]].get(place[1]) != name]
        assert not missing, f"{len(missing)} of {len(wanted)} cannot be read from {survivor.folder.name}, first {missing[:3]}"

    def check_alone(self) -> None:
        """Check that no message got SEND_OK if it was sent and answered while the slave was dead or stopped."""
        wrong = [a for a in self.acked if any(begin < a["began"] and a["ended"] < end for begin, end in self.alone)]
        assert not wrong, f"{len(wrong)} were answered SEND_OK while no slave could have them, first {wrong[0]} in {self.alone}"

    def check_end(self) -> tuple[int, int]:
        """Both caught up and stopped: every byte is the same, and everything is on both. Returns the range that was compared."""
        wait_until(lambda: commit_log_end(self.master.port) == commit_log_end(self.slave.port), "the slave has caught up")
        # a clean stop of Apache's broker is very slow, and the compared bytes are in the page cache either way
        self.slave.kill() if self.slave.kind == "apache" else self.slave.stop()
        self.master.kill() if self.master.kind == "apache" else self.master.stop()
        low, high = check_equal(self.master.store, self.slave.store)
        for survivor in (self.master, self.slave):
            log = Log(survivor.store)
            assert log.end == high, f"{survivor.folder.name} ends at {log.end}: {log.reason}"
            self._check(log.by_offset(), survivor)
        return low, high


ACKED_A_ROUND = 100
"""A fault waits for this many messages, however busy the machine is."""
FAULTS = (
    ("kill", "master"),
    ("kill", "master"),
    ("kill", "slave"),
    ("pause", "slave"),
    ("stop", "slave"),
    ("kill-then-master", "slave"),
    ("pause-then-master", "slave"),
)


class PairLoad(Load):
    """Each round checks the copy that survived. A fault lasts up to `seconds`. After `check`, the logs are equal in `compared`."""

    rules = "H1", "H2", "H7"

    def __init__(self, pair: Pair, seed: int, seconds: float = 1.0, patience: float = 60.0, **load: Any) -> None:
        self.pair, self.rng, self.seconds, self.patience, self.options = pair, random.Random(seed), seconds, patience, load

    def play(self, count: int, faults: Sequence[tuple[str, str]] = FAULTS) -> Rounds:
        rounds = Rounds(Stage(self.pair.group, stop_s=5), self)
        rounds.play(islice(self._plan(faults), count))
        return rounds

    def _plan(self, faults: Sequence[tuple[str, str]]) -> Iterator[tuple[str, Broker]]:
        """Every fault comes once before any comes twice."""
        while True:
            for fault, role in reversed(self.rng.sample(faults, len(faults))):
                yield fault, getattr(self.pair, role)

    def _a_while(self) -> float:
        return self.rng.uniform(0.3, 1.0) * self.seconds

    def before(self, strike: Strike) -> None:
        self._acked_before = len(self.pair.acked)
        self.pair.load(f"r{strike.number}", **self.options)
        self.pair.wait_acked(self._acked_before + ACKED_A_ROUND, self.patience)
        time.sleep(self._a_while())

    def during(self, strike: Strike, state: str) -> None:
        pair = self.pair
        if pair.master.running:
            begin = now_ms()
            time.sleep(self._a_while() * (2 if strike.fault == "pause" else 1))
            pair.alone.append((begin, now_ms()))
            return
        time.sleep(0.2)  # answers in flight
        pair.collect()
        pair.check_copy(pair.slave)
        if pair.slave.running:
            pair.check_readable(pair.slave, 1)

    def after(self, strike: Strike) -> None:
        pair = self.pair
        pair.wait_connected(seconds=self.patience)
        pair.wait_acked_again(self.patience)
        pair.load_stop()
        pair.check_copy(pair.master)
        pair.check_alone()
        print(f"round {strike.number}: {strike.fault} {strike.victim.name}, {len(pair.acked) - self._acked_before} SEND_OK", flush=True)

    def check(self) -> None:
        self.compared = self.pair.check_end()

    def events(self) -> Iterator[Event]:
        pair = self.pair
        for one in pair.acked:
            yield SendAttempted(one["id"], "loader", "broker-a", one["queue"], topic=pair.topic, at=one["began"] / 1000)
        yield from sends_and_queues(pair.master, pair.topic, pair.acked)
