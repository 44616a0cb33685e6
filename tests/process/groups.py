"""A real `trmq serve --groups` process, and what its name server and its log say."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.waiting import wait_until

from .server import SMALL_STORE_ENV, START_SECONDS_MAX, Peer

ROUTE = 105


class Groups:
    """`ports` has the port of each broker by name, from the boot lines."""

    def __init__(self, process: subprocess.Popen[str], log_file: Path) -> None:
        self.process, self._log_file = process, log_file
        self.ns_port = 0
        self.ports: dict[str, int] = {}
        self.boot_lines: list[str] = []

    def read_boot_lines(self, count: int) -> None:
        while len(self.ports) < count:
            line = self.process.stdout.readline()
            if found := re.match(r"The Name Server boot success.*:(\d+)$", line):
                self.ns_port = int(found[1])
                continue
            found = re.match(r"The broker\[(\S+), \S+:(\d+)\] boot success", line)
            assert found, f"{line!r} where a boot line was expected; {self.log()}"
            self.ports[found[1]] = int(found[2])
            self.boot_lines.append(line)

    @property
    def name_server(self) -> str:
        return f"127.0.0.1:{self.ns_port}"

    def log(self) -> str:
        return self._log_file.read_text()

    def pid(self, name: str, start: int = 1) -> int:
        """Wait until the group's broker is up for the `start`th time."""
        line = rf"\[{name}\] the broker is up, process (\d+)"
        return int(wait_until(lambda: re.findall(line, self.log())[start - 1 :], f"{name} is up", 60)[0])

    def queues(self, topic: str) -> dict[str, int]:
        """The topic's number of queues in each group of its route."""
        with Peer(self.ns_port) as peer:
            answer = peer.ask(ROUTE, {"topic": topic, "acceptStandardJsonOnly": "true"})
        return {each["brokerName"]: each["writeQueueNums"] for each in json.loads(answer.body)["queueDatas"]} if answer.code == 0 else {}

    def end(self, number: int = signal.SIGTERM) -> int:
        self.process.send_signal(number)
        return self.process.wait(60)


@contextmanager
def serving(folder: Path, count: int, *options: object, **variables: str) -> Iterator[Groups]:
    """Run `trmq serve` with the store `folder/store` and the name `b`, and wait for `count` brokers. Ports are free ones by default."""
    command = [sys.executable, "-m", "trmq", "serve", "--store", str(folder / "store"), "--broker-name", "b", *map(str, options)]
    command += [] if "-n" in options else ["--namesrv-port", "0"]
    command += [] if "--listen-port" in options else ["--listen-port", "0"]
    folder.mkdir(exist_ok=True)
    with open(folder / "stderr", "wb") as errors:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors, text=True, env=SMALL_STORE_ENV | variables
        )
    watchdog = threading.Timer(START_SECONDS_MAX * 2, process.kill)
    with process:
        try:
            groups = Groups(process, folder / "stderr")
            watchdog.start()
            groups.read_boot_lines(count)
            watchdog.cancel()
            yield groups
            groups.end()
            assert "Traceback" not in groups.log(), groups.log()
        finally:
            watchdog.cancel()
            process.kill()
