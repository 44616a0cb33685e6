"""Splits an SQL92 expression into tokens, in time proportional to its length."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

NAME = "name"
STRING = "string"
INTEGER = "integer"
FLOAT = "float"
END = "end"
KEYWORDS = frozenset({"NOT", "AND", "OR", "BETWEEN", "IN", "TRUE", "FALSE", "NULL", "IS", "CONTAINS", "STARTSWITH", "ENDSWITH"})
OPERAND_ENDS = frozenset({NAME, STRING, INTEGER, FLOAT, "TRUE", "FALSE", "NULL", ")"})
"""The kinds of token with which an operand can end. No sign of a number can follow them."""

TOKEN = re.compile(
    r"""(?P<space>[ \t\r\n\f]+|/\*.*?\*/)
      | (?P<string>'(?:[^']++|'')*+')
      | (?P<float>(?:[0-9]++\.[0-9]*+|\.[0-9]++)(?:[eE][+-]?[0-9]++)?|[0-9]++[eE][+-]?[0-9]++)
      | (?P<integer>[0-9]++[lL]?)
      | (?P<name>[A-Za-z_$][A-Za-z0-9_$]*+)
      | (?P<sign><>|<=|>=|[=<>(),+-])""",
    re.VERBOSE | re.DOTALL,
)
LINE = re.compile(r"[^\r\n]*")
ADVICE = {
    "'": "this string has no closing quote",
    '"': "write a string in single quotes",
    "!": "write <> or NOT",
    "&": "write AND",
    "|": "write OR",
    ".": "a name has only letters, digits, _ and $",
}


class BadSelector(ValueError):
    """An expression cannot be read. The text has the position, from 1 on, and the reason."""

    def __init__(self, at: int, reason: str) -> None:
        super().__init__(f"at character {at + 1}: {reason}")


class Token(NamedTuple):
    kind: str
    """A keyword in upper case, a sign, or one of NAME, STRING, INTEGER, FLOAT and END."""
    text: str
    at: int

    def __str__(self) -> str:
        return "the end" if self.kind == END else repr(self.text[:20])


def tokens(text: str) -> Iterator[Token]:
    """The tokens, and then END. Raises `BadSelector`."""
    at = 0
    kind = END
    last_break = max(text.rfind("\n"), text.rfind("\r"))
    while at < len(text):
        # `--` begins a comment. In the last line it does so only after an operand, because there `a = --3` has two signs.
        is_comment = text.startswith("--", at) and (at < last_break or kind in OPERAND_ENDS)
        found = (LINE if is_comment else TOKEN).match(text, at)
        if found is None:
            raise BadSelector(at, f"{text[at]!r} is not allowed here; {ADVICE.get(text[at], 'remove it, or put it into a string')}")
        if found.lastgroup not in (None, "space"):
            word = found[0]
            kind = word.upper() if found.lastgroup == "sign" or word.upper() in KEYWORDS else str(found.lastgroup)
            yield Token(kind, word, at)
        at = found.end()
    yield Token(END, "", at)
