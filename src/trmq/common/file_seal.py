"""The *seal* of a small file: a CRC-32 of its text, written as a last line of spaces and tabs.

    text  line feed  32 characters, highest bit first: a space is 0, a tab is 1  line feed

JSON allows white space after the text. So Apache's broker and earlier releases read a sealed file, and drop the seal when they write it.
"""

from __future__ import annotations

import re
import zlib

SEAL_SIZE = 34
_SEAL = re.compile(rb"\n([ \t]{32})\r?\n?\s*\Z")
"""An editor may change the end of the last line."""
_TO_SPACES = bytes.maketrans(b"01", b" \t")
_TO_DIGITS = bytes.maketrans(b" \t", b"01")


def seal_of(crc: int) -> bytes:
    """The seal for a text with this CRC-32."""
    return b"\n%b\n" % f"{crc:032b}".encode().translate(_TO_SPACES)


def sealed(text: bytes) -> bytes:
    """The text with its seal."""
    return text + seal_of(zlib.crc32(text))


def without_seal(content: bytes) -> bytes:
    """The text of a file, whether its seal fits or not."""
    found = _find(content)
    return content if found is None else content[: found.start()]


def seal_holds(content: bytes) -> bool | None:
    """Whether the seal of a file's content fits its text. None if it has no seal."""
    found = _find(content)
    if found is None:
        return None
    return int(found[1].translate(_TO_DIGITS), 2) == zlib.crc32(memoryview(content)[: found.start()])


def _find(content: bytes) -> re.Match[bytes] | None:
    return _SEAL.search(content, max(0, len(content) - 2 * SEAL_SIZE))
