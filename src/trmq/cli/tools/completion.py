"""`trmq completion`: prints a script for the shell. The script lists all commands and options, so a Tab starts no Python."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from importlib.util import find_spec
from typing import Annotated, Any, Literal

from cyclopts import Parameter

from trmq.cli.app import build
from trmq.cli.base.commands import VERBS
from trmq.cli.servers.server_options import SERVERS, Option

SET = Option("--set KEY=VALUE", "Any other setting; may be repeated.")


def completion(shell: Literal["bash", "zsh", "fish"], /) -> int:
    """Print the script that completes commands and options. Save it again after an upgrade.

    bash: trmq completion bash > ~/.trmq.bash, and `source ~/.trmq.bash` in ~/.bashrc

    zsh: trmq completion zsh > ~/.trmq.zsh, and `source ~/.trmq.zsh` in ~/.zshrc, after compinit

    fish: trmq completion fish > ~/.config/fish/completions/trmq.fish

    Parameters
    ----------
    shell
        The shell that reads the script.
    """
    app = build()
    for command, options in SERVERS.items():
        del app[command]
        has_keys = any(option.key for option in options)
        app.command(_function_with([*options, SET] if has_keys else options), name=command, help=VERBS[command][1])
    if not find_spec("trmq_lab"):
        del app["sim"]
    print(app.generate_completion(shell=shell))
    if shell == "zsh":  # Cyclopts only defines the function
        print("compdef _cyclopts_trmq trmq")
    return 0


def _function_with(options: Iterable[Option]) -> Callable[..., None]:
    """Build an empty function whose signature has these options.

    The servers use argparse, but Cyclopts reads options from a function's signature.
    """

    def server() -> None: ...

    for number, option in enumerate(options):
        kind: Any = Literal[tuple(option.choices)] if option.choices else option.type
        server.__annotations__[f"option{number}"] = Annotated[kind, Parameter(name=option.names, help=option.help)]
    hints = {name: hint for name, hint in server.__annotations__.items() if name != "return"}
    parameters = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=hint) for name, hint in hints.items()]
    vars(server)["__signature__"] = inspect.Signature(parameters)
    return server
