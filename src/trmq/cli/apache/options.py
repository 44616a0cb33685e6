"""Reads a command line as Apache's scripts do. argparse cannot: a value may begin with a dash, and a long name needs only one."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from trmq.common.plain_text import inert
from trmq.errors import ConfigError


class Options(dict[str, str]):
    """The given options by their long names. One without a value has ""."""

    def number(self, name: str, default: int) -> int:
        try:
            return int(self.get(name, default))
        except ValueError:
            raise ConfigError(f"--{name} {self[name]!r} is not a whole number") from None

    def is_true(self, name: str, default: bool = False) -> bool:
        return self[name].lower() == "true" if name in self else default


def warn(text: str) -> None:
    print(f"trmq: {inert(text)}", file=sys.stderr, flush=True)


def parse(program: str, usage: str, words: Sequence[str]) -> Options:
    """`usage` has a word SHORT:LONG for each option. A last `=` says that it takes a value, and `=!` that it is also required.

    Raises `ConfigError`; `-h` exits."""
    entries = f"{usage} n:namesrvAddr= h:help".split()
    by_name = {name: entry for entry in entries for name in _names(entry) if name}
    help_line = f"usage: {program} {' '.join(map(_shown, entries))}"
    options = Options()
    ignored = list[str]()
    rest = iter(words)
    for word in rest:
        if not word.startswith("-"):
            ignored.append(word)
            continue
        name, attached, value = word.lstrip("-").partition("=")
        if name not in by_name and "=" in by_name.get(word[1:2], ""):  # -tOrders
            name = word[1]
            attached = "="
            value = word[2:]
        if name not in by_name:
            raise ConfigError(f"trmq's {program} has no option {word.partition('=')[0]}; {help_line}")
        if "=" in by_name[name] and not attached:
            following = next(rest, None)
            if following is None or (following.startswith("-") and following.lstrip("-") in by_name):
                raise ConfigError(f"{word} needs a value; {help_line}")
            value = following
        is_quoted = len(value) > 1 and value[0] == value[-1] == '"' and value.count('"') == 2
        options.setdefault(_names(by_name[name])[1], (value[1:-1] if is_quoted else value).strip())
    if "help" in options:
        print(help_line)
        sys.exit(0)
    if missing := [_shown(entry) for entry in entries if entry.endswith("!") and _names(entry)[1] not in options]:
        raise ConfigError(f"{program} needs {' and '.join(missing)}")
    if any(ignored):
        warn(f"these words have no effect, as in Apache RocketMQ: {' '.join(ignored)}")
    return options


def _names(entry: str) -> list[str]:
    return entry.rstrip("=!").split(":")


def _shown(entry: str) -> str:
    short, long = _names(entry)
    text = (f"-{short}" if short else f"--{long}") + (f" <{long}>" if "=" in entry else "")
    return text if entry.endswith("!") else f"[{text}]"
