"""`Remote`: runs short shell scripts on the machines, through the operator's own command, such as ssh.

The command gets the words `sh -s`, and the script on its standard input. So the script needs no second quoting, and no list of processes
shows a secret. Each script is one function: a connection that breaks before its end runs nothing.

A machine is laid out as `deploy/systemd/trmq.service` says.
"""

from __future__ import annotations

import base64
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath

import attrs
import trio

from trmq.cluster_ops.new_cluster.folders import CONF
from trmq.config.properties import decode_properties
from trmq.errors import ConfigError, TrmqError

SSH = "ssh -o ConnectTimeout=15 -o ServerAliveInterval=15 root@{machine}"
PLACEHOLDER = "{machine}"
PROGRAM = "/opt/trmq/bin/trmq"
HOME = "/var/lib/trmq"
REVISION = "folder-revision"
"""The file in `HOME` that names the state of the operator's folder from which the machine has its files."""
LOCK = "/run/trmq-roll.lock"
USER = "trmq"
UNIT = "trmq"
TIMER = "trmq-backup.timer"
INSTALL = "run deploy/systemd/install there, in a clone of trmq"
SHOWN_LINES = 12
"""An error shows this many lines from the end of a script's output."""
ANSWER = "trmq-answer "
"""Begins each line of a script's result. A login may print other text."""
AS_USER = f"runuser -u {USER} --"
START = f"systemctl start {UNIT} || {{ journalctl -u {UNIT} -n {SHOWN_LINES} -o cat --no-pager >&2; exit 1; }}"


class MachineFailed(TrmqError):
    """A script has failed on a machine, or the operator's command has not reached it."""


@attrs.frozen
class MachineState:
    """What a machine has now. `unit` is the answer of `systemctl is-active`, and `file` is its trmq.conf, or empty."""

    unit: str
    file: bytes
    revision: str
    has_store: bool

    @property
    def is_active(self) -> bool:
        return self.unit == "active"

    @property
    def is_stopped(self) -> bool:
        """Whether the service neither runs, nor is starting or stopping."""
        return self.unit in ("inactive", "failed")

    @property
    def text(self) -> str:
        return decode_properties(self.file)


