"""What does a standby site cost the sends, and how far is it behind?

    python benchmarks/standby.py [--turns 12] [--seconds 4] [--rate 1000] [--shared-cores]

Three groups of three voters run at once: without a standby, with one, and with three. The standbys are 30 ms away in each direction. The
groups take turns. In a turn, one connection sends ordinary messages to the master at a fixed rate, without waiting for the answers.

The lag is the time from a message's acknowledgement until the log files of all standbys have it. The master's own figure is beside it.
A real standby has its own machine. So the standbys and the link get one half of the cores, and the voters and the producer the other.

The exit code is 1 if a lag reaches 1 s, if the p50 rises by over 10 %, or if a group does not take the rate. It needs Linux with network
namespaces and /dev/net/tun.
"""

from __future__ import annotations

import argparse
import json
import os
import select
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import geometric_mean, median
from tempfile import TemporaryDirectory

from shared.ordinary import ORDINARY
from shared.pairs import OK, SEND, Connection, create_topic, send, send_fields
from shared.proxied import exit_at_sigterm
from shared.sides import touch_memory
from shared.turns import machine, mean_ratio

from interop import network
from interop.stores import offset_of
from process.rig.cluster import Cluster
from process.rig.nodes import Broker
from process.server import SMALL_STORE, request
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.sites import SiteState
from trmq.wire.codes import RequestCode

DELAY_MS, FAR_IP = 30, "127.0.0.21"
LAG_MAX_S, RISE_MAX, RATE_SHARE_MIN = 1.0, 1.10, 0.95
TOPIC, QUEUES = "orders", 4
SITE_STATE = int(RequestCode.TRMQ_GET_SITE_STATE)
FOLLOWED_ONE_IN, STATUS_ONE_IN = 50, 500
LOOK_S, PATIENCE_S = 0.01, 60


class Group(Cluster):
    """`there` runs a command in the distant site."""

    def __init__(self, folder: Path, standbys: int, there: list[str]) -> None:
        super().__init__("trmq", folder, "vote", **SMALL_STORE)
        self.voters = list(self.brokers)
        self.standbys = [self.add(f"n{n}", **(self.broker.settings | {"dLegerSelfId": f"n{n}"})) for n in range(3, 3 + standbys)]
        self.turns: list[Turn] = []
        for standby in self.standbys:
            standby.ip = FAR_IP
            standby.command[:0] = there
        self.choose_ports()
        peers = self.broker.settings["dLegerPeers"].split(";")
        for broker in self.brokers:
            broker.settings |= {"dLegerPeers": ";".join(peers[:3]), "standbyPeers": ";".join(peers[3:])}

    def serving(self) -> Broker:
        def master() -> Broker | None:
            for broker in self.brokers:
                assert broker.running, f"{broker.name} has ended: {broker.output()[-2000:]}"
            for voter in self.voters:
                with Connection(voter.port) as connection:
                    if send(connection, "probe") == OK:
                        return voter
            return None

        return self.broker.wait_until(master, f"the group with {len(self.standbys)} standbys has a master", PATIENCE_S, 0.2)


def has_record(broker: Broker, offset: int) -> bool:
    within = offset % SMALL_STORE["mappedFileSizeCommitLog"]
    try:
        with open(f"{broker.store}/commitlog/{offset - within:020}", "rb", buffering=0) as file:
            return any(os.pread(file.fileno(), 8, within))
    except FileNotFoundError:
        return False


class Turn:
    """Times are in seconds. A send's opaque is its number, and that of a request for the status is `count` more."""

    def __init__(self, group: Group, count: int) -> None:
        self.group, self.count = group, count
        self.latencies: list[float] = []
        self.lags: list[float] = []
        self.told_lags: list[float] = []
        self.rate = 0.0
        self._sent_at: list[float] = []
        self._followed: deque[tuple[int, float]] = deque()
        self._unread = bytearray()

    def _frame(self, number: int) -> bytes:
        frame = request(SEND, send_fields(TOPIC, number % QUEUES, ORDINARY.encoded()), os.urandom(ORDINARY.body), opaque=number)
        return frame + request(SITE_STATE, opaque=self.count + number) if number % STATUS_ONE_IN == STATUS_ONE_IN // 2 else frame

    def play(self, rate: int) -> None:
        frames = deque(map(self._frame, range(self.count)))
        touch_memory(128 << 20)
        with Connection(self.group.serving().port) as connection:
            link = connection.socket
            next_send = next_look = time.perf_counter()
            while len(self.latencies) < self.count or self._followed:
                now = time.perf_counter()
                assert now < next_send + PATIENCE_S, f"{len(self.latencies)} answers; the standbys lack {len(self._followed)} samples"
                if now >= next_look:
                    self._look(now)
                    next_look = now + LOOK_S
                if frames and now >= next_send:
                    self._sent_at.append(time.perf_counter())
                    link.sendall(frames.popleft())
                    next_send += 1 / rate
                if select.select([link], [], [], max(0, (next_send if frames else next_look) - time.perf_counter()))[0]:
                    self._receive(link.recv(65536), time.perf_counter())

    def _receive(self, data: bytes, now: float) -> None:
        assert data, "the master has closed the connection"
        unread = self._unread
        unread += data
        while len(unread) >= (end := 4 + int.from_bytes(unread[:4])):
            head_end = 8 + int.from_bytes(unread[5:8])
            head = json.loads(unread[8:head_end])
            assert head["code"] == OK, head
            if (number := head["opaque"]) >= self.count:
                self.told_lags += decode_body(bytes(unread[head_end:end]), SiteState).behind_s.values()
            else:
                self.latencies.append(now - self._sent_at[number])
                self.rate = len(self.latencies) / (now - self._sent_at[0])
                if self.group.standbys and number % FOLLOWED_ONE_IN == 0:
                    self._followed.append((offset_of(head["extFields"]["msgId"]), now))
            del unread[:end]

    def _look(self, now: float) -> None:
        while self._followed and all(has_record(standby, self._followed[0][0]) for standby in self.group.standbys):
            self.lags.append(now - self._followed.popleft()[1])

    @property
    def p50(self) -> float:
        return median(self.latencies)

    def __str__(self) -> str:
        lags = f"lag up to {max(self.lags, default=0):.3f} s, in the status {max(self.told_lags, default=0):.3f} s"
        return f"{len(self.group.standbys)} standbys: {self.rate:,.0f} msg/s, p50 {self.p50 * 1e6:,.0f} µs, {lags}"


