"""Requests for one part of a static topic's queue. They name a physical queue, which `lo=false` says, as between Apache's brokers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf

from trmq.broker.state.round import Round
from trmq.config import BrokerConfig
from trmq.errors import ConnectionLost, RemoteProtocolError, RequestTimeout
from trmq.wire.bodies.mapping import Part
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.pull import LAST_READ, OFFSET_CHOSEN, UNPROVEN
from trmq.wire.names import TOOLS_GROUP
from trmq.wire.trail import trail_from

FORWARD_S = 3.0


def is_physical(config: BrokerConfig, command: Command) -> bool:
    """A forwarded request names its group, and only that group's master may answer. The leader's route may be old."""
    if command.ext.get("lo") != "false":
        return False
    if (name := command.ext.get("bname")) is not None and (config.is_slave or name != config.broker_name):
        raise RemoteProtocolError(f"this broker is not the master of {name[:127]}; try again", ResponseCode.SYSTEM_BUSY)
    return True


def proof(command: Command, trail: str | None, parts: Sequence[Part]) -> dict[str, str]:
    """The fields with which `parts[0]` checks that a consumer's offset is from its log (`offset_check`). Without a trail it could only
    guess, and all consumers share the leader's connection. So it then believes the offset, unless it knows of a loss."""
    is_chosen = OFFSET_CHOSEN in command.ext or command.ext.get("consumerGroup") == TOOLS_GROUP
    if trail is None and not is_chosen and (command.is_oneway or command.code != RequestCode.UPDATE_CONSUMER_OFFSET):
        return {LAST_READ: "", OFFSET_CHOSEN: UNPROVEN}
    shown = trail_from(trail or "", parts[0].logic_offset, parts[1].logic_offset if len(parts) > 1 else inf)
    return {LAST_READ: shown} if shown and OFFSET_CHOSEN not in command.ext else {LAST_READ: "", OFFSET_CHOSEN: "true"}


def naming(topic: str, part: Part) -> dict[str, str]:
    """The header fields that name the physical queue of this part."""
    return {"topic": topic, "queueId": str(part.queue_id), "lo": "false"}


async def forward(round_: Round, topic: str, part: Part, code: int, fields: Mapping[str, str]) -> Command:
    """Ask the master of the part's group. A slave is never asked: if it lags, a consumer would leave the part before its end."""
    broker = round_.broker
    address = await broker.routes.master(round_.remoting, broker.config.namesrv_addresses, topic, part.bname)
    problem = "it has no master now"
    if address is not None:
        try:
            return await round_.remoting.request(address, code, {**fields, **naming(topic, part), "bname": part.bname}, timeout=FORWARD_S)
        except (ConnectionLost, RequestTimeout) as error:
            problem = str(error)
    remark = (
        f"an older part of this queue of the static topic {topic} is at broker group {part.bname}, which cannot be reached: {problem}; "
        "try again"
    )
    raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)
