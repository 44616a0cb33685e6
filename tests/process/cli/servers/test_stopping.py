"""A broker whose orderly stop hangs can still be ended."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from process.rig.processes import ServerProcess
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
def broker(tmp_path: Path) -> Iterator[ServerProcess]:
    with ServerProcess([sys.executable, "-c", STUCK_DISK], tmp_path, inherited=SMALL_STORE_ENV) as process:
        process.start(cwd=tmp_path, stdin=subprocess.PIPE).line(r"The broker\[")
        (tmp_path / "stuck").touch()
        yield process


@pytest.mark.slow
def test_a_second_ctrl_c_ends_the_broker_at_once(broker: ServerProcess) -> None:
    broker.send_signal(signal.SIGINT)
    broker.line("SIGINT: stopping")
    broker.send_signal(signal.SIGINT)
    assert broker.exit_code(8) == 130
    broker.line("SIGINT: exiting immediately")


@pytest.mark.slow
def test_a_second_sigterm_lets_the_orderly_stop_continue(broker: ServerProcess) -> None:
    for _ in range(2):
        broker.send_signal(signal.SIGTERM)
        broker.line("SIGTERM: stopping")
    assert broker.running


@pytest.mark.slow
def test_an_orphan_ends_after_its_grace_time(broker: ServerProcess) -> None:
    broker.process.stdin.close()
    assert broker.exit_code(8) == 1
