"""A broker whose orderly stop hangs can still be ended."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from process.server import SMALL_STORE_ENV

STUCK_DISK = """
import os, time
from trmq.cli import main
from trmq.cli.servers import running
from trmq.real_host import RealFile

async def sync(file, real=RealFile.sync):
    if os.path.exists("stuck"):
        os.fsync = lambda fd: time.sleep(600)
    await real(file)

RealFile.sync, running.ORPHAN_GRACE_S = sync, 0.2
main("serve --store s --listen-port 0 --namesrv-port 0 --end-with stdin".split())
"""


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen([sys.executable, "-c", STUCK_DISK], cwd=tmp_path, env=SMALL_STORE_ENV, text=True, **pipes) as process:
        wait_for_line(process, "The broker[")
        (tmp_path / "stuck").touch()
        yield process
        process.kill()


def wait_for_line(process: subprocess.Popen[str], text: str) -> None:
    assert any(text in line for line in process.stdout)


@pytest.mark.slow
def test_a_second_ctrl_c_ends_the_broker_at_once(broker: subprocess.Popen[str]) -> None:
    broker.send_signal(signal.SIGINT)
    wait_for_line(broker, "SIGINT: stopping")
    broker.send_signal(signal.SIGINT)
    assert broker.wait(8) == 130
    wait_for_line(broker, "SIGINT: ending at once")


@pytest.mark.slow
def test_a_second_sigterm_lets_the_orderly_stop_continue(broker: subprocess.Popen[str]) -> None:
    for _ in range(2):
        broker.terminate()
        wait_for_line(broker, "SIGTERM: stopping")
    assert broker.poll() is None


@pytest.mark.slow
def test_an_orphan_ends_after_its_grace_time(broker: subprocess.Popen[str]) -> None:
    broker.stdin.close()
    assert broker.wait(8) == 1
