"""Keeps a sender's text from acting on a terminal, and from breaking a line of output."""

from __future__ import annotations

import re

_ACTIVE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069]")
"""Control characters but tab and line feed, Unicode's line breaks, and the marks that reverse text."""


def inert(text: str, indent: int = 0) -> str:
    """The text with such characters as JSON escapes, so JSON keeps its meaning. Further lines are indented."""
    return _ACTIVE.sub(lambda found: f"\\u{ord(found[0]):04x}", text).replace("\n", "\n" + " " * indent)
