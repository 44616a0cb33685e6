"""The mark of a drained broker group. It is kept by the name servers, because `trmq ha retire` needs it when the brokers are gone.

A master that takes sends removes the mark of its group.
"""

from __future__ import annotations

from trmq.client.core.instance import Instance
from trmq.client.core.parallel import ask_each
from trmq.errors import RemoteRefused, TrmqError
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.roster import DRAINED


async def set_mark(instance: Instance, name: str) -> None:
    """One name server is enough, so that one that is down does not hold a drain up."""
    stored, failures = await _ask_all(instance, RequestCode.PUT_KV_CONFIG, name, value=str(instance.host.wall_ms()))
    if not stored:
        raise failures[0]


async def has_mark(instance: Instance, name: str) -> bool:
    found, failures = await _ask_all(instance, RequestCode.GET_KV_CONFIG, name)
    for error in () if found else failures:
        if isinstance(error, RemoteRefused) and error.code != ResponseCode.QUERY_NOT_FOUND:
            raise error
    return found


async def remove_mark(instance: Instance, name: str) -> None:
    """This needs all name servers: a mark that stays would let `ha retire` accept a group that is in use again."""
    if await has_mark(instance, name):
        await instance.name_servers.ask_all(RequestCode.DELETE_KV_CONFIG, {"namespace": DRAINED, "key": name})


async def _ask_all(instance: Instance, code: int, name: str, **more: str) -> tuple[bool, list[TrmqError]]:
    """Whether a name server has answered with success, and the failures of the others."""
    fields = {"namespace": DRAINED, "key": name, **more}
    answers, failures = await ask_each(await instance.name_servers.present(), lambda address: instance.ask(address, code, fields))
    return bool(answers), list(failures.values())
