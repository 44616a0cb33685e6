"""Requests for one part of a static topic's queue. They name a physical queue, which `lo=false` says, as between Apache's brokers."""

from __future__ import annotations

from collections.abc import Mapping

from trmq.errors import ConnectionLost, RemoteProtocolError, RequestTimeout
from trmq.wire.bodies.mapping import Part
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command

from .state import BrokerState

FORWARD_S = 3.0


def is_physical(command: Command) -> bool:
    return command.ext.get("lo") == "false"


def naming(topic: str, part: Part) -> dict[str, str]:
    return {"topic": topic, "queueId": str(part.queue_id), "bname": part.bname, "lo": "false"}


async def forward(broker: BrokerState, topic: str, part: Part, code: int, fields: Mapping[str, str]) -> Command:
    """Ask the master of the part's group. A slave is never asked: if it lags, a consumer would leave the part before its end."""
    address = await broker.routes.master(broker.remoting, broker.config.namesrv_addresses, topic, part.bname)
    problem = "it has no master now"
    if address is not None:
        try:
            return await broker.remoting.request(address, code, {**fields, **naming(topic, part)}, timeout=FORWARD_S)
        except (ConnectionLost, RequestTimeout) as error:
            problem = str(error)
    remark = f"an older part of this queue of the static topic {topic} is at {part.bname}, and {problem}; try again"
    raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)
