"""Parses the JSON files that people write for definitions, users and passwords.

Such a file may have comments and trailing commas, and each error names its line.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from difflib import get_close_matches
from pathlib import Path
from typing import Any

import cattrs

from trmq.errors import ConfigError, RemoteProtocolError
from trmq.structuring import make_converter

Place = tuple[str | int, ...]
"""The keys and indexes that lead to a value."""
STRING = r'"(?:[^"\\\n]|\\.)*+"'
# In the next two patterns, group 1 matches text that `_blanked` must keep: a string, or a comma that follows no value.
COMMENT = re.compile(rf"({STRING})|//[^\n]*|/\*(?s:.*?)\*/")
TRAILING_COMMA = re.compile(rf"({STRING}|[\[{{,]\s*+,)|,(?=\s*+[\]}}])")
TOKEN = re.compile(rf"(?P<key>{STRING})\s*+:|{STRING}|[\[,]\s*|[{{}}\]]")
REMEDIES = {
    "#": "begin a comment with //",
    **dict.fromkeys("'\u2018\u201c\u201d\u201e", 'use plain double quotes, as in "orders"'),
    **dict.fromkeys("\u00a0\u3000", "replace the special space there with a plain one"),
}
"""Advice for a syntax error, by the character at which the syntax is wrong."""


class Document:
    """A parsed JSON file that knows the line of each value, so that errors can name it.

    It reads the file at `path`, or standard input for -. `data` is the content. A key that is given twice is an error. All methods raise
    `ConfigError`.
    """

    def __init__(self, path: Path) -> None:
        self.name = "standard input" if str(path) == "-" else str(path)
        self._converter = make_converter(forbid_extra_keys=True)
        text = _blanked(TRAILING_COMMA, _blanked(COMMENT, text_of(path, self.name)))
        if not text.strip():
            raise ConfigError(f"{self.name} is empty")
        try:
            self.data: Any = json.loads(text)
            json.dumps(self.data, ensure_ascii=False).encode()  # half a surrogate pair is valid JSON, but no text
        except json.JSONDecodeError as error:
            ending = "a closing bracket is missing" if error.pos >= len(text.rstrip()) else error.msg.removesuffix(" at")
            cause = REMEDIES.get(text[error.pos : error.pos + 1], ending)
            raise ConfigError(f"{self.name} line {error.lineno}, column {error.colno} is not JSON: {cause}") from None
        except (ValueError, RecursionError) as error:
            raise ConfigError(f"{self.name} is not JSON: {error}") from None
        self._lines: dict[Place, int] = {(): 1}
        for place, line in _places(text):
            first = self._lines.get(place)
            self._lines[place] = line
            if first is not None:
                raise self.error(place, f"{str(place[-1])[:128]!r} is given twice, first in line {first}: remove one")

    def rewrite(self, data: Any, origins: Mapping[Place, Place]) -> None:
        """Replace the data with a translation. `origins` maps places in the new data to places in the file, for the lines of errors."""
        self.data = data
        self._lines |= {place: self._lines[origin] for place, origin in origins.items()}

    def error(self, place: Place, text: str) -> ConfigError:
        """Make an error that names the line of `place`. If the file lacks that place, it names the line of the nearest value around it."""
        while place not in self._lines:
            place = place[:-1]
        return ConfigError(f"{self.name} line {self._lines[place]}: {text}")

    @contextmanager
    def at(self, place: Place, subject: str) -> Iterator[None]:
        """Adds the line and the subject to an error of the block."""
        try:
            yield
        except (ConfigError, RemoteProtocolError) as error:
            raise self.error(place, f"{subject}: {error}") from None

    def read(self, place: Place, kind: Any) -> Any:
        """Return the value at `place`, converted to the type `kind`."""
        value = self.data
        for step in place:
            value = value[step]
        try:
            return self._converter.structure(value, kind)
        except (ExceptionGroup, ValueError) as error:
            raise self._misfit(place, error) from None

    def members(self, place: Place, known: Collection[str]) -> dict[str, Any]:
        """The object at `place`. It may have only the `known` keys."""
        found: dict[str, Any] = self.read(place, dict[str, Any])
        for key in found:
            if key not in known:
                raise self._unknown(place, key, known)
        return found

    def _unknown(self, place: Place, key: str, known: Collection[str]) -> ConfigError:
        """Make the error for an unknown key. It suggests the most similar known key, or else lists all."""
        near = get_close_matches(key.lower(), known, 1)
        remedy = f"did you mean {near[0]}?" if near else f"the known fields are {', '.join(known)}"
        return self.error((*place, key), f"{key[:128]!r} is not a field of {_words(place)}; {remedy}")

    def _misfit(self, place: Place, error: BaseException) -> ConfigError:
        """Turn an error of cattrs into one that names the first wrong value and its line.

        cattrs nests its errors as the data is nested, and notes the key at each level. These notes give the value's place.
        """
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
            for note in getattr(error, "__notes__", ()):
                if isinstance(note, cattrs.AttributeValidationNote | cattrs.IterableValidationNote):
                    place = (*place, note.name if isinstance(note, cattrs.AttributeValidationNote) else note.index)
        if isinstance(error, cattrs.ForbiddenExtraKeysError):
            return self._unknown(place, min(error.extra_fields), list(error.cl.__annotations__))
        return self.error(place, f"{_words(place)} is missing" if isinstance(error, KeyError) else f"{_words(place)}: {error}")


def _words(place: Place) -> str:
    """A place as a message names it, such as `topics.orders.queues`."""
    return ".".join(str(step)[:128] for step in place) or "the file"


def text_of(path: Path, name: str) -> str:
    """Read the file or standard input, detect its encoding, and turn all line ends into line feeds."""
    try:
        data = sys.stdin.buffer.read() if str(path) == "-" else path.expanduser().read_bytes()
        return re.sub(r"\r\n?", "\n", data.decode(json.detect_encoding(data)))
    except OSError as error:
        raise ConfigError(f"cannot read {name}: {error.strerror}") from None
    except UnicodeDecodeError as error:
        line = error.object[: error.start].count(b"\n") + 1
        raise ConfigError(f"{name} line {line} is neither UTF-8 nor UTF-16: save the file as UTF-8") from None


def _blanked(pattern: re.Pattern[str], text: str) -> str:
    """Replaces each match with spaces, so that lines and columns stay. A match of the pattern's group is kept."""
    return pattern.sub(lambda found: found[1] or re.sub(".", " ", found[0]), text)


def _places(text: str) -> Iterator[tuple[Place, int]]:
    """Yield the place and the line of each object member and each array item. `text` must be valid JSON."""
    # One entry for each open bracket: the present key of an object, or the present index of an array.
    place: list[str | int] = []
    line = 1
    counted = 0
    for token in TOKEN.finditer(text):
        mark = token[0][0]
        if mark in "{[":
            place.append("" if mark == "{" else -1)
        if mark in "}]":
            place.pop()
        elif token["key"] or (mark in "[," and isinstance(place[-1], int)):
            place[-1] = json.loads(token["key"]) if token["key"] else int(place[-1]) + 1
            line = line + text.count("\n", counted, token.end())
            counted = token.end()
            yield tuple(place), line
