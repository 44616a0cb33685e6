"""The fields and refusals by which a broker and a client get through a change of the master."""

from __future__ import annotations

from collections.abc import Mapping

from trmq.errors import RemoteProtocolError, RemoteRefused

from .codes import ResponseCode
from .command import Command, encode_response

OWN_LANGUAGE = "PYTHON"
"""The language in the requests of trmq's client. Apache's client for Python says CPP."""
FORWARDED_FOR = "trmqForwardedFor"
"""A field of a send that a former master passes on: the language of its client."""
FORWARDED_FROM = "trmqForwardedFrom"
"""A field of such a send: its client's connection, as an origin of `wire.repeat`."""
NOT_MASTER = "trmqNotMaster"
"""A field of a refusal. The broker has done nothing, because it is giving up the master's role or does not have it."""
IN_DOUBT = "trmqMasterInDoubt"
"""A field of a refusal. The master is cut off from its group. Its role ends unless that passes, but it knows of no successor.

It is a field of its own, because older clients take any value of `NOT_MASTER` for a hand-over.
"""
ROLE_CHANGED = "the server changed its role during this request: send it again"
"""The remark for a request whose handler a change of the role has interrupted. It may have taken effect."""
NOT_THE_MASTER = ("is handing over", "is no longer the master", "is stopping or changing its role", "is a slave", "was replaced")
"""Words in a refusal's remark that mean the same as `NOT_MASTER`. Older brokers send no such field, and older clients read none."""
_CODES_WITH_WORDS = (ResponseCode.SERVICE_NOT_AVAILABLE, ResponseCode.NO_PERMISSION, ResponseCode.SLAVE_NOT_AVAILABLE)


class NeedsMaster(RemoteProtocolError):
    """A broker's handler raises this to refuse a request with the field `NOT_MASTER`."""

    def answer(self, command: Command) -> bytes | None:
        return not_master_answer(command, self.response_code, str(self))


class MayNeedMaster(NeedsMaster):
    """A master that is cut off from its group raises this to refuse a request with the field `IN_DOUBT`."""

    def answer(self, command: Command) -> bytes | None:
        return None if command.is_oneway else encode_response(command, self.response_code, {IN_DOUBT: "true"}, remark=str(self))


class NotTheMaster(RemoteRefused):
    """A client's error for a refusal with `NOT_MASTER` or `IN_DOUBT`. It may send the request again, to the next master."""


def not_master_answer(command: Command, code: int, remark: str) -> bytes | None:
    """Encode a refusal with the field `NOT_MASTER`. Returns None for a one-way request."""
    return None if command.is_oneway else encode_response(command, code, {NOT_MASTER: "true"}, remark=remark)


def _says_not_master(code: int, remark: str | None, fields: Mapping[str, str] | None) -> bool:
    """Whether a refusal has `NOT_MASTER`, `IN_DOUBT`, or the words of an older broker for them."""
    if fields is not None and (NOT_MASTER in fields or IN_DOUBT in fields):
        return True
    return code in _CODES_WITH_WORDS and any(words in (remark or "") for words in NOT_THE_MASTER)


def master_is_changing(code: int, remark: str | None, fields: Mapping[str, str] | None = None) -> bool:
    """Whether a send was refused only because the broker is giving up the master's role, or does not have it. `fields` are the answer's."""
    is_in_doubt = fields is not None and IN_DOUBT in fields
    return code == ResponseCode.SERVICE_NOT_AVAILABLE and not is_in_doubt and _says_not_master(code, remark, fields)


def refusal_of(answer: Command) -> RemoteRefused:
    """The error for an answer whose code is not SUCCESS."""
    kind = NotTheMaster if _says_not_master(answer.code, answer.remark, answer.ext) else RemoteRefused
    return kind(answer.code, answer.remark)
