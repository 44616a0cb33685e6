"""`trmq verify`: tests any cluster, trmq's or Apache's, from a client's point of view."""

from __future__ import annotations

import json
import logging
import sys
from pathlib import Path
from typing import Literal

import trio

from trmq.cli.base.exit_codes import EXIT_INTERRUPTED
from trmq.cli.base.options import NameServer, TextOrJson
from trmq.cli.base.session import addresses, client_machine, client_user, stop_signals
from trmq.errors import ConfigError
from trmq.host import Host
from trmq.verify import Expect, Plan, Result, to_dict, to_text
from trmq.verify import verify as run_verify
from trmq.verify.plan import check

Fault = Literal["kill", "close", "os", "power", "disk", "machine"]


def verify(
    *,
    namesrv: NameServer = None,
    topic: str = "",
    duration: float = 30.0,
    rate: float = 200.0,
    kill: str = "",
    restart: str = "",
    pause: str = "",
    resume: str = "",
    period: float = 10.0,
    down: float = 3.0,
    fault: Fault = "kill",
    expect: Expect = Expect.auto,
    patience: float = 60.0,
    keep: bool = False,
    report: Path | None = None,
    output: TextOrJson = "text",
) -> int:
    """Send messages through a cluster, cause faults with your own commands, read everything back, and check the specification.

    The run creates its own topic and consumer group, and removes them at the end. Exit code 0: every tested clause held; 6: a clause was
    violated; 1: the cluster did not recover (the report is partial); 3: no name server; 130: interrupted.

    Example: trmq verify -n 127.0.0.1:9876 --duration 60
    Example: trmq verify --kill 'systemctl kill -s KILL broker' --restart 'systemctl start broker' --report verify.json

    Parameters
    ----------
    topic
        Name of the topic to create. It must not exist. Default: a random name.
    duration
        Seconds for which messages are sent.
    rate
        Messages per second.
    kill
        Shell command that kills a broker of your choice.
    restart
        Shell command that restarts the broker. It may stay in the foreground.
    pause
        Shell command that pauses a broker, such as kill -STOP.
    resume
        Shell command that resumes the broker.
    period
        Seconds from one fault to the next.
    down
        Seconds from --kill to --restart, and from --pause to --resume.
    fault
        The effect of --kill. kill, close: the process ends. os, power: unsynced data is lost too.
        disk, machine: the data directory is lost.
    expect
        The meaning of SEND_OK. master: the master has the message. slave: a slave has it too. auto: slave for a SYNC_MASTER, else master.
    patience
        Seconds without any answer after which the cluster counts as dead.
    keep
        Keep the topic and the group.
    report
        Write the report as JSON to this file too.
    output
        text or json.
    """
    plan = check(
        Plan(
            namesrv=addresses(namesrv),
            credentials=client_user(),
            topic=topic,
            duration=duration,
            rate=rate,
            kill=kill,
            restart=restart,
            pause=pause,
            resume=resume,
            period=period,
            down=down,
            fault=fault,
            expect=expect,
            patience=patience,
            keep=keep,
        )
    )
    if report is not None and not report.absolute().parent.is_dir():
        raise ConfigError(f"--report {report}: there is no directory {report.absolute().parent}")
    logging.getLogger("trmq").setLevel(logging.CRITICAL)  # the report lists lost brokers, so the client need not log them
    result = trio.run(_main, plan, client_machine())
    if result is None:
        print("trmq: interrupted before anything was sent", file=sys.stderr)
        return EXIT_INTERRUPTED
    found = to_dict(result)
    if report is not None:
        report.write_text(json.dumps(found, indent=1, sort_keys=True) + "\n")
    print(json.dumps(found) if output == "json" else to_text(result))
    return result.exit_code


async def _main(plan: Plan, host: Host) -> Result | None:
    """Run the test, and print its progress to standard error.

    The first signal stops the sending. The second signal cancels the run. Returns None if the run has no result.
    """
    interrupt = trio.Event()
    begun = trio.current_time()
    scope = trio.CancelScope()
    result: Result | None = None

    def say(text: str) -> None:
        print(f"{trio.current_time() - begun:6.1f} s  {text}", file=sys.stderr, flush=True)

    def on_signal(received: list[int]) -> None:
        if len(received) > 1:
            scope.cancel()
        interrupt.set()

    async with stop_signals(on_signal):
        with scope:
            result = await run_verify(plan, host, interrupt, say)
    return result
