"""`Outcome`: logs the starts and ends of the processes of `--groups` and `--workers`, and decides which end fails the command."""

from __future__ import annotations

import logging
import signal

import trio

from trmq.cli.base.exit_codes import EXIT_FAILED, fail
from trmq.cluster_ops.processes.nodes import MACHINE_PROXY
from trmq.cluster_ops.processes.supervisor import NodeProcess, relay_log

logger = logging.getLogger("trmq.cli")

SENTENCE = "trmq: "


class Outcome:
    """Follows the states of the supervised processes, and keeps the first failure.

    The log calls a process a `kind`. The command's error message puts `title` before its name.
    """

    def __init__(self, kind: str, title: str) -> None:
        self.failed = trio.Event()
        self.has_started = False
        """From then on, a process that cannot start is tried again, while the others serve."""
        self.dispensable: set[str] = set()
        """The names of processes for which that holds from the beginning."""
        self._kind = kind
        self._title = title
        self._failure: tuple[str, int] | None = None
        self._sentences: dict[str, str] = {}

    def finish(self, own_code: int) -> int:
        """Print the first failure, if there was one. Returns the command's exit code."""
        return own_code if self._failure is None else fail(*self._failure)

    def error(self, member: NodeProcess, line: str) -> None:
        if line.startswith(SENTENCE):
            self._sentences[member.node.name] = line.removeprefix(SENTENCE)
        else:
            relay_log(member.node.name, line)

    def changed(self, member: NodeProcess) -> None:
        name = member.node.name
        code = member.process and member.process.returncode
        kind, title = (name, f"the {name}") if member.node.role == MACHINE_PROXY else (self._kind, f"{self._title} {name}")
        if member.state == "up":
            logger.info("the %s is up, process %s", kind, member.pid, extra={"group": name})
        if code is None or member.state not in ("down", "stopped"):
            return
        cause = self._sentences.pop(name, member.ended)
        if member.state == "stopped":
            if member.came_up and code not in (0, -signal.SIGTERM):
                self._fail(f"{title} did not stop cleanly: {cause}", code)
        elif code > 0 and not member.came_up and not self.has_started and name not in self.dispensable:
            self._fail(f"{title} cannot start: {cause}", code)
        else:
            logger.warning("the %s has exited (%s) and is being restarted", kind, cause, extra={"group": name})

    def _fail(self, sentence: str, code: int) -> None:
        self._failure = self._failure or (sentence, code if code > 0 else EXIT_FAILED)
        self.failed.set()
