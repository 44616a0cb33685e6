"""The dictionaries of the targets."""

from __future__ import annotations

import ast
import re

from fuzz.encoding import ODD_JSON
from support.source_tree import ROOT

BITS = (0, 7, 8, 10, 15, 16, 20, 31, 32, 53, 63, 64)
NUMBERS = sorted({sign * 2**bits + step for bits in BITS for sign in (1, -1) for step in (-1, 0, 1)})
"""The edges of the usual types."""
ODD_TEXTS = ["", " ", "\0", "\n", "\1", "\2", "\\", '"', "%s", "{}", "*", "..", "/", "@", "%", ":", ";", ",", "=", "é", "😀", "٣", "²", "İ"]
ODD_TEXTS += [
    "true",
    "null",
    "NaN",
    "inf",
    "1e999",
    "1e-325",
    "0.5",
    "-0",
    "+1",
    "0x10",
    "1_0",
    str(2**64),
    str(10**30),
    "[::1]:1",
    "h:99999",
]
LONG_TEXTS = ["${9*5000}", "${x*128}", "${x*256}", "${x*32768}", "${x*70000}", "${😀*9000}", "${[*5000}", "${(*5000}", "${a ||*9000}"]
"""With the placeholders of `steps.py`."""

BINARY_WORDS = [number.to_bytes(size, signed=True) for size in (2, 4) for number in (0, 1, -1, 2 ** (8 * size - 1) - 1)]
"""Lengths and counts. All numbers on the wire are big-endian."""
_JSON_TEXTS = ["{", "}", "[", "]", ":", ",", '"', "'", "\\u0000", "\\ud800", "\\'", "[]", '"a":', "{0:0}", '{{"a":0}:0}', "-", "1.5e3"]
_JSON_TEXTS += ['"${x*70000}"', "${0,*9000}", "${1e-9,*600}", *(f'"{name}"' for name in ODD_JSON), '"a":"<deep>",']
JSON_WORDS = [text.encode() for text in [*_JSON_TEXTS, *ODD_TEXTS, *map(str, NUMBERS)] if text]

_WORD = re.compile(r"[!-~]{2,40}")


def literals(*places: str) -> list[str]:
    """The short texts in these files and folders of the product: names of fields, properties, attributes and system topics."""
    found = set()
    for place in (ROOT / "src/trmq" / place for place in places):
        assert place.exists(), place
        for path in [place] if place.is_file() else place.rglob("*.py"):
            nodes = ast.walk(ast.parse(path.read_bytes()))
            found |= {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
    return sorted(filter(_WORD.fullmatch, found))
