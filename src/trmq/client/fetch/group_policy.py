"""`GroupPolicy`: the retry policy of a consumer's group, as its brokers store it.

Apache's broker stores the policy but does not apply it. So a consumer reads it, and asks for the matching delay.
"""

from __future__ import annotations

from contextlib import suppress
from math import inf

import trio

from trmq.client.core.calls import SOON
from trmq.client.core.instance import Instance
from trmq.errors import TrmqError
from trmq.message import MessageQueue
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode
from trmq.wire.retry_policy import policy_delay_ms

FRESH_S = 30.0
DEFAULTS = SubscriptionGroupConfig("")


class GroupPolicy:
    """Fetches and keeps the group's retry policy.

    It asks when a message has failed, at most once in `FRESH_S`. If the broker does not answer, the last known policy stays.
    """

    def __init__(self, instance: Instance, group: str) -> None:
        self._instance = instance
        self._group = group
        self._config = DEFAULTS
        self._asked_at = -inf
        self._asking = trio.Lock()

    async def delay_ms(self, queue: MessageQueue, reconsume_times: int) -> int | None:
        """The delay for a failed message of `queue`. None if the group has no policy of its own."""
        if self._is_old():
            async with self._asking:
                await self._refresh(queue)
        return policy_delay_ms(self._config.group_retry_policy, reconsume_times)

    @property
    def orderly_limit(self) -> int | None:
        """The retries of an orderly consumer. None if `delay_ms` has to ask first, or if the group has the default number.

        With the default of 16 and a try each second, a short outage of a database would make dead letters, and so break the order."""
        limit = self._config.retry_max_times
        return None if limit == DEFAULTS.retry_max_times or self._is_old() else limit

    def _is_old(self) -> bool:
        return trio.current_time() >= self._asked_at + FRESH_S

    async def _refresh(self, queue: MessageQueue) -> None:
        address = self._instance.live_master(queue.topic, self._instance.home(queue))
        if self._is_old() and address is not None:
            with suppress(TrmqError):
                answer = await self._instance.ask(address, RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG, {"group": self._group}, timeout=SOON)
                self._config = decode_body(answer.body, SubscriptionGroupConfig)
            self._asked_at = trio.current_time()
