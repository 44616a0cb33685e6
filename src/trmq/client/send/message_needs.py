"""Keeps a delayed message, or one of a lite topic, from a broker that would store it as an ordinary one."""

from __future__ import annotations

from trmq.client.core.abilities import Abilities, Need
from trmq.client.core.instance import Instance
from trmq.client.core.unsupported import Unsupported
from trmq.client.values.messages import Message
from trmq.message import DELAY, TIMER_DELAY_MS, TIMER_DELIVER_MS, TRAN_MSG, decode_properties
from trmq.wire.transaction import RELEASED, renamed


def need_of(message: Message, now_ms: int) -> Need | None:
    """Return the ability that a broker needs for this message.

    None if every broker treats the message rightly: it has a delay level, or is due already.
    """
    if message.lite:
        return Need.LITE
    properties = renamed(decode_properties(message.properties), RELEASED)
    has_timer = int(properties.get(TIMER_DELAY_MS, 0)) > 0 or int(properties.get(TIMER_DELIVER_MS, 0)) > now_ms
    if TRAN_MSG in properties:
        return Need.HELD_DELAY if has_timer or DELAY in properties else None
    return Need.TIMER if has_timer else None


async def refusal_at(instance: Instance, message: Message, broker_name: str, address: str, timeout: float) -> Unsupported | None:
    """The error if the group's master at `address` must not get the message. Raises like `Abilities.refusal`."""
    if (need := need_of(message, instance.host.wall_ms())) is None:
        return None
    return await instance.feature(Abilities).refusal(need, address, name=broker_name, timeout=timeout)
