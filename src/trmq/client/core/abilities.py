"""`Abilities`: asks a broker what it is, before a request that it would accept and then get wrong.

Apache's brokers ignore a property or a setting that they do not know. So at release 4, a message with a `delay` would arrive at once. Only
the first such request for a broker group costs a question, and an ordinary request costs none.
"""

from __future__ import annotations

from enum import Enum

from trmq.errors import ConnectionLost, RequestTimeout
from trmq.wire.codes import (
    VERSION_5,
    VERSION_LITE,
    VERSION_PRIORITIES,
    VERSION_RESET_IN_BROKER,
    VERSION_RESET_IN_BROKER_BY_DEFAULT,
    RequestCode,
    ResponseCode,
    is_denied,
)
from trmq.wire.command import Command
from trmq.wire.signature import NONCE

from .calls import API_TIMEOUT, properties_of
from .heartbeats import without_groups
from .instance import Instance
from .unsupported import UPGRADE, Unsupported, is_before

KEY_OF_TRMQ = "requestBodyBytesMax"
"""Each release of trmq's broker has this key, and Apache's has not."""
STOP_THEM = "stop them first, or use RocketMQ 5.2 or newer with useServerSideResetOffset=true"


class Need(Enum):
    """What a request needs of its broker. The value is the error text for a broker that lacks it, after the broker's name."""

    TIMER = f"is older than RocketMQ 5 and would ignore `delay` and `deliver_at`: give a `delay_level` instead, or {UPGRADE}"
    LITE = f"is older than RocketMQ 5.5 and would ignore the `lite_topic`: give a `sharding_key` instead, or {UPGRADE}"
    HELD_DELAY = "is Apache's and would ignore the delay of a transaction: send the delayed message outside of one, or use trmq's broker"
    SETTINGS = (
        "is older than RocketMQ 5 and would ignore `attributes` and `retry_delays`, a topic's `order` and a group's "
        f"`consumeMessageOrderly`: leave them out, or {UPGRADE}"
    )
    PRIORITY_SETTINGS = f"is older than RocketMQ 5.4 and has no priority topics and no attributes of groups: leave them out, or {UPGRADE}"
    LITE_SETTINGS = f"is older than RocketMQ 5.5 and has no settings for lite topics: leave them out, or {UPGRADE}"
    MOVE_ONLINE = f"does not show that it can reset running consumers to given offsets: {STOP_THEM}"


SINCE = {
    Need.TIMER: VERSION_5,
    Need.SETTINGS: VERSION_5,
    Need.PRIORITY_SETTINGS: VERSION_PRIORITIES,
    Need.LITE: VERSION_LITE,
    Need.LITE_SETTINGS: VERSION_LITE,
}
"""The first version that meets a need. For the other needs, the version does not tell."""


class Abilities:
    """Checks the needs of one client's requests. It remembers only what a broker can do, so an upgrade counts at once."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._shown: set[tuple[str, Need]] = set()

    async def refusal(self, need: Need, address: str, *, name: str = "", timeout: float = API_TIMEOUT) -> Unsupported | None:
        """The error if the broker at `address` lacks the need. With the `name` of its group, a success counts for later masters too.

        Raises `ConnectionLost` or `RequestTimeout`. Both are definite, because the request that has the need is not sent yet."""
        broker = name or address
        if (broker, need) in self._shown or name in self._instance.health.elects:  # trmq's brokers have all these abilities
            return None
        if not address:
            raise ConnectionLost(f"broker {broker!r} has no master now", definite=True)
        try:
            is_able = await self._ask(address, need, timeout)
        except (ConnectionLost, RequestTimeout) as error:
            raise type(error)(str(error), definite=True) from error
        if not is_able:
            return Unsupported(None, f"broker {broker} {need.value}")
        if need is not Need.MOVE_ONLINE:  # that one depends on a setting, which an operator can change at any time
            self._shown.add((broker, need))
        return None

    async def require(self, need: Need, addresses: list[str]) -> None:
        """Raises `Unsupported` if one of these brokers lacks the need, and otherwise like `refusal`."""
        for address in addresses:
            if address not in self._instance.proxied and (refusal := await self.refusal(need, address)) is not None:
                raise refusal

    async def hides_way_of_reset(self, address: str) -> bool:
        """Whether the broker has `MOVE_ONLINE` by default, but does not show this user whether that is switched off."""
        answer = await self._instance.remoting.request(address, RequestCode.GET_BROKER_CONFIG, timeout=API_TIMEOUT)
        return is_denied(answer.code, answer.remark) and answer.version >= VERSION_RESET_IN_BROKER_BY_DEFAULT

    async def leaves_reset_to_consumers(self, address: str) -> bool:
        """Whether the broker shows that it lacks `MOVE_ONLINE`. For a reset, it then only tells the group's consumers their new offsets."""
        if await self.refusal(Need.MOVE_ONLINE, address) is None:
            return False
        answer = await self._instance.remoting.request(address, RequestCode.GET_BROKER_CONFIG, timeout=API_TIMEOUT)
        return answer.code == ResponseCode.SUCCESS or is_before(answer, VERSION_RESET_IN_BROKER)

    async def version(self, address: str, timeout: float = API_TIMEOUT) -> int:
        """The broker's version. The question needs no right."""
        return (await self._empty_heartbeat(address, timeout)).version

    async def _empty_heartbeat(self, address: str, timeout: float) -> Command:
        no_groups = without_groups(self._instance.client_id)
        return await self._instance.remoting.request(address, RequestCode.HEART_BEAT, {}, no_groups, timeout=timeout)

    async def _ask(self, address: str, need: Need, timeout: float) -> bool:
        """Ask the broker whether it meets the need. Even a refusal has the broker's version."""
        if need in SINCE:
            return not is_before(await self._empty_heartbeat(address, timeout), SINCE[need])
        remoting = self._instance.remoting
        if NONCE in (await remoting.request(address, RequestCode.TRMQ_NONCE, timeout=timeout)).ext:
            return True
        # Before 0.3.0, only a broker with users gives a nonce. One without shows its configuration to everybody.
        answer = await remoting.request(address, RequestCode.GET_BROKER_CONFIG, timeout=timeout)
        return KEY_OF_TRMQ in properties_of(answer) or (need is Need.MOVE_ONLINE and _resets_in_broker(answer))


def _resets_in_broker(config: Command) -> bool:
    """Whether Apache's answer to GET_BROKER_CONFIG shows that it obeys the queue and the offset of a reset. A refusal does not.

    The key is false by default before 5.2. A broker before 5.1 lacks it, but still shows each key of its file.
    Source: `AdminBrokerProcessor#resetOffset`.
    """
    return config.version >= VERSION_RESET_IN_BROKER and properties_of(config).get("useServerSideResetOffset") == "true"
