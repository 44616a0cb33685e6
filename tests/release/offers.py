"""Prints what the trmq on PYTHONPATH offers, one fact in each line. It has the facts that griffe cannot read from the source.

It runs with the last release too, so it imports only names that both have.
"""

import enum
import inspect
import io
import os
import pkgutil
import re
from contextlib import redirect_stdout, suppress
from pathlib import Path

import attrs

import trmq
from trmq import config, pytest_plugin
from trmq.cli import main


def commands(*words):
    """This command and those below it, with their flags. The servers have argparse's help, and the others that of Cyclopts."""
    with redirect_stdout(io.StringIO()) as printed, suppress(SystemExit):
        main([*words, "--help"])
    text, name = printed.getvalue(), " ".join(["trmq", *words])
    yield f"command {name}"
    for first_column in re.findall(r"(?m)^(?:│[ *]+|  (?=-))(\S+(?: \S+)*)", text):
        yield from (f"flag {name} {flag}" for flag in re.findall(r"(?<!\S)--?\w[\w-]*", first_column))
    box_of_commands = text.partition("─ Commands ─")[2].partition("╰")[0]
    for word in re.findall(r"(?m)^│ ([a-z][\w-]*)", box_of_commands):
        yield from commands(*words, word)


def keys():
    for server, load in {"broker": config.load_broker, "namesrv": config.load_namesrv, "controller": config.load_controller}.items():
        yield from (f"key of the {server}: {key}={default}" for key, default in config.pairs(load().config))


def metrics():
    for file in Path(trmq.__file__).parent.rglob("*.py"):
        yield from (f"metric {name}, a {kind}" for kind, name in re.findall(r'Family\(\s*"(\w+)",\s*"(\w+)"', file.read_text("utf-8")))


def classes():
    """The values of enums, the bases of errors, and the constructors that attrs writes."""
    for name in trmq.__all__:
        kind = getattr(trmq, name)
        if isinstance(kind, enum.EnumType):
            yield from (f"value {name}.{member.name}={member.value!r}" for member in kind)
        elif isinstance(kind, type) and issubclass(kind, Exception):
            yield from (f"error {name} is a {base.__name__}" for base in kind.__mro__)
        elif isinstance(kind, type) and attrs.has(kind):
            fields = inspect.signature(kind).parameters.values()
            yield f"constructor {name} requires {[each.name for each in fields if each.default is each.empty]}"
            yield from (f"constructor {name} takes {each.name} at {at}" for at, each in enumerate(fields) if each.kind != each.KEYWORD_ONLY)


def calls():
    """What griffe does not compare: whether a call is awaited, and the value of a default that has a name."""
    pages = "\n".join(page.read_text("utf-8") for page in Path(trmq.__file__).parents[2].glob("docs/api/*.md"))
    documented = re.findall(r"(?m)^::: (trmq\.(?!aio|sync|trio_asyncio)\S+)", pages)  # the faces take their calls from the Trio client
    public = {path.rpartition(".")[2]: pkgutil.resolve_name(path) for path in documented}
    methods = {
        f"{name}.{method}": function
        for name, kind in public.items()
        if isinstance(kind, type)
        for method, function in inspect.getmembers(kind, inspect.isfunction)
        if not method.startswith("_")
    }
    for name, function in (public | methods).items():
        if inspect.isfunction(function):
            yield f"call {name} is {'awaited' if inspect.iscoroutinefunction(inspect.unwrap(function)) else 'not awaited'}"
            for each in inspect.signature(function).parameters.values():
                if isinstance(each.default, int | float | str | bytes):
                    yield f"default {name}({each.name}={each.default!r})"


if __name__ == "__main__":
    os.environ["COLUMNS"] = "2000"  # no row of a help is wrapped
    fixtures = [f"fixture {name}" for name in vars(pytest_plugin) if name.startswith("trmq_")]
    print(*commands(), *keys(), *metrics(), *classes(), *calls(), *fixtures, sep="\n")
