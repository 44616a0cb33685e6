"""The metrics and the readiness of `trmq proxy --workers`. Each worker writes reports to its standard output, and the supervisor adds
them up. So the command has one metrics port, with any number of workers. A worker whose reports stop is replaced."""

from __future__ import annotations

import logging
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

import msgspec
import trio

from trmq.metrics.family import Family, Points
from trmq.metrics.proxy import ProxySource
from trmq.real_host.usage import process_usage

logger = logging.getLogger("trmq.cli")

REPORT = "report "
REPORT_S = 1.0
MISSED_REPORTS_MAX = 10
"""A worker that is only busy must stay well below it, because a kill ends its open requests."""
PIPE_BYTES = 512
"""A writable pipe takes this much without blocking."""
READY = Family("gauge", "trmq_proxy_workers_ready", "Workers that can serve")
CPU = Family("counter", "trmq_proxy_worker_cpu_seconds_total", "Processor time of a worker", "worker")
MEMORY = Family("gauge", "trmq_proxy_worker_resident_memory_bytes", "Resident memory of a worker", "worker")


class Report(msgspec.Struct, frozen=True):
    """The counts run from the worker's start."""

    problem: str = ""
    requests: dict[str, int] = msgspec.field(default_factory=dict)
    refusals: tuple[tuple[tuple[str, str], int], ...] = ()
    cpu_s: float = 0.0
    resident_bytes: int = 0


async def keep_reporting(problem: Callable[[], str], requests: Mapping[str, int], refusals: Mapping[tuple[str, str], int]) -> None:
    with suppress(BrokenPipeError):  # the supervisor is gone, so this worker is about to stop
        while True:
            report = Report(problem(), dict(requests), tuple(refusals.items()), *process_usage())
            line = REPORT.encode() + msgspec.json.encode(report) + b"\n"
            while line:
                await trio.lowlevel.wait_writable(sys.stdout.fileno())
                line = line[os.write(sys.stdout.fileno(), line[:PIPE_BYTES]) :]
            await trio.sleep(REPORT_S)


class Watchdog:
    """Kills a worker, or a machine's proxy, that hangs. Its clients would keep their connections, and new ones would join them."""

    def __init__(self, kind: str = "worker") -> None:
        self._kind = kind
        self._missed: dict[str, int] = {}

    def heard(self, worker: str) -> None:
        self._missed[worker] = 0

    def forget(self, worker: str) -> None:
        self._missed.pop(worker, None)

    async def run(self, kill: Callable[[str], None]) -> None:
        """It counts its own rounds, not the time. After a pause of the supervisor or of the machine, all workers would seem silent."""
        while True:
            await trio.sleep(REPORT_S)
            for worker in self._missed:
                self._missed[worker] += 1
                if self._missed[worker] == MISSED_REPORTS_MAX:
                    hung_s = MISSED_REPORTS_MAX * REPORT_S
                    logger.error("the %s has hung for %g s, so it is killed", self._kind, hung_s, extra={"group": worker})
                    kill(worker)


class WorkersSource(ProxySource):
    """The sums keep the counts of workers that have died."""

    def __init__(self, cluster: str, host_name: str, unreached: Callable[[], Iterable[str]]) -> None:
        self.is_stopping = False
        self._reports: dict[str, Report] = {}
        self._request_sums = Counter[str]()
        self._refusal_sums = Counter[tuple[str, str]]()
        super().__init__(cluster, host_name, self._problem_of_all, self._request_sums, self._refusal_sums, unreached)

    def note(self, worker: str, line: str) -> None:
        with suppress(msgspec.DecodeError):  # the worker has ended in the middle of the line
            report = msgspec.json.decode(line.removeprefix(REPORT), type=Report)
            before = self._reports.get(worker, Report())
            self._request_sums.update(Counter(report.requests) - Counter(before.requests))
            self._refusal_sums.update(Counter(dict(report.refusals)) - Counter(dict(before.refusals)))
            self._reports[worker] = report

    def forget(self, worker: str) -> None:
        self._reports.pop(worker, None)

    def points(self) -> Points:
        yield from super().points()
        yield READY, (), sum(not report.problem for report in self._reports.values())
        for worker, report in sorted(self._reports.items()):
            yield CPU, (worker,), report.cpu_s
            if report.resident_bytes:
                yield MEMORY, (worker,), report.resident_bytes

    def _problem_of_all(self) -> str:
        """One ready worker is enough."""
        if self.is_stopping:
            return "the proxy is stopping"
        problems = [report.problem for report in self._reports.values()] or ["no worker is up; the log says why"]
        return problems[0] if all(problems) else ""
