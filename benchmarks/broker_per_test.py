"""Runs many pytest tests that have a broker each, and looks for what they leave behind. Linux only.

    python benchmarks/broker_per_test.py --tests 1000 --workers 2

Each test sends a message and reads it. The exit code is 1 if a test fails, or a process, file, thread, descriptor or port is left.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

TESTS = """
import pytest, trmq

@pytest.mark.trio
@pytest.mark.parametrize("number", range({tests}))
async def test_a_message_arrives(trmq_broker, number):
    async with trmq.connect(trmq_broker.namesrv) as mq:
        async with mq.producer() as producer:
            await producer.send("orders", b"%d" % number)
        async with mq.consumer("orders", group="billing", from_where=trmq.FromWhere.FIRST) as consumer:
            async with await anext(consumer) as message:
                assert message.body == b"%d" % number
"""
CONFTEST = '''
import json, os, resource, threading, time, pytest

ready, ready_cpu = [], []

def held():
    """Threads and descriptors. Each port, whether it listens or is only reserved, has a descriptor."""
    fds = [f"/proc/self/fd/{fd}" for fd in os.listdir("/proc/self/fd")]
    return {repr(thread) for thread in threading.enumerate()} | {os.readlink(fd) for fd in fds if os.path.exists(fd)}

@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef):
    began, cpu = time.perf_counter(), time.process_time()
    result = yield
    if fixturedef.argname == "trmq_broker":
        ready.append(time.perf_counter() - began)
        ready_cpu.append(time.process_time() - cpu)
    return result

@pytest.fixture(scope="session", autouse=True)
def report():
    before, cpu = held(), time.process_time()
    yield
    found = {"left": sorted(held() - before), "ready": ready, "ready_cpu": ready_cpu, "cpu": time.process_time() - cpu}
    found["memory"] = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with open(os.path.join(os.environ["REPORTS"], str(os.getpid())), "w") as file:
        json.dump(found, file)
'''


def processes_of(session: int) -> list[str]:
    found = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            if os.getsid(int(name)) == session:
                found.append(f"process {name}")
    return found


def run(folder: Path, tests: int, workers: int) -> int:
    suite, home, reports = folder / "suite", folder / "home", folder / "reports"
    for each in (suite, home, reports):
        each.mkdir()
    (suite / "test_many.py").write_text(TESTS.format(tests=tests))
    (suite / "conftest.py").write_text(CONFTEST)
    plugins = [word for name in ("trmq.pytest_plugin", "pytest_trio.plugin", "xdist.plugin", "no:cacheprovider") for word in ("-p", name)]
    command = [sys.executable, "-m", "pytest", "-qq", *plugins, "-n", str(workers), "--basetemp", str(folder / "pytest"), str(suite)]
    environment = os.environ | {"HOME": str(home), "TMPDIR": str(home), "REPORTS": str(reports), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment.pop("TRMQ_TEST_NAMESRV", None)
    began = time.perf_counter()
    with subprocess.Popen(command, cwd=home, env=environment, start_new_session=True) as process:
        code = process.wait()
    seconds, usage = time.perf_counter() - began, resource.getrusage(resource.RUSAGE_CHILDREN)
    found = [json.loads(path.read_text()) for path in reports.iterdir()]
    left = [*processes_of(process.pid), *map(str, home.rglob("*")), *(each for report in found for each in report["left"])]
    ready = sorted(1000 * each for report in found for each in report["ready"][1:])  # the first one imports the broker
    print(f"{tests} tests, {workers} workers: {seconds:.1f} s, {usage.ru_utime + usage.ru_stime:.1f} s of CPU with pytest's start")
    if ready:
        print(f"CPU per test: {1000 * sum(report['cpu'] for report in found) / tests:.0f} ms")
        print(f"a broker is ready after {statistics.median(ready):.0f} ms (median), {ready[len(ready) * 99 // 100]:.0f} ms (99%)")
        print(f"its start takes {1000 * statistics.median(each for report in found for each in report['ready_cpu']):.0f} ms of CPU")
        print(f"largest worker: {max(report['memory'] for report in found) // 1024} MiB")
    print(f"left behind: {', '.join(left) or 'nothing'}")
    return int(bool(code or left or sum(len(report["ready"]) for report in found) != tests))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tests", type=int, default=1000)
    parser.add_argument("--workers", type=int, default=2)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        return run(Path(folder), options.tests, options.workers)


if __name__ == "__main__":
    sys.exit(main())
