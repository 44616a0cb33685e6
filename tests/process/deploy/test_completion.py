"""`trmq completion`, in real shells."""

from __future__ import annotations

import re
import shlex
import sys
from functools import cache
from pathlib import Path

import pytest

from process.deploy.rig import output
from support.programs import need
from trmq.cli.servers.server_options import SERVERS, parse_options

pytestmark = pytest.mark.slow

BASH = """
COMP_LINE=$1 COMP_POINT=${#1} COMP_WORDS=($1) COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
[[ $(complete -p trmq) =~ -F\\ ([^ ]+) ]] && ${BASH_REMATCH[1]} trmq "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"
printf '%s\\n' "${COMPREPLY[@]}"
"""
ZSH = r"""
zmodload zsh/zpty
zpty shell TERM=dumb zsh -f
zpty -w shell "autoload compinit; compinit -uD; source ./script; trmq() { print -r -- \$@[-1] >>words }"
for line; do zpty -w shell "$line"$'\t'; done
zpty -w shell exit
zpty -r shell >/dev/null
cat words
"""
"""Types each line and a Tab into a terminal, and prints the last word of the result."""
CASES = {
    "trmq names": "namesrv",
    "trmq topic cr": "create",
    "trmq topic create orders --que": "--queues",
    "trmq serve --broker-n": "--broker-name",
    "trmq serve --flush sync --role sl": "slave",
    "trmq serve -c brok": "broker.conf",
    "trmq completion fi": "fish",
}


@cache
def script(shell: str) -> str:
    return output(sys.executable, "-W", "error", "-m", "trmq", "completion", shell)


def offered(shell: str, *lines: str) -> list[str]:
    Path("script").write_text(script(shell))
    if shell == "zsh":
        return output(need(shell), "-fc", ZSH, shell, *lines).split()
    if shell == "bash":
        return [word for line in lines for word in output(need(shell), "-c", f"source ./script{BASH}", shell, line).split()]
    questions = "".join(f"; complete -C {shlex.quote(line)}" for line in lines)
    return [line.split()[0] for line in output(need(shell), "--no-config", "-c", f"source script{questions}").splitlines()]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    Path("broker.conf").touch()


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_a_shell_completes_commands_options_choices_and_files(shell: str) -> None:
    assert offered(shell, *CASES) == list(CASES.values())


def test_a_server_has_the_options_of_its_help(capsys: pytest.CaptureFixture[str]) -> None:
    for command in SERVERS:
        with pytest.raises(SystemExit):
            parse_options(command, ["--help"])
        names = set(re.findall(r"(?m)^  (--[\w-]+)", capsys.readouterr().out))
        names |= {name for option in SERVERS[command] for name in option.names}
        assert set(offered("bash", f"trmq {command} -")) == names | {"--help", "-h", "--version"}


def test_the_script_needs_neither_the_lab_nor_other_extras() -> None:
    absent = ["trmq_lab", "starlette", "hypercorn", "prometheus_client", "cryptography", "ngh2"]
    program = f"import sys, trmq.cli; sys.modules |= dict.fromkeys({absent}); trmq.cli.main()"
    assert "--voters" in output(sys.executable, "-W", "error", "-c", program, "completion", "bash")
