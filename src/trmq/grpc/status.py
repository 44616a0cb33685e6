"""Translates errors into the `Status` inside a response of RocketMQ's gRPC protocol.

A refused call still has the status 0 of gRPC itself, because any other tells a client that the connection has a fault.

Source: ref:grpc#1.
"""

from __future__ import annotations

from collections.abc import Sequence

from trmq.errors import MessageIllegal, RemoteRefused, RequestTimeout, RouteNotFound, TrmqError
from trmq.wire.codes import ResponseCode
from trmq.wire.hand_over import NotTheMaster
from trmq.wire.retention import without_holder

from .own_user import NOT_ACCEPTED, is_not_accepted
from .schema import Code, Status

OK = Status(code=Code.OK, message="OK")
ITEMS_MAX = 1024
"""The most items of a list in a request."""
_CODES: dict[int, Code] = {
    ResponseCode.SYSTEM_BUSY: Code.TOO_MANY_REQUESTS,
    ResponseCode.POLLING_FULL: Code.TOO_MANY_REQUESTS,
    ResponseCode.FLOW_CONTROL: Code.TOO_MANY_REQUESTS,
    ResponseCode.REQUEST_CODE_NOT_SUPPORTED: Code.NOT_IMPLEMENTED,
    ResponseCode.FLUSH_DISK_TIMEOUT: Code.MASTER_PERSISTENCE_TIMEOUT,
    ResponseCode.SLAVE_NOT_AVAILABLE: Code.HA_NOT_AVAILABLE,
    ResponseCode.FLUSH_SLAVE_TIMEOUT: Code.SLAVE_PERSISTENCE_TIMEOUT,
    ResponseCode.MESSAGE_ILLEGAL: Code.BAD_REQUEST,
    ResponseCode.INVALID_PARAMETER: Code.BAD_REQUEST,
    ResponseCode.ILLEGAL_OPERATION: Code.BAD_REQUEST,
    ResponseCode.TRANSACTION_FAILED: Code.BAD_REQUEST,
    ResponseCode.NO_PERMISSION: Code.FORBIDDEN,
    ResponseCode.TOPIC_NOT_EXIST: Code.TOPIC_NOT_FOUND,
    ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST: Code.CONSUMER_GROUP_NOT_FOUND,
    ResponseCode.SUBSCRIPTION_PARSE_FAILED: Code.ILLEGAL_FILTER_EXPRESSION,
    ResponseCode.LITE_SUBSCRIPTION_QUOTA_EXCEEDED: Code.LITE_SUBSCRIPTION_QUOTA_EXCEEDED,
}


class Refused(TrmqError):
    """The proxy's own refusal."""

    def __init__(self, code: Code, text: str) -> None:
        super().__init__(text)
        self.code = code


def code_of(error: Exception) -> Code:
    """Return the status code for an error. An error without a code of its own is INTERNAL_SERVER_ERROR."""
    if isinstance(error, Refused):
        return error.code
    if isinstance(error, NotTheMaster):  # a slave says NO_PERMISSION, but the client lacks no right
        return Code.INTERNAL_SERVER_ERROR
    if isinstance(error, RemoteRefused):
        return _CODES.get(error.code, Code.INTERNAL_SERVER_ERROR)
    if isinstance(error, RouteNotFound):
        return Code.TOPIC_NOT_FOUND
    if isinstance(error, MessageIllegal):
        return Code.BAD_REQUEST
    return Code.PROXY_TIMEOUT if isinstance(error, RequestTimeout) else Code.INTERNAL_SERVER_ERROR


def is_unknown_queue(error: Exception) -> bool:
    """Whether a send has named a queue that its topic no longer has. This refusal has no code of its own."""
    return isinstance(error, RemoteRefused) and (error.remark or "").startswith("request queueId[")


def cause_of(error: Exception) -> str:
    """Return the text for the client. A broker's refusal of the proxy's own user is replaced by `NOT_ACCEPTED`."""
    return NOT_ACCEPTED if is_not_accepted(error) else str(error)


def status_of(error: Exception) -> Status:
    """The status for any client. It lacks the names that a broker has told the proxy's user; `Access.status_for` may keep them."""
    return Status(code=code_of(error), message=without_holder(cause_of(error)))


def summary(statuses: Sequence[Status]) -> Status:
    """Return the status of a response with several entries: the first one if all have the same code, else MULTIPLE_RESULTS."""
    if len(statuses) == 1 or len({status.code for status in statuses}) == 1:
        return statuses[0]
    return Status(code=Code.MULTIPLE_RESULTS, message="the entries have different results: see their statuses")


def check_count(count: int, what: str, *, least: int = 1, most: int = ITEMS_MAX) -> None:
    """Raise `Refused` if a request has too few or too many of `what`."""
    if not least <= count <= most:
        raise Refused(Code.BAD_REQUEST, f"the request has {count} {what}: give {least} to {most}")
