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
"""A worker is killed after missing this many reports. One that is only busy must stay well below it: a kill ends its open requests."""
PIPE_BYTES = 512
"""A writable pipe takes this much without blocking."""
READY = Family("gauge", "trmq_proxy_workers_ready", "Workers that can serve")
CPU = Family("counter", "trmq_proxy_worker_cpu_seconds_total", "Processor time of a worker", "worker")
MEMORY = Family("gauge", "trmq_proxy_worker_resident_memory_bytes", "Resident memory of a worker", "worker")


class Report(msgspec.Struct, frozen=True):
    """The state of one worker, which it sends every `REPORT_S`. The counts run from the worker's start."""

    problem: str = ""
    """Why the worker cannot serve, or "" if it is ready."""
    requests: dict[str, int] = msgspec.field(default_factory=dict)
    refusals: tuple[tuple[tuple[str, str], int], ...] = ()
    cpu_s: float = 0.0
    resident_bytes: int = 0


async def keep_reporting(problem: Callable[[], str], requests: Mapping[str, int], refusals: Mapping[tuple[str, str], int]) -> None:
    """In a worker: write a `Report` to standard output every `REPORT_S`. `requests` and `refusals` are the proxy's running counts."""
    with suppress(BrokenPipeError):  # the supervisor is gone, so this worker is about to stop
        while True:
            report = Report(problem(), dict(requests), tuple(refusals.items()), *process_usage())
            line = REPORT.encode() + msgspec.json.encode(report) + b"\n"
            # Write in small pieces. If the supervisor does not read, a larger write would block the worker's event loop.
            while line:
                await trio.lowlevel.wait_writable(sys.stdout.fileno())
                line = line[os.write(sys.stdout.fileno(), line[:PIPE_BYTES]) :]
            await trio.sleep(REPORT_S)


class Watchdog:
    """Kills a worker, or a machine's proxy, whose reports have stopped. `heard` begins the watch of a process.

    Otherwise the clients of a process that hangs would keep their connections, and new clients would connect to it too.
    """

    def __init__(self, kind: str = "worker") -> None:
        self._kind = kind
        self._missed: dict[str, int] = {}
        """For each watched process, the passes of `run` since its last report."""

    def heard(self, worker: str) -> None:
        self._missed[worker] = 0

    def forget(self, worker: str) -> None:
        self._missed.pop(worker, None)

    async def run(self, kill: Callable[[str], None]) -> None:
        """Call `kill` with the name of each process that has missed `MISSED_REPORTS_MAX` reports. Runs until cancelled.

        This counts its own passes, not the time. After a pause of the supervisor or of the machine, all workers would seem silent by the
        clock.
        """
        while True:
            await trio.sleep(REPORT_S)
            for worker in self._missed:
                self._missed[worker] += 1
                if self._missed[worker] == MISSED_REPORTS_MAX:
                    hung_s = MISSED_REPORTS_MAX * REPORT_S
                    logger.error(
                        "the %s has not responded for %g s, so it is killed and restarted", self._kind, hung_s, extra={"group": worker}
                    )
                    kill(worker)


class WorkersSource(ProxySource):
    """The supervisor's source of metrics: adds up the reports of all workers. The sums keep the counts of workers that have died."""

    def __init__(self, cluster: str, host_name: str, unreached: Callable[[], Iterable[str]]) -> None:
        self.is_stopping = False
        self._reports: dict[str, Report] = {}
        self._request_sums = Counter[str]()
        self._refusal_sums = Counter[tuple[str, str]]()
        super().__init__(cluster, host_name, self._problem_of_all, self._request_sums, self._refusal_sums, unreached)

    def note(self, worker: str, line: str) -> None:
        """Take a worker's report line, and add to the sums what its counts have grown since its previous report."""
        with suppress(msgspec.DecodeError):  # the worker has ended in the middle of the line
            report = msgspec.json.decode(line.removeprefix(REPORT), type=Report)
            before = self._reports.get(worker, Report())
            self._request_sums.update(Counter(report.requests) - Counter(before.requests))
            self._refusal_sums.update(Counter(dict(report.refusals)) - Counter(dict(before.refusals)))
            self._reports[worker] = report

    def forget(self, worker: str) -> None:
        """Drop the last report of a worker that has ended. The next process with its name counts from zero."""
        self._reports.pop(worker, None)

    def points(self) -> Points:
        yield from super().points()
        yield READY, (), sum(not report.problem for report in self._reports.values())
        for worker, report in sorted(self._reports.items()):
            yield CPU, (worker,), report.cpu_s
            if report.resident_bytes:
                yield MEMORY, (worker,), report.resident_bytes

    def _problem_of_all(self) -> str:
        """Why the whole proxy is not ready, or "" if it is. One ready worker is enough."""
        if self.is_stopping:
            return "the proxy is stopping"
        problems = [report.problem for report in self._reports.values()] or ["no worker is up; the log says why"]
        return problems[0] if all(problems) else ""
