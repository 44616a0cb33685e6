"""Apache's `mqadmin` as an object. One JVM runs all commands, because a start costs a second."""

from __future__ import annotations

import json
import os
import queue
import subprocess
import threading
from collections.abc import Sequence
from pathlib import Path

from process.rig.cluster import Cluster

from . import jvm

NOISE = " |-"
"""Marks the logging library's own status lines."""


class Mqadmin:
    """`mqadmin("topicList", "-c")` returns what the command printed; a Java exception in it fails the test."""

    def __init__(self, cluster: Cluster, folder: Path, *, name_server: str = "", prefix: Sequence[str] = ()) -> None:
        """`prefix` has the words that run the JVM elsewhere."""
        folder.mkdir(parents=True, exist_ok=True)
        self.process = subprocess.Popen(
            [
                *prefix,
                *jvm.driver(
                    "Mqadmin",
                    folder,
                    "-Xmx512m",
                    f"-Drocketmq.home.dir={folder}",
                    f"-Djava.io.tmpdir={folder}",
                    "-Djava.net.preferIPv4Stack=true",  # the length of a unique key depends on the machine's address
                ),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            cwd=folder,
            start_new_session=True,
            env=dict(os.environ, ROCKETMQ_HOME=str(folder), NAMESRV_ADDR=name_server or cluster.name_server, LC_ALL="C.UTF-8"),
        )
        self.answers: queue.Queue[str | None] = queue.Queue()
        threading.Thread(target=self._read, daemon=True).start()
        assert self.answers.get(timeout=60) == '{"ready":true}'

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            if line.startswith("{"):
                self.answers.put(line.strip())
        self.answers.put(None)

    def __call__(self, *words: str, fails: bool = False) -> str:
        text = self.output(*words)
        assert ("Exception" in text) == fails, text
        return text

    def output(self, *words: str) -> str:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(words) + "\n")
        self.process.stdin.flush()
        answer = self.answers.get(timeout=60)
        assert answer is not None, "mqadmin's JVM ended"
        return "\n".join(line for line in json.loads(answer)["ok"].splitlines() if NOISE not in line)

    def close(self) -> None:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.close()
        try:
            self.process.wait(20)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        self.process.stdout.close()
