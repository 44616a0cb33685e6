"""The entry point of the `trmq` command: finds the subcommand, runs it, and turns its result or error into an exit code.

`serve`, `namesrv`, `controller` and `testserver` work with the library alone. The other commands need the extra [cli]. A command's module
is imported only when it runs, so `--help` and the start of a broker stay fast.
"""

from __future__ import annotations

import atexit
import gc
import sys
from argparse import Namespace
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.util import find_spec

from trmq.common.installation import needs_extra
from trmq.errors import ConfigError, TrmqError

from .base.commands import NOUNS, VERBS, plain_help, unknown_command, version_text
from .base.exit_codes import explain
from .servers.server_options import SERVERS, parse_options

HELP = ("--help", "-h")
EXPECTED_ERRORS = (TrmqError, OSError, KeyboardInterrupt)
FIRST_COLLECTION_OBJECTS = 200_000
"""The garbage collector's threshold until its first collection, in a command that is no server."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a command line, by default that of this process, and exit with its code."""
    words = list(sys.argv[1:] if arguments is None else arguments)
    if words and words[0] not in SERVERS:  # garbage.py tunes the collector of a server
        _spare_collections()
    sys.exit(run(words))


def _spare_collections() -> None:
    """Skip the garbage collections during the imports and at the exit. They take a quarter of a short command's time."""
    usual = gc.get_threshold()

    def restore(*_: object) -> None:
        # The first collection has come. If the command has set its own threshold meanwhile, as a search of `trmq sim` does, that stays.
        if gc.get_threshold()[0] == FIRST_COLLECTION_OBJECTS:
            gc.set_threshold(*usual)
        gc.callbacks.remove(restore)

    gc.set_threshold(FIRST_COLLECTION_OBJECTS)
    gc.callbacks.append(restore)
    atexit.register(gc.freeze)


def run(arguments: list[str]) -> int:
    """Run a command line and return its exit code. An empty one prints the help."""
    return explained(lambda: _dispatch(arguments or ["--help"]))


def explained(command: Callable[[], object]) -> int:
    """Run a command and return its exit code. An expected error becomes one sentence on standard error."""
    try:
        outcome = command()
    except BaseExceptionGroup as group:
        from trmq.runtime.nursery import first_cause  # imported late, to keep `--help` fast

        _, bugs = group.split(EXPECTED_ERRORS)
        # One of the tasks has raised an unexpected error. A sentence would hide its traceback.
        if bugs is not None:
            raise
        return explain(first_cause(group))
    except EXPECTED_ERRORS as error:
        return explain(error)
    return outcome if isinstance(outcome, int) else 0


def _dispatch(arguments: list[str]) -> object:
    """Run the command that the first word names, and return its result. Servers are parsed with argparse, and tools with Cyclopts."""
    if arguments[0] in HELP:  # `--help serve` means `serve --help`
        arguments = [*arguments[1:], "--help"]
    command, *rest = arguments
    if command == "--version" or (command in SERVERS and "--version" in rest):
        print(version_text())
    elif command in SERVERS:
        options = parse_options(command, rest)
        if command == "serve":
            return _serve(options)
        return getattr(import_module(VERBS[command][0]), command)(options)
    elif command in HELP and not _has_cli_extra():
        print(plain_help(), end="")
    else:
        _check_available(command)
        from .app import run_tool

        return run_tool(arguments)
    return 0


def _serve(options: Namespace) -> int:
    """Run `trmq serve`, either as one broker or as the supervisor of several broker groups.

    The configuration decides which. A supervisor needs none of a broker's code, so each branch imports its own modules.
    """
    from .servers.broker_settings import serve_settings

    loaded = serve_settings(options)
    has_groups = options.groups is not None or loaded.config.broker_groups or loaded.config.is_machine
    # A supervisor's brokers load the same keys. `--supervised` keeps them from becoming supervisors too.
    if has_groups and not options.supervised:
        from .servers.serve_groups import serve_groups

        return serve_groups(options, loaded)
    from .servers.serve import serve

    return serve(options, loaded)


def _has_cli_extra() -> bool:
    """Whether the packages of the extra [cli] are installed. This does not import them."""
    return all(find_spec(name) for name in ("cyclopts", "rich"))


def _check_available(command: str) -> None:
    """Raises `ConfigError` if the command does not exist, or needs a package that is not installed."""
    if command not in (*VERBS, *NOUNS, *HELP):
        raise ConfigError(unknown_command(command))
    if command == "sim" and not find_spec("trmq_lab"):
        raise ConfigError("`trmq sim` needs the package trmq-lab: run `pip install . ./lab` in a clone of trmq's repository")
    if not _has_cli_extra():
        raise ConfigError(f"`trmq {command}` {needs_extra('cli')}")
