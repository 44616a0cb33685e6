"""The refusals that an official client misreads, so that it drops or skips messages, and the form that it reads correctly.

`encode_response` asks here for each error answer. So the rules hold wherever a request is refused: by role, right, disk or limit.

Source: ref:refusals#4, #6.
"""

from __future__ import annotations

from typing import Literal, Protocol

from .codes import RequestCode, ResponseCode

JAVA_5_VERSION = 413
UNKNOWN_OFFSET = "-2"
"""The C++ client's own value for an offset that it could not read. It asks again at its next rebalance."""


class Request(Protocol):
    code: int
    language: str
    version: int


def is_blind_send_back(request: Request) -> bool:
    """Whether this is a send-back whose client takes any answer for a success, and never sends a copy itself. That is Go up to 2.1.2.
    Its later commits announce the same version, and treat silence like a refusal."""
    return request.code == RequestCode.CONSUMER_SEND_MSG_BACK and request.language == "GO"


def safe_refusal(request: Request, response_code: int) -> Literal["error", "silence", "unknown offset"]:
    """How to refuse this request, so that its client loses no message: with the error, with no answer, or with `UNKNOWN_OFFSET`."""
    if is_blind_send_back(request):
        return "silence"
    if request.code == RequestCode.QUERY_CONSUMER_OFFSET and response_code != ResponseCode.QUERY_NOT_FOUND:
        # These clients take each error for "the group has no offset". They would start at the queue's end, and skip the backlog.
        if request.language == "JAVA" and 0 < request.version < JAVA_5_VERSION:
            return "silence"
        if request.language == "CPP":
            return "unknown offset"
    return "error"
