"""`ReceivePlan`: what the receives with the same request have in common at one broker group."""

from __future__ import annotations

import msgspec

from trmq.wire.bodies.client import SubscriptionData
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.headers.pop import PopMessage

from .receive_request import ReceiveRequest


class ReceivePlan(msgspec.Struct, frozen=True, eq=False, gc=False):
    """It is valid while `group` and `subscription` are the current objects. It holds no right and no route: each call checks those."""

    request: ReceiveRequest
    broker: str
    group: SubscriptionGroupConfig
    subscription: SubscriptionData
    header: PopMessage
    """Each pop gets a copy, with its own poll time and attempt id."""
    is_lite: bool
    retries_max: int
    """The endpoint makes a dead letter of a message with more retries."""
