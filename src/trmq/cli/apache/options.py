"""Reads a command line as Apache's scripts do. argparse cannot: a value may begin with a dash, and a long name needs only one."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from trmq.common.plain_text import escape_controls
from trmq.errors import ConfigError


class Options(dict[str, str]):
    """The options of a command line, by their long names. An option that takes no value has ""."""

    def number(self, name: str, default: int) -> int:
        """The option as a whole number, or `default` if it is not given. Raises `ConfigError`."""
        try:
            return int(self.get(name, default))
        except ValueError:
            raise ConfigError(f"--{name} {self[name]!r} is not a whole number") from None

    def is_true(self, name: str, default: bool = False) -> bool:
        """Whether the option's value is "true", in any case. Every other value is false. `default` applies if the option is not given."""
        return self[name].lower() == "true" if name in self else default


def warn(text: str) -> None:
    print(f"trmq: {escape_controls(text)}", file=sys.stderr, flush=True)


def parse(program: str, usage: str, words: Sequence[str]) -> Options:
    """Parse the command line `words` of `program`. If an option is given twice, its first value counts.

    `usage` has a word SHORT:LONG for each option, and SHORT may be empty. A last `=` says that it takes a value, and `=!` that it is also
    required. Every program also has `-n` and `-h`.

    Raises `ConfigError`. `-h` prints the usage and exits.
    """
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
        # The value follows a short name without a space, as in -tOrders.
        if name not in by_name and "=" in by_name.get(word[1:2], ""):
            name = word[1]
            attached = "="
            value = word[2:]
        if name not in by_name:
            raise ConfigError(f"trmq's {program} has no option {word.partition('=')[0]}; {help_line}")
        if "=" in by_name[name] and not attached:
            following = next(rest, None)
            # A value may begin with a dash, unless it is the name of an option.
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
        warn(f"these arguments have no effect, as in Apache RocketMQ: {' '.join(ignored)}")
    return options


def _names(entry: str) -> list[str]:
    """The short and the long name in one word of a `usage`."""
    return entry.rstrip("=!").split(":")


def _shown(entry: str) -> str:
    """One word of a `usage` as the help shows it, such as `-t <topic>`. An optional one is in brackets."""
    short, long = _names(entry)
    text = (f"-{short}" if short else f"--{long}") + (f" <{long}>" if "=" in entry else "")
    return text if entry.endswith("!") else f"[{text}]"
