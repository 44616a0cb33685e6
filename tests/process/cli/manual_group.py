"""Test rig: a manual broker group of real processes."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from process.server import Command, Finished, trmq
from support.waiting import COMMAND_PAUSE_S, wait_until

Run = Callable[..., Command]


class Group:
    """Group a: a name server and two stores, `m` and `s`, either of which may be the master."""

    def __init__(self, folder: Path, run: Run) -> None:
        self.folder, self.run = folder, run
        name_server = run("namesrv", "-p", 0, "--store", folder / "ns")
        self.name_server = name_server.line().split()[-1]

    def start(self, store: str, *options: object) -> Command:
        process = self.run(
            "serve",
            "--broker-name",
            "a",
            "-n",
            self.name_server,
            "--listen-port",
            0,
            "--store",
            self.folder / store,
            "--set",
            "haListenPort=0",
            "--set",
            "mappedFileSizeCommitLog=1048576",
            *options,
        )
        assert "boot success" in process.line()
        return process

    def end(self, process: Command) -> str:
        """Stop the broker and return its standard error."""
        assert process.end() == 0, process.errors()
        err = process.errors()
        assert "Traceback" not in err
        return err

    def cli(self, *words: object, stdin: bytes = b"") -> Finished:
        done = trmq(*words, stdin=stdin, env={"NAMESRV_ADDR": self.name_server})
        assert "Traceback" not in done.err, done.err
        return done

    def produce(self, *bodies: str) -> None:
        assert self.cli("produce", "orders", stdin="\n".join(bodies).encode()).code == 0

    @property
    def bodies(self) -> list[str]:
        return sorted(self.cli("consume", "orders", "--peek").out.splitlines())

    @property
    def ends(self) -> dict[int, int]:
        """broker id -> max offset."""
        return {member["id"]: member["max_offset"] for member in self.status["members"]}

    @property
    def status(self) -> Any:
        return json.loads(self.cli("ha", "status", "-o", "json").out)[0]

    def healthy(self) -> None:
        wait_until(lambda: self.cli("ha", "status", "--check").code == 0, "the slave follows", pause=COMMAND_PAUSE_S)
