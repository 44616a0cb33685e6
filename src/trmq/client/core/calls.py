"""One request to a broker or name server that is expected to succeed."""

from __future__ import annotations

from collections.abc import Mapping

from trmq.common import client_times
from trmq.errors import RemoteProtocolError, RemoteRefused
from trmq.host import Address, Buffer, address_text
from trmq.remoting import RemotingClient, parse_address
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.pull import PullMessageResponse
from trmq.wire.signature import referral

from .unsupported import unsupported

API_TIMEOUT = client_times.TIMEOUT_S
SOON = 1.0
"""The time limit of a request that is not worth a longer wait."""


class PassedOver(RemoteRefused):
    """A pull has found only offsets without a message, such as those of resent dead letters. The queue goes on at `next_offset`."""

    def __init__(self, answer: Command) -> None:
        super().__init__(answer.code, answer.remark)
        self.next_offset = answer.header(PullMessageResponse).next_begin_offset


async def call(
    remoting: RemotingClient, address: Address | str, code: int, fields: Mapping[str, str] | None, body: Buffer, timeout: float
) -> Command:
    """The answer with code 0. Raises `RemoteRefused` for any other code, `ConnectionLost`, `RequestTimeout`.

    A broker may refer an admin command to its admin listener.
    """
    answer = await remoting.request(address, code, fields or {}, bytes(body), timeout=timeout)
    if (referred := referral(answer, parse_address(address) if isinstance(address, str) else address)) is not None:
        answer = await remoting.request(referred[0], code, {**(fields or {}), **referred[1]}, bytes(body), timeout=timeout)
    if answer.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
        raise unsupported(address if isinstance(address, str) else address_text(*address), code, answer)
    if answer.code != 0:
        if answer.code == ResponseCode.PULL_RETRY_IMMEDIATELY and "nextBeginOffset" in answer.ext:
            raise PassedOver(answer)
        raise RemoteRefused(answer.code, answer.remark)
    return answer


def properties_of(answer: Command) -> dict[str, str]:
    """The `key=value` lines of an answer's body."""
    pairs = (line.partition("=") for line in answer.body.decode("utf-8", "replace").splitlines() if line and not line.startswith("#"))
    return dict(sorted((name.strip(), value.strip()) for name, _, value in pairs))


def offset_of(answer: Command, code: int) -> int:
    """The offset in the answer to a request with this `code`."""
    try:
        return int(answer.ext["offset"])
    except (KeyError, ValueError):
        raise RemoteProtocolError(f"the broker's answer to request {code} is malformed: it carries no offset") from None
