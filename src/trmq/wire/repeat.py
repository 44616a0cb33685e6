"""The mark of a send that a proxy repeats, because the broker that had it gave no answer.

The mark is the request's remark. No signature covers that, and Apache's brokers and older ones of trmq ignore it.
"""

from __future__ import annotations

REPEATED = "trmq:repeated:"


def repeat_mark(after: str) -> str:
    """`after` is the offset message id of an answered send that came earlier on the same connection, or "". That record, and those that
    its master stored before it, are not the first copy. This tells two equal sends of one millisecond apart."""
    return REPEATED + after
