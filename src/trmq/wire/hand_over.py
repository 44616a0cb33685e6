"""How a client and a broker recognise each other during a change of the master."""

from __future__ import annotations

from .codes import ResponseCode

OWN_LANGUAGE = "PYTHON"
"""In the requests of trmq's client. Apache's client for Python says CPP."""
NOT_THE_MASTER = ("is handing over", "is no longer the master", "is stopping or changing its role", "is a slave", "was replaced")
"""A code 14 with these words in its remark (trmq) means that the group is changing its master, or has done so. Released brokers send only
the words, and a rolling upgrade hands over from such a broker."""


def master_is_changing(code: int, remark: str | None) -> bool:
    """Whether a send was refused only because the broker is giving up the master's role, or does not have it."""
    return code == ResponseCode.SERVICE_NOT_AVAILABLE and any(words in (remark or "") for words in NOT_THE_MASTER)
