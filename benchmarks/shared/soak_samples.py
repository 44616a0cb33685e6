"""What `soak.py` measures of a process and of a store."""

from __future__ import annotations

import json
import os
import signal
from collections import Counter
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

from shared.process_usage import resident

from process.rig.processes import ServerProcess
from support.waiting import wait_until

WATCHED = """
import collections, importlib, json, os, signal, sys, trio
module, path, limit = sys.argv[1:4]
del sys.argv[1:4]
def names(task):
    yield task.name
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield from names(child)
def count():
    with open(path + ".part", "w") as file:
        json.dump(collections.Counter(names(trio.lowlevel.current_root_task())), file)
    os.rename(path + ".part", path)
signal.signal(signal.SIGUSR1, lambda *_: trio.lowlevel.current_trio_token().run_sync_soon(count))
signal.alarm(int(limit))
importlib.import_module(module).main()
"""
"""Runs a program that lists its tasks at a signal. The alarm ends it even if the soak itself is killed."""


def watch(node: ServerProcess, module: str, limit_s: int) -> None:
    """Call this before the process starts."""
    node.command[1:3] = ["-c", WATCHED, module, str(node.folder / "tasks"), str(limit_s)]


def memory(node: ServerProcess) -> dict[str, float]:
    return {"rss_mb": round(resident(node.pid, "VmRSS"), 2), "anonymous_mb": round(resident(node.pid, "RssAnon"), 2)}


def tasks(node: ServerProcess) -> Counter[str]:
    path = node.folder / "tasks"
    path.unlink(missing_ok=True)
    node.send_signal(signal.SIGUSR1)
    wait_until(path.exists, f"{node.folder.name} lists its tasks")
    return Counter(json.loads(path.read_text()))


def descriptors(node: ServerProcess) -> Counter[str]:
    """By their files, or by their kind."""
    found: Counter[str] = Counter()
    for link in Path(f"/proc/{node.pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            found[os.readlink(link).removeprefix(f"{node.folder}/").partition(":")[0]] += 1
    return found


def files(store: Path) -> Counter[str]:
    """By the store's top folders. Folders count too, because a deleted topic can leave an empty one."""
    found: Counter[str] = Counter()
    for folder, folders, names in os.walk(store):
        found[os.path.relpath(folder, store).partition("/")[0]] += len(folders) + len(names)
    return found


def series(metrics_port: int) -> dict[str, Counter[str]]:
    """By the names of their metrics. Those that the protocol's codes label are counted apart: a client cannot make up more."""

    def scrape() -> str:
        with closing(HTTPConnection("127.0.0.1", metrics_port, timeout=30)) as connection:
            connection.request("GET", "/metrics")
            answer = connection.getresponse()
            return answer.read().decode() if answer.status == 200 else ""

    lines = wait_until(scrape, f"port {metrics_port} serves metrics").splitlines()
    found: dict[str, Counter[str]] = {"series": Counter(), "series_of_codes": Counter()}
    for line in lines:
        if line and not line.startswith("#"):
            found["series_of_codes" if "request_code=" in line else "series"][line.split()[0].partition("{")[0]] += 1
    return found