def start(stack: ExitStack, shared_cores: bool) -> list[Group]:
    """A process inherits the cores that this one has at its start."""
    cores = sorted(os.sched_getaffinity(0))
    half = len(cores) // 2
    far, near = (cores, cores) if shared_cores or not half else (cores[:half], cores[half:])
    folder = Path(stack.enter_context(TemporaryDirectory(prefix="standby-")))
    os.sched_setaffinity(0, far)
    there = stack.enter_context(closing(network.Network([]))).add_host([FAR_IP], "west", DELAY_MS)
    groups = [Group(folder / f"with-{count}", count, there) for count in (0, 1, 3)]
    for group in groups:
        stack.callback(group.kill_all)
        for own, nodes in (far, [group.ns, *group.standbys]), (near, group.voters):
            os.sched_setaffinity(0, own)
            for node in nodes:
                node.start()
        with Connection(group.serving().port) as connection:
            create_topic(connection, TOPIC, QUEUES)
    return groups


def report(groups: list[Group], goal_rate: int) -> Iterator[str]:
    """Prints the table, and yields the goals that were missed."""
    print(f"Machine: {machine(sys.executable)}. Messages: {ORDINARY}.\n")
    print("| standbys | msg/s | p50 µs | p50 / without | lag s, median | lag s, max | status s, max |\n|" + " ---: |" * 7)
    for group in groups:
        count, turns = len(group.standbys), group.turns
        rate, p50 = median(turn.rate for turn in turns), geometric_mean(turn.p50 for turn in turns)
        cells = [""] * 4
        if rate < RATE_SHARE_MIN * goal_rate:
            yield f"with {count} standbys the group took only {rate:,.0f} msg/s"
        if count:
            rise, error = mean_ratio([turn.p50 / plain.p50 for turn, plain in zip(turns, groups[0].turns, strict=True)])
            lags = [lag for turn in turns for lag in turn.lags]
            told = max((lag for turn in turns for lag in turn.told_lags), default=float("inf"))
            cells = [f"{rise:.2f}× ± {rise * error:.2f}", f"{median(lags):.3f}", f"{max(lags):.3f}", f"{told:.3f}"]
            if rise > RISE_MAX:
                yield f"with {count} standbys the p50 has risen by {rise - 1:.0%}"
            if max(*lags, told) >= LAG_MAX_S:
                yield f"with {count} standbys the lag was {max(lags):.2f} s, and {told:.2f} s in the status"
        print(f"| {count} | {rate:,.0f} | {p50 * 1e6:,.0f} | {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--turns", type=int, default=12, help="of each group, after one that warms it up")
    parser.add_argument("--seconds", type=int, default=4, help="of a turn")
    parser.add_argument("--rate", type=int, default=1000, help="messages a second")
    parser.add_argument("--shared-cores", action="store_true", help="let both sites use all cores")
    options = parser.parse_args()
    if options.turns < 2 or options.seconds < 1 or options.rate * options.seconds < STATUS_ONE_IN:
        parser.error(f"give at least 2 turns, each of at least 1 s and {STATUS_ONE_IN} messages")
    if not network.can_delay():
        parser.error(network.NO_DELAY)
    network.enter()
    exit_at_sigterm()
    with ExitStack() as stack:
        groups = start(stack, options.shared_cores)
        for number in range(options.turns + 1):
            for group in groups[:: -1 if number % 2 else 1]:
                turn = Turn(group, options.rate * options.seconds)
                turn.play(options.rate)
                print(f"turn {number}, {turn}", file=sys.stderr, flush=True)
                if number:
                    group.turns.append(turn)
    if missed := list(report(groups, options.rate)):
        sys.exit(f"MISSED: {'; '.join(missed)}")


if __name__ == "__main__":
    main()
