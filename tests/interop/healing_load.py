"""The clients of `interop.healing`: `java/Healing.java`, `go/retrying`, and trmq's producer. Their lines go to a `Recorder` and a file."""

from __future__ import annotations

import os
import subprocess
import threading
from itertools import count
from pathlib import Path

import trio

import trmq
from support.waiting import now_ms, wait_until

from . import jvm
from .healing_history import Recorder


class Clients:
    def __init__(self, name_server: str, folder: Path, poll_ms: int) -> None:
        self.recorder, self._lock, self._sends = Recorder(), threading.Lock(), True
        self._events = (folder / "events").open("w", buffering=1)
        period_ms = min(20_000, 2 * poll_ms)  # 20 s is Java's default
        options = [f"-Drocketmq.client.rebalance.{name}Interval={period_ms}" for name in ("wait", "lock")]
        command = jvm.driver("Healing", folder, "-Xmx768m", *options)
        self._java = subprocess.Popen([*command, name_server, str(poll_ms)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        go, home = [jvm.go_program("retrying"), name_server], os.environ | {"HOME": str(folder), "ROCKETMQ_GO_LOG_LEVEL": "warn"}
        with (folder / "go-output").open("w") as log:
            self._go = subprocess.Popen(go, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, env=home, text=True)
        self._threads = [threading.Thread(target=self._read, args=(client,)) for client in (self._java, self._go)]
        self._threads.append(threading.Thread(target=trio.run, args=(self._produce, name_server)))
        for thread in self._threads:
            thread.start()

    def _note(self, ms: int, event: str, key: str, detail: str) -> None:
        with self._lock:
            print(ms, event, key, detail, file=self._events)
            self.recorder.note(ms, event, key, detail)

    def _read(self, client: subprocess.Popen[str]) -> None:
        assert client.stdout is not None
        for line in client.stdout:
            if len(words := line.rstrip("\n").split(" ", 3)) == 4 and words[0].isdigit():
                self._note(int(words[0]), words[1], words[2], words[3])

    async def _produce(self, name_server: str) -> None:
        """Every second message has a sharding key, and so one try. Every tenth is a timer that names a delay; Java's name a date."""
        async with trmq.connect(name_server) as mq, mq.producer(group="own") as producer:
            numbers = count()
            while self._java.poll() is None:
                await trio.sleep(0.04)
                if self._sends:
                    key = f"trmq-{(number := next(numbers))}"
                    if delay := None if number % 10 else 2 + number % 29:
                        self._note(now_ms(), "due", key, str(now_ms() + 1000 * delay))
                    try:
                        sent = await producer.send(
                            "work", bytes(200), tag="own", keys=[key], sharding_key=key if number % 2 else None, delay=delay
                        )
                        self._note(now_ms(), "sent", key, sent.status.name)
                    except trmq.TrmqError as error:
                        self._note(now_ms(), "failed", key, str(error))

    def tell(self, command: str) -> None:
        """`pause` and `resume` are for the producers. `restart` replaces the oldest consumer."""
        self._sends, before = command != "pause", self.recorder.counts[f"done {command}"]
        print(command, file=self._java.stdin, flush=True)
        wait_until(lambda: self.recorder.counts[f"done {command}"] > before, f"Java has done the {command}", 120)

    def close(self) -> None:
        for client in self._java, self._go:
            client.kill()
            client.wait()
        for thread in self._threads:
            thread.join()
        self._events.close()
