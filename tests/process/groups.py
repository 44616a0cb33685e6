"""A real `trmq serve --groups` process, and what its name server and its log say."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from process.server import Command
from support.waiting import wait_until

from .server import SMALL_STORE_ENV, Peer

ROUTE = 105


class Groups(Command):
    """`ports` has the port of each broker by name, from the boot lines."""

    def __init__(self, folder: Path, *options: object, **variables: str) -> None:
        words = ["serve", "--store", folder / "store", "--broker-name", "b", *options]
        words += [] if "-n" in options else ["--namesrv-port", "0"]
        words += [] if "--listen-port" in options else ["--listen-port", "0"]
        super().__init__(folder, *words, env=SMALL_STORE_ENV | variables)
        self._errors_file.unlink(missing_ok=True)  # of an earlier run on this store
        self.ns_port = 0
        self.ports: dict[str, int] = {}
        self.boot_lines: list[str] = []

    def read_boot_lines(self, count: int) -> None:
        while len(self.ports) < count:
            line = self.line()
            if found := re.match(r"The Name Server boot success.*:(\d+)$", line):
                self.ns_port = int(found[1])
                continue
            found = re.match(r"The broker\[(\S+), \S+:(\d+)\] boot success", line)
            assert found, f"{line!r} where a boot line was expected; {self.errors()}"
            self.ports[found[1]] = int(found[2])
            self.boot_lines.append(line)

    @property
    def name_server(self) -> str:
        return f"127.0.0.1:{self.ns_port}"

    def pid_of(self, name: str, start: int = 1) -> int:
        """Wait until the group's broker is up for the `start`th time."""
        line = rf"\[{name}\] the broker is up, process (\d+)"
        return int(wait_until(lambda: re.findall(line, self.errors())[start - 1 :], f"{name} is up", 60)[0])

    def queues(self, topic: str) -> dict[str, int]:
        """The topic's number of queues in each group of its route."""
        with Peer(self.ns_port) as peer:
            answer = peer.ask(ROUTE, {"topic": topic, "acceptStandardJsonOnly": "true"})
        return {each["brokerName"]: each["writeQueueNums"] for each in json.loads(answer.body)["queueDatas"]} if answer.code == 0 else {}


@contextmanager
def serving(folder: Path, count: int, *options: object, **variables: str) -> Iterator[Groups]:
    """Run `trmq serve` with the store `folder/store` and the name `b`, and wait for `count` brokers. Ports are free ones by default."""
    with Groups(folder, *options, **variables).start() as groups:
        groups.read_boot_lines(count)
        yield groups
        groups.end()
        assert "Traceback" not in groups.errors(), groups.errors()
