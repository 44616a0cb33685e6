"""The mark of a drained broker group. It is kept by the name servers, because `trmq ha retire` needs it when the brokers are gone.

A master that takes sends removes the mark of its group.
"""

from __future__ import annotations

from trmq.client.core.parallel import ask_each
from trmq.client.internals import Internals
from trmq.errors import RemoteRefused, TrmqError
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.roster import DRAINED


async def set_mark(internals: Internals, name: str) -> None:
    """Mark a broker group as drained. One name server is enough, so that one that is down does not hold a drain up."""
    stored, failures = await _ask_all(internals, RequestCode.PUT_KV_CONFIG, name, value=str(internals.wall_ms()))
    if not stored:
        raise failures[0]


async def has_mark(internals: Internals, name: str) -> bool:
    """Whether any name server has the mark of this broker group. Raises `RemoteRefused` if none has it, and one refuses to say."""
    found, failures = await _ask_all(internals, RequestCode.GET_KV_CONFIG, name)
    for error in () if found else failures:
        if isinstance(error, RemoteRefused) and error.code != ResponseCode.QUERY_NOT_FOUND:
            raise error
    return found


async def remove_mark(internals: Internals, name: str) -> None:
    """Remove the mark from all name servers. One that stayed would let `ha retire` accept a group that is in use again."""
    if await has_mark(internals, name):
        await internals.name_servers.ask_all(RequestCode.DELETE_KV_CONFIG, {"namespace": DRAINED, "key": name})


async def _ask_all(internals: Internals, code: int, name: str, **more: str) -> tuple[bool, list[TrmqError]]:
    """Send a request about the mark to each name server. Returns whether one has answered with success, and the failures of the others."""
    fields = {"namespace": DRAINED, "key": name, **more}
    answers, failures = await ask_each(await internals.name_servers.present(), lambda address: internals.ask(address, code, fields))
    return bool(answers), list(failures.values())
