"""The errors for requests that a server refuses because it lacks them, with their remedies. See `docs/reference/apache-servers.md`."""

from __future__ import annotations

from trmq.errors import ConfigError, RemoteRefused
from trmq.message import MSG_REGION
from trmq.wire.codes import VERSION_5, VERSION_LITE, ResponseCode, is_trmqs_own
from trmq.wire.command import Command

UPGRADE = "upgrade the broker to RocketMQ 5.5 or trmq"
PAST_THE_PROXY = "connect to the name servers instead of Apache's proxy"
TYPED_TOPIC = (
    "Apache's proxy needs a topic that was created with the message's type: set its attribute message.type to FIFO for a `sharding_key`, "
    "to DELAY or TRANSACTION for those, or else to NORMAL"
)
WRONG_TYPE = "TopicMessageType validate failed"
"""The start of the remark with which Apache's proxy refuses a message that does not fit its topic."""


class Unsupported(RemoteRefused):
    """A server lacks the request. Its `remark` is the server's own."""

    def __init__(self, remark: str | None, text: str) -> None:
        super().__init__(ResponseCode.REQUEST_CODE_NOT_SUPPORTED, remark)
        self.args = (text,)


class OnlyApacheProxy(ConfigError):
    """The client has Apache's proxy in place of a name server, and a call needs more than that proxy does."""

    def __init__(self, where: str) -> None:
        super().__init__(f"{where} is Apache's proxy, which does not support this call: {PAST_THE_PROXY}")


def is_before(answer: Command, version: int) -> bool:
    """Whether the answer is from a server older than `version`. A server that tells no version counts as a new one."""
    return 0 < answer.version < version


def is_of_apache_proxy(answer: Command) -> bool:
    """Whether the answer is from Apache's proxy, which adds its region to its answers.

    A broker adds its region for a send or a recall, so this cannot judge those answers.
    """
    return MSG_REGION in answer.ext


def unsupported(where: str, code: int, answer: Command) -> Unsupported:
    """The error for the answer REQUEST_CODE_NOT_SUPPORTED to a request with this `code`."""
    said = f"{(answer.remark or 'refused').strip()} (code {answer.code})"
    if not is_before(answer, VERSION_LITE):
        reason = f"does not support this call: use trmq's broker, or {PAST_THE_PROXY}"
    elif is_trmqs_own(code):
        reason = "does not support this call: use trmq's broker"
    elif is_before(answer, VERSION_5):
        reason = f"is older than RocketMQ 5: {UPGRADE}"
    else:
        reason = f"is older than RocketMQ 5.5: {UPGRADE}; if it is a proxy, connect to the name servers"
    return Unsupported(answer.remark, f"{said}; {where} {reason}")


def pop_unsupported(where: str, code: int, answer: Command) -> Unsupported | None:
    """The error for a refusal which shows that no simple or lite consumer can work at this server."""
    is_unknown = answer.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED
    if is_unknown and is_before(answer, VERSION_5):
        return Unsupported(answer.remark, f"{where} is older than RocketMQ 5 and has no pop: use `consumer` instead, or {UPGRADE}")
    if is_unknown:
        return unsupported(where, code, answer)
    # Apache's proxy reads a pop as a pull, and fails because a field is missing.
    if answer.code == ResponseCode.SYSTEM_ERROR and is_of_apache_proxy(answer):
        return Unsupported(answer.remark, f"{where} is Apache's proxy, which has no pop: use `consumer` instead, or {PAST_THE_PROXY}")
    return None


def send_remedy(problem: Exception | None) -> str:
    """What to add to the error of a send that has failed with this problem."""
    if not isinstance(problem, RemoteRefused):
        return ""
    if (problem.remark or "").startswith(WRONG_TYPE):
        return f"; {TYPED_TOPIC}"
    # The refused send is the reply to a request.
    if problem.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED and not isinstance(problem, Unsupported):
        return f"; {PAST_THE_PROXY}"
    return ""