class Remote:
    """The machines, as `command` reaches them. Each method can be repeated, and raises `MachineFailed`."""

    def __init__(self, command: str = SSH) -> None:
        try:
            self._words = shlex.split(command)
        except ValueError as error:
            raise ConfigError(f"--ssh {command}: {error}") from None
        if PLACEHOLDER not in command:
            raise ConfigError(f"--ssh must have {PLACEHOLDER} in place of a machine's name, as in --ssh 'ssh admin@{PLACEHOLDER} sudo'")

    async def inspect(self, host: str, store: Sequence[PurePosixPath] = ()) -> MachineState:
        """Check that trmq is installed on a machine, and read its state. `store` are the folders of its store. This changes nothing."""
        paths = shlex.join(map(str, store))
        unit, file, revision, stored = await self.run(
            host,
            "read its state",
            require(f"[ -x {PROGRAM} ]", f"{PROGRAM} is missing: {INSTALL}"),
            require(f"id {USER} >/dev/null", f"the user {USER} is missing: {INSTALL}"),
            require(f"systemctl cat {UNIT} >/dev/null", f"{UNIT}.service is missing: {INSTALL}"),
            answer(f"systemctl is-active {UNIT} || true"),
            answer(f"[ ! -e {HOME}/{CONF} ] || cat {HOME}/{CONF}"),
            answer(f"[ ! -e {HOME}/{REVISION} ] || cat {HOME}/{REVISION}"),
            answer(f'for path in {paths}; do [ ! -e "$path" ] || find -L "$path" -type f | head -n 1; done'),
        )
        return MachineState(unit.decode().strip(), file, revision.decode(errors="replace").strip(), has_store=bool(stored))

    async def copy(self, host: str, files: Mapping[str, bytes]) -> None:
        """Give a machine its files, other than trmq.conf. The servers take up a new certificate without a restart."""
        await self.run(host, "copy its files", *_write({name: content for name, content in files.items() if name != CONF}))

    async def replace_settings(self, host: str, file: bytes) -> None:
        """Replace a machine's trmq.conf without a restart. The new file must mean the same to the running servers."""
        await self.run(host, "take its settings", *_write({CONF: file}))

    async def restart(self, host: str, files: Mapping[str, bytes], command: str | None = None) -> None:
        """Stop a machine's service if it runs, run the operator's `command`, and start the service with these files.

        trmq.conf is replaced while the service is stopped. So a running service has the settings that `inspect` reads.
        """
        draft = f"{CONF}.next"
        lines = _write({draft if name == CONF else name: content for name, content in files.items()})
        check = f"{AS_USER} {PROGRAM} config check {HOME}/{draft} >/dev/null"
        stop = f"systemctl stop {UNIT}"
        if command is None:
            lines += [check, stop]
        else:
            # The command may install the release that knows the new keys, so the check comes after it.
            # If either fails, the machine returns with its former file.
            # The command does not get the lock, or a server that it starts would hold that for good.
            run = f"(cd && sh -ec {shlex.quote(command)} >&2 9>&-)"
            start_again = f"[ ! -e {HOME}/{CONF} ] || systemctl start {UNIT}"
            lines += [stop, f"{run} && {check} || {{ {start_again}; exit 1; }}"]
        lines += [f"mv {HOME}/{draft} {HOME}/{CONF}", f"sync {HOME}", f"systemctl enable --quiet {UNIT}", START]
        await self.run(host, "start with its files", *lines)

    async def keep_stopped(self, host: str) -> None:
        """Keep a stopped machine from starting at its next boot. The next `restart` undoes that."""
        await self.run(host, "stay stopped", f"systemctl disable --quiet {UNIT}")

    async def retire(self, host: str) -> None:
        """Stop a machine for good, and remove the file with the cluster's secrets. Its store stays."""
        await self.run(
            host,
            "stop",
            f"systemctl disable --quiet --now {UNIT}",
            f"systemctl disable --quiet --now {TIMER} 2>/dev/null || true",
            f"rm -f {HOME}/{CONF} {HOME}/{CONF}.next",
        )

    async def run(self, host: str, purpose: str, *lines: str) -> list[bytes]:
        """Run these lines of shell as root, up to the first that fails. Returns the output of each line that `answer` has made."""
        is_root = require('[ "$(id -u)" = 0 ]', "the command of --ssh must log in as root, or end with sudo")
        # The script of an interrupted roll may still run here, as with a long upgrade. Or a colleague rolls at this moment.
        is_alone = require("flock -n 9", "another roll is still working there: wait until it has finished")
        script = "\n".join(
            ["set -eu", "main() {", "cd /", is_root, f"exec 9>{LOCK}", is_alone, *lines, f"echo '{ANSWER}'", "}", "main </dev/null", ""]
        )
        words = [word.replace(PLACEHOLDER, host) for word in self._words]
        try:
            done = await trio.run_process(
                [*words, "sh", "-s"], stdin=script.encode(), capture_stdout=True, capture_stderr=True, check=False
            )
        except OSError as error:
            raise ConfigError(f"cannot run {words[0]} ({error.strerror}): install it, or give another command with --ssh") from None
        output = done.stdout.decode(errors="replace").splitlines()
        answers = [line.removeprefix(ANSWER) for line in output if line.startswith(ANSWER)]
        # Without the last, empty answer, the command has not given the script to a shell.
        if done.returncode or not answers:
            raise MachineFailed(f"{host} could not {purpose}: {_cause(words, done)}")
        return [base64.b64decode(one) for one in answers[:-1]]


def answer(command: str) -> str:
    """A line of shell that runs `command`, and whose output is one of the results of `Remote.run`."""
    # The shell would drop the newlines at the end of the output, so a dot follows them until it is encoded.
    capture = f"output=$(set -e; {command}; echo .)"
    encode = """encoded=$(printf %s "${output%.}" | base64 | tr -d '\\n')"""
    return f'{capture}; {encode}; echo "{ANSWER}$encoded"'


def require(test: str, problem: str) -> str:
    """A line of shell that ends the script with the sentence `problem`, unless `test` succeeds."""
    return f"{test} 2>&1 || {{ echo {shlex.quote(problem)} >&2; exit 1; }}"


def make_home() -> list[str]:
    """The lines of shell that create the service's folder and give it to its user, as systemd does at a start."""
    return [f"mkdir -p -m 700 {HOME}", f'[ "$(stat -L -c %U {HOME})" = {USER} ] || chown -RH {USER}: {HOME}']


def _write(files: Mapping[str, bytes]) -> list[str]:
    """The lines of shell that replace these files in the service's folder, each in one step.

    The service's user writes them. Root would follow a link that this user has put there.
    """
    lines = make_home()
    # A file with the same content stays, or the servers would load their certificates again.
    commit = 'if cmp -s "$0.part" "$0"; then rm "$0.part"; else sync "$0.part"; mv "$0.part" "$0"; fi'
    replace = f'set -e; umask 077; base64 -d >"$0.part"; {commit}'
    for name, content in files.items():
        lines += [f"{AS_USER} sh -c '{replace}' {shlex.quote(f'{HOME}/{name}')} <<'END-OF-FILE'"]
        lines += [base64.encodebytes(content).decode() + "END-OF-FILE"]
    return lines


def _cause(words: list[str], done: subprocess.CompletedProcess[bytes]) -> str:
    """The end of what a failed script has printed as errors."""
    lines = done.stderr.decode(errors="replace").strip().splitlines()[-SHOWN_LINES:]
    return "\n".join(lines) or f"`{shlex.join(words)} sh -s` has ended with code {done.returncode}, and has not said why"
