"""What the commands for the operator's folder share: their options, a client that signs as the operator, and the text of the next step."""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, TypeVar

from cyclopts import Parameter

from trmq.cli.base.progress import Progress, hide_progress, progress_line
from trmq.cli.base.session import config_file, with_client
from trmq.client import Client
from trmq.common.installation import needs_extra
from trmq.config.fields import parse_hosts
from trmq.errors import ConfigError

T = TypeVar("T")
FOLDER = Path("trmq-cluster")
Folder = Annotated[Path, Parameter(help="The cluster directory, which `trmq cluster init` wrote.")]
Names = Annotated[list[str] | None, Parameter(negative="", consume_multiple=False)]
"""An option that may be repeated."""


def check_cryptography() -> None:
    """Raise `ConfigError` if the package that makes certificates is not installed."""
    if find_spec("cryptography") is None:
        raise ConfigError(f"making certificates {needs_extra('acl')}")


def checked_hosts(words: Sequence[str]) -> tuple[str, ...]:
    """Parse host names or IP addresses. Raises `ConfigError` if one is not valid, has a port, or is given twice."""
    try:
        return parse_hosts(";".join(words))
    except ValueError as error:
        raise ConfigError(f"{error}: give each host name or IP address once, and without a port") from None


def command_for(folder: Path, verb: str) -> str:
    """The command line `trmq cluster VERB` for this folder, as the operator can paste it."""
    return f"trmq cluster {verb}" + ("" if folder == FOLDER else f" --folder {shlex.quote(str(folder))}")


def connected(file: Path, work: Callable[[Client, Progress], Awaitable[T]]) -> T:
    """Run `work` with a progress display and a client that this file configures. Raises `KeyboardInterrupt` after Ctrl-C or SIGTERM."""
    results: list[T] = []

    async def run(mq: Client) -> None:
        hide_progress()  # ssh may ask a question on the terminal
        with progress_line() as show:
            results.append(await work(mq, Progress(show)))

    with config_file(file):
        if with_client(run, None):
            raise KeyboardInterrupt
    return results[0]
