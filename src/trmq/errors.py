"""The errors that trmq raises on purpose. The class names the cause. `definite` tells whether the operation surely had no effect.

`TrmqError` is all a caller needs to catch. Expected outcomes (put status, pull status) are enum values, not exceptions.
"""

from __future__ import annotations

CLIENT_CLOSED = "this client is closed: use it inside its `with` block, or open another"


class TrmqError(Exception):
    """The base class. `definite` is True if the operation surely had no effect, and False if its outcome is unknown."""

    definite: bool = True


class ConfigError(TrmqError):
    """A configuration key, file or flag is wrong. The message names it and the remedy."""


class NotNow(ConfigError):
    """The request is right, but the server is busy with another change. It has changed nothing, so the request may be repeated later."""


class OutcomeUnknown(ConfigError):
    """The server has begun a change, and could not confirm it in time. The change may still take place."""

    definite = False


class LocalProtocolError(TrmqError):
    """This process was about to break the protocol, because of a wrong argument."""


class RemoteProtocolError(TrmqError):
    """The peer broke the protocol. Answer with `response_code`. If `fatal` is set, close the connection."""

    def __init__(self, message: str, response_code: int = 1, *, fatal: bool = False) -> None:
        super().__init__(message)
        self.response_code = response_code
        self.fatal = fatal


class RemoteRefused(TrmqError):
    """The peer answered with an error code. `definite` follows the code's meaning."""

    def __init__(self, code: int, remark: str | None, *, definite: bool = True) -> None:
        super().__init__(f"{remark or 'refused'} (code {code})")
        self.code = code
        self.remark = remark
        self.definite = definite


class ConnectionLost(TrmqError):
    """The connection ended or could not be opened while a request was under way."""

    def __init__(self, message: str, *, definite: bool = False) -> None:
        super().__init__(message)
        self.definite = definite


class RequestTimeout(TrmqError):
    """No answer within the deadline; the peer may have done the work, unless the request never left this host (`definite`)."""

    def __init__(self, message: str, *, definite: bool = False) -> None:
        super().__init__(message)
        self.definite = definite


class SendFailed(TrmqError):
    """No broker confirmed that it stored the message. If `unknown` is set, it may be stored: look it up by `unique_key`."""

    def __init__(self, message: str, unique_key: str, *, unknown: bool) -> None:
        super().__init__(message)
        self.unique_key = unique_key
        self.unknown = unknown
        self.definite = not unknown


class RouteNotFound(TrmqError):
    """No name server knows a broker for the topic."""


class LogError(TrmqError):
    """The base class of the store's errors."""


class DiskFull(LogError):
    """No space left; nothing of the operation is kept."""


class TooManyFiles(DiskFull):
    """The process or the machine has reached its limit of open files. The broker waits, as it does for a full disk."""


class DiskFailed(LogError):
    """The disk refused a write or a sync. Never retried: the broker stops."""

    definite = False


class ReadFailed(DiskFailed):
    """The disk refused a read of a running broker, which therefore stops. The message names the file and the remedy."""


class StoreLocked(LogError):
    """Another process holds the store."""


class StoreMismatch(LogError):
    """The store on disk does not fit the configuration (segment size, unknown format)."""


class CorruptRecord(LogError):
    """A record that must be intact is damaged. The store never truncates it. The message names the file and the offset."""


class Unreadable(CorruptRecord):
    """The disk cannot read some bytes of a file (a bad sector). A running broker gets `ReadFailed` instead."""

    def __init__(self, *args: object, span: tuple[int, int] = (0, 1)) -> None:
        super().__init__(*args)
        self.span = span
        """The offset and the size of the failed read."""


class OffsetOutOfRange(LogError):
    """The offset is not in the retained part of the log or queue."""


class MessageIllegal(LogError):
    """The message itself cannot be stored (too long, bad topic, bad properties)."""


class ReplicaError(TrmqError):
    """The base class of errors between a master and its slaves."""
