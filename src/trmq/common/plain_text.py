"""Sizes and bodies as text for people. A sender's text cannot act on a terminal, or break a line of output."""

from __future__ import annotations

import re

_ACTIVE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069]")
"""Control characters but tab and line feed, Unicode's line breaks, and the marks that reverse text."""


def escape_controls(text: str, indent: int = 0) -> str:
    """Make a text safe to print: replace each character of `_ACTIVE` by its JSON escape, so that a JSON text keeps its meaning.

    Each line but the first is indented by `indent` spaces.
    """
    return _ACTIVE.sub(lambda found: f"\\u{ord(found[0]):04x}", text).replace("\n", "\n" + " " * indent)


def printable(body: bytes) -> str:
    """The body as text. If it is not UTF-8, or starts with "hex:", return "hex:" and its hexadecimal digits."""
    try:
        text = body.decode()
    except UnicodeDecodeError:
        return "hex:" + body.hex()
    return "hex:" + body.hex() if text.startswith("hex:") else text


def count_of(count: int, singular: str, plural: str | None = None) -> str:
    """A number with its noun: `1 message`, `1,200 messages`. Give `plural` if it is not `singular` with an `s`."""
    if count == 1:
        return f"1 {singular}"
    return f"{count:,} {plural or singular + 's'}"


def amount(count: float) -> str:
    """A readable size: `0 B`, `512 B`, `1.5 KiB`, `98.3 GiB`."""
    value = float(count)
    units = iter(("KiB", "MiB", "GiB", "TiB", "PiB"))
    unit = "B"
    while abs(value) >= 1024 and (larger := next(units, None)) is not None:
        value = value / 1024
        unit = larger
    return f"{value:.0f} B" if unit == "B" else f"{value:.1f} {unit}"
