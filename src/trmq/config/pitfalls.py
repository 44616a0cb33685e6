"""Text in a configuration file that does not mean what its author probably thinks. Apache reads it in the same way, and says nothing."""

from __future__ import annotations

import re

_IN_VALUES = {
    r"\s(#|//)": "a comment needs a line of its own, so this comment is a part of the value: move the comment",
    r"\A[\"'“‘].*[\"'”’]\Z": "the quotes are a part of the value: remove them",
    r"\$(\{|[A-Za-z_])": "variables are not expanded: write the value itself",
    r"[：；＝，]": "it has full-width punctuation: type it as ASCII",
    r"[\t\n\r\f]": r"a backslash begins an escape: write / or \\ in a path",
    r"[\u00a0\u200b-\u200f\u2060\ufeff]": "it has an invisible character: type it again",
}
"""A pattern that is suspect in a value -> the explanation for the operator."""
_XML_COMMENT = re.compile(r"^[ \t\ufeff]*<!--.*?-->", re.DOTALL | re.MULTILINE)


def in_value(value: str) -> str | None:
    """The likely mistake in a value, with its remedy."""
    return next((cause for pattern, cause in _IN_VALUES.items() if re.search(pattern, value)), None)


def in_key(key: str) -> str | None:
    """The likely mistake in an unknown key, with its remedy. None if the key has only printable ASCII characters."""
    if key.isascii() and key.isprintable():
        return None
    return f"{key!a} has an invisible or full-width character, so it is not the name of a setting: type the line again in ASCII"


def is_comment(key: str, value: str) -> bool:
    """Whether a parsed line was meant as a comment or as a blank line.

    Such a line begins with a wide or invisible space, or with a full-width `#`. Java makes an unknown key of it.
    """
    return re.match(r"[\s\u200b\ufeff]*([#!\uff03]|\Z)", key + value) is not None and bool(key)


def xml_comments(text: str) -> set[int]:
    """The numbers of the lines in `<!-- ... -->`. Some of Apache's own files have their licence in one."""
    text = re.sub(r"\r\n?", "\n", text)
    spans = [(text.count("\n", 0, found.start()) + 1, found[0].count("\n")) for found in _XML_COMMENT.finditer(text)]
    return {line for first, more in spans for line in range(first, first + more + 1)}
