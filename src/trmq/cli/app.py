"""Parses and runs the commands of the extra [cli] with Cyclopts."""

from __future__ import annotations

import os
from itertools import takewhile

from cyclopts import App, CycloptsError, Parameter, UnknownCommandError, UnusedCliTokensError

from trmq.errors import ConfigError

from .base.commands import (
    EPILOGUE,
    NOUN_HELP,
    NOUNS,
    SUMMARY,
    VERBS,
    WITHOUT_CLUSTER,
    function_of,
    module_of,
    unknown_command,
    version_text,
)
from .base.exit_codes import EXIT_USAGE, fail


def build(*, negations: bool = False) -> App:
    """Build the tree of all commands from the table in `base.commands`. A command's module is imported only when it is needed.

    The tree lists the servers only for the help. With `negations`, each flag has a `--no-` or `--empty-` form.
    """
    app = App(
        name="trmq",
        help=SUMMARY,
        help_epilogue=EPILOGUE,
        help_format="plaintext",
        version=version_text,
        result_action="return_value",
        default_parameter=None if negations else Parameter(negative=()),
    )
    for verb, (module, text) in VERBS.items():
        app.command(f"{module}:{verb}", name=verb, help=text, help_epilogue="")
    for noun, verbs in NOUNS.items():
        sub = App(name=noun, help=NOUN_HELP[noun], help_format="plaintext", result_action="return_value", help_epilogue="")
        for verb, text in verbs.items():
            sub.command(f"{module_of(noun)}:{function_of(noun, verb)}", name=verb, help=text, help_epilogue="")
        app.command(sub)
    return app


def run_tool(arguments: list[str]) -> object:
    """Run a command and return its result, or the exit code of a usage error.

    For a command that connects to a cluster, this first loads the file of `-c` or TRMQ_CONFIG.
    """
    if not WITHOUT_CLUSTER.isdisjoint(" ".join(arguments[:count]) for count in (1, 2)):
        return _run(arguments)
    file, arguments = _without_config_option(arguments)
    if not (file or os.environ.get("TRMQ_CONFIG")) or {"--help", "-h"} & {*arguments}:
        return _run(arguments)
    from .base.session import config_file  # imported late, to keep `--help` fast

    options = takewhile(lambda word: word != "--", arguments)
    with config_file(file, has_name_servers=any(word.startswith(("-n", "--namesrv")) for word in options)):
        return _run(arguments)


def _without_config_option(arguments: list[str]) -> tuple[str | None, list[str]]:
    """Take `-c FILE` out of the command line. Returns the file, or None, and the other words.

    So no command has to declare that option, and to pass it on. Words after `--` stay. Raises `ConfigError` if the option is given twice,
    or without a file.
    """
    file = None
    others = list[str]()
    words = iter(arguments)
    for word in words:
        name, has_value, value = word.partition("=")
        if name not in ("--config", "-c") or "--" in others:
            others.append(word)
        elif file is not None or not (file := value if has_value else next(words, "")):
            raise ConfigError(f"give {name} once, with a file such as applications/trmq.conf")
    return file, others


def _run(arguments: list[str]) -> object:
    """Let Cyclopts parse and run the command. A usage error is printed as one line, and its exit code is returned."""
    # The negated flags would double the help. So they exist only when the command line uses one.
    negations = any(word.startswith(("--no-", "--empty-")) for word in arguments)
    try:
        return build(negations=negations)(arguments or ["--help"], exit_on_error=False, print_error=False)
    except UnknownCommandError as error:  # its own text would import every command
        return fail(unknown_command((error.unused_tokens or [""])[0], arguments[0] if arguments[0] in NOUNS else None), EXIT_USAGE)
    except CycloptsError as error:
        verb = " ".join(takewhile(lambda word: not word.startswith("-"), arguments[: 2 if arguments[0] in NOUNS else 1]))
        return fail(f"{usage_error(error, verb)} Try `trmq {verb} --help`.", EXIT_USAGE)


def usage_error(error: CycloptsError, verb: str) -> str:
    """Describe a usage error of Cyclopts in one sentence."""
    if isinstance(error, UnusedCliTokensError):
        hint = " Messages are read from standard input: echo hello | trmq produce TOPIC." if verb == "produce" else ""
        return f"trmq {verb} does not accept {' '.join(error.unused_tokens or ())!r}.{hint}"
    return " ".join(str(error).split())
