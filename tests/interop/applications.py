"""Applications with the default settings of the official clients, and what they saw.

Each has a topic NAME-ordered of one queue, with synchronous sends and an orderly consumer, and a topic NAME-plain of four queues, with
asynchronous sends and a push consumer. Java also sends there with a queue selector; the client gives such a send only one try. Each way
sends every 20 ms. An application prints a line for each send and each delivery:

    sent KEY END_MS BEGIN_MS ok OFFSET_ID | failed CAUSE
    received KEY MS
"""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections import defaultdict
from collections.abc import Sequence
from heapq import merge
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from process.rig.probes import call
from trmq_specs.features.applications import HandlerBegan, HandlerEnded, KeyPlaced, WorkAccepted, WorkEnded
from trmq_specs.history import History

from . import jvm

CLIENTS = ("java-5", "java-4", "go")
QUEUES = {"ordered": 1, "plain": 4}
DEFAULT_RETRIES = 16


class Send(NamedTuple):
    key: str
    ended: int
    began: int
    ok: bool
    detail: str

    @property
    def port(self) -> int:
        """Of the broker that stored the message."""
        return int(self.detail[8:16], 16)


def program(client: str, subject: str = "Application", home: Path = Path()) -> list[str]:
    """Builds it, so call this first with the machine's network."""
    if client == "go":
        return [str(jvm.go_program("application"))]
    return jvm.driver(subject, home, "-Xmx256m", older=client == "java-4")


def create_topics(name: str, port: int, ip: str) -> None:
    for kind, queues in QUEUES.items():
        shape = {"readQueueNums": str(queues), "writeQueueNums": str(queues), "perm": "6", "topicFilterType": "SINGLE_TAG"}
        assert call(port, 17, {"topic": f"{name}-{kind}", "defaultTopic": "TBW102", "order": "false", **shape}, ip=ip)[0] == 0


class Application:
    """`sends` are by way, in the order of their ends. `received` has the time of each key's first delivery, in that order."""

    subject = "Application"

    def __init__(self, client: str, name: str, name_server: str, home: Path, *, prefix: Sequence[str] = ()) -> None:
        self.name, self.ways = name, ("sync", "async") if client == "go" else ("sync", "async", "selector")
        self.sends: defaultdict[str, list[Send]] = defaultdict(list)
        self.received: dict[str, int] = {}
        self.redelivered = 0
        home.mkdir(parents=True)
        command = program(client, self.subject, home)
        with open(home / "lines", "wb") as lines:
            environment = os.environ | {"HOME": str(home), "ROCKETMQ_GO_LOG_LEVEL": "error"}
            self._process = subprocess.Popen(
                [*prefix, *command, name_server, name],
                stdin=subprocess.PIPE,
                stdout=lines,
                stderr=lines,
                env=environment,
                start_new_session=True,
            )
        self._lines, self._rest = open(home / "lines", errors="replace"), ""  # noqa: SIM115

    def read(self) -> Application:
        assert self._process.poll() is None, f"{self.name} has ended: see {self._lines.name}"
        *lines, self._rest = (self._rest + self._lines.read()).split("\n")
        for line in lines:
            if sent := re.fullmatch(r"sent ((\w+)-\d+) (\d+) (\d+) (ok|failed) (.*)", line):
                self.sends[sent[2]].append(Send(sent[1], int(sent[3]), int(sent[4]), sent[5] == "ok", sent[6]))
            elif received := re.fullmatch(r"received (\S+) (\d+)", line):
                self.redelivered += received[1] in self.received
                self.received.setdefault(received[1], int(received[2]))
        return self

    def acked(self, way: str, since: int = 0) -> list[Send]:
        return [send for send in self.sends[way] if send.ok and send.ended >= since]

    def failed(self, way: str, since: int = 0) -> list[Send]:
        return [send for send in self.sends[way] if not send.ok and send.ended >= since]

    def longest_pause(self, way: str, begin: int, end: int) -> int:
        """The longest ms without an acknowledgement that touches this time."""
        times = sorted(send.ended for send in self.acked(way))
        return max(later - earlier for earlier, later in pairwise(times) if later >= begin and earlier <= end)

    def missing(self, until: float = float("inf")) -> list[str]:
        """Acknowledged by then, and not received."""
        return [send.key for way in self.ways for send in self.acked(way) if send.ended <= until and send.key not in self.received]

    def history(self, way: str) -> History:
        """The acknowledged sends of one way, and its first deliveries. Only the ordered topic's queue is known, because it has one."""
        orderly = way == "sync"
        queue = "broker-a", 0 if orderly else -1
        sends: list[WorkAccepted | KeyPlaced] = []
        for send in self.acked(way):
            number = int(send.key.partition("-")[2])
            sends.append(WorkAccepted(number, send.ended / 1000))
            if orderly:
                sends.append(KeyPlaced(number, 0, queue, frozenset([queue]), send.ended / 1000))
        deliveries: list[HandlerBegan | HandlerEnded] = []
        for key, ms in self.received.items():
            if key.startswith(f"{way}-"):
                began = HandlerBegan(self.name, self.name, orderly, int(key.partition("-")[2]), queue, ms / 1000)
                deliveries += began, HandlerEnded(began, "success", began.at)
        end = WorkEnded(self.name, DEFAULT_RETRIES, frozenset(), time.time())
        return History((*merge(sends, deliveries, key=lambda event: event.at), end), origin=f"the {way} sends of {self.name}")

    def end_sends(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(b"\n")
        self._process.stdin.flush()

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()
        self._lines.close()
