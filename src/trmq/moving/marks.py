"""The mark of a drained broker group. It is kept by the name servers, because `trmq ha retire` needs it when the brokers are gone."""

from __future__ import annotations

from trmq.client.core.instance import Instance
from trmq.errors import RemoteRefused
from trmq.wire.codes import RequestCode, ResponseCode

NAMESPACE = "TRMQ_DRAINED"


async def set_mark(instance: Instance, name: str) -> None:
    fields = {"namespace": NAMESPACE, "key": name, "value": str(instance.host.wall_ms())}
    await instance.name_servers.ask_all(RequestCode.PUT_KV_CONFIG, fields)


async def has_mark(instance: Instance, name: str) -> bool:
    try:
        await instance.name_servers.ask(RequestCode.GET_KV_CONFIG, {"namespace": NAMESPACE, "key": name})
    except RemoteRefused as error:
        if error.code != ResponseCode.QUERY_NOT_FOUND:
            raise
        return False
    return True


async def remove_mark(instance: Instance, name: str) -> None:
    if await has_mark(instance, name):
        await instance.name_servers.ask_all(RequestCode.DELETE_KV_CONFIG, {"namespace": NAMESPACE, "key": name})
