"""The marks of a send that may reach a broker group twice: a proxy or a client repeats it, or a former master forwards it.

A mark is the request's remark, with a bit in its flag. No signature covers these, and Apache's brokers and older ones of trmq ignore them.
"""

from __future__ import annotations

from collections.abc import Iterable

from trmq.common import client_times

REPEATED = "trmq:repeated:"
"""The start of a repeat's mark. See `repeat_mark`."""
UNIQUE_MARK = REPEATED + "unique"
"""Marks a repeat whose sender promises that no other send has its UNIQ_KEY. Any record with that key is then its first copy, also one that
came on the same connection. Origins may follow, as in `repeat_mark`."""
FORWARDED_MARK = "trmq:forwarded"
"""A former master has not stored this send, and passes it on. A proxy's repeat may have overtaken it."""
MARKS = REPEATED, FORWARDED_MARK
FLAG_MARKED = 1 << 8
"""The flag bit of a marked request. The kernel reads no remark, but it leaves a request with an unknown flag to its handler."""
ORIGINS_MAX = 12
RETURNED_AS = "="
"""The prefix of an origin that names the present connection. A proxy adds it if it had an earlier connection to the same broker.

If the broker sees another born host on that connection, there is NAT between the two.
"""
REPEAT_WITHIN_S = client_times.repeat_within_s()
"""A broker finds the first copy of a send that is repeated within this time."""

# Fields of a master's answer to a heartbeat of trmq's client. The first says that it reads marks, and has the name of its broker group. The
# second says that the group elects its master.
STORES_ONCE = "trmqStoresOnce"
ELECTS = "trmqElects"


def repeat_mark(after: str, origins: Iterable[str] = ()) -> str:
    """Make the remark of a repeated send. It tells the broker where the first copy may be.

    `after` is the offset message id of an answered send that came earlier on the same connection, or "". That record, and those that its
    master stored before it, are not the first copy. This tells two equal sends of one millisecond apart.

    An *origin* is a connection on which the send may have come before: the born host of its records, in hex.
    """
    return " ".join((REPEATED + after, *origins))


def client_origin(client_id: str) -> str:
    """The origin that stands for all connections of a producer. Behind proxies, a producer knows none of their born hosts."""
    return "@" + client_id.encode(errors="replace").hex()


def read_repeat_mark(mark: str) -> tuple[str, list[str]]:
    """Split a mark into the `after` and the `origins` of `repeat_mark`."""
    after, *origins = mark.removeprefix(REPEATED).split(" ", ORIGINS_MAX + 1)
    return after, origins
