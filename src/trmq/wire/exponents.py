"""Protects the JSON decoder against slow numbers. msgspec reads `1e-325` as the integer 0, also in quotes, and needs ten microseconds for
it.

A text cannot be refused just because it has many such words: they may be names in a stored table. So the caller first decodes a *trial
text*, in which the exponents are positive. Names are still valid there. But the first such integer is too large, and the decoder stops with
an error.
"""

from __future__ import annotations

from .fastjson import Steps

FEW = 500
"""This many slow numbers are read in five milliseconds."""
STEP_BYTES = 1 << 20
_ALIKE = bytes.maketrans(b"123456789E", b"000000000e")
"""Turns all digits into 0 and E into e, so that one search finds all negative exponents."""
_AS_FRACTION = bytes.maketrans(b"123456789eE", b"000000000..")
_WITHOUT_MINUS = {b"e-": b"e0", b"E-": b"E0", b"u0065-": b"u00650", b"u0045-": b"u00450", b"u002d": b"u0030", b"u002D": b"u0030"}
"""Turns the minus of an exponent into a 0, also where JSON escapes stand for the letter or the minus."""


def trial_text(data: bytes | bytearray | memoryview | str) -> Steps[bytes | None]:
    """Return the trial text for `data`, in steps. None if `data` has few negative exponents, and few escapes that could hide one."""
    if len(data) <= FEW * len("1e-325,"):
        return None
    text = data.encode(errors="replace") if isinstance(data, str) else bytes(data)
    count = 0
    for at in range(0, len(text), STEP_BYTES):
        if at:
            yield
        part = text[at : at + STEP_BYTES].translate(_ALIKE)
        count += part.count(b"0e-") + part.count(b"\\u")
    if count <= FEW:
        return None
    for old, new in _WITHOUT_MINUS.items():
        yield
        text = text.replace(old, new)
    yield
    return text


def count_fractions(text: bytes) -> int:
    """An upper bound for the numbers in `text` that have a fraction or an exponent."""
    return text.translate(_AS_FRACTION).count(b"0.")
