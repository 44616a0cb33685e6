"""A running `trmq dev`, and the processes that it starts."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from process.rig.ports import base_port
from process.server import Command


class Dev(Command):
    """`pids` has the latest process of each node, by the lines that were read."""

    def __init__(self, folder: Path, *options: object, nodes: int = 2) -> None:
        self.stores, self.base = folder / "stores", base_port(nodes)
        self.pids: dict[str, int] = {}
        self.all_pids: set[int] = set()
        super().__init__(folder, "dev", "--folder", self.stores, "--base-port", self.base, *options)
        self.start()

    @property
    def lines(self) -> list[str]:
        return self.output().splitlines()

    def new_lines(self) -> Iterator[str]:
        for line in super().new_lines():
            if found := re.match(r"\S+ (\S+) (?:starting|up).*pid (\d+)", line):
                self.pids[found[1]] = int(found[2])
                self.all_pids.add(int(found[2]))
            yield line
