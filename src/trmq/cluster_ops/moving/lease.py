"""`Lease`: lets one command at a time copy from a broker group. Two could both find that a message has no copy yet.

It is a queue lock at the group's master, as orderly consumers take them. The lock of a killed command ends after a minute.
"""

from __future__ import annotations

from contextlib import suppress
from math import inf

import trio

from trmq.errors import RemoteRefused, RequestTimeout, TrmqError
from trmq.message import BENCHMARK_TOPIC
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.client import LockBatchRequestBody, LockBatchResponseBody, WireQueue
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.names import SYSTEM_GROUP_PREFIX

from .broker_group import BrokerGroup

DRAIN_GROUP = SYSTEM_GROUP_PREFIX + "TRMQ_DRAIN"
RENEW_S = 1.0
RELEASE_S = 1.0
SAFE_S = 45.0
"""After so long without a renewal, another command may have had the lock meanwhile."""


class Lease:
    """A queue lock at the source's master, which stands for the right to copy. Only `hold` takes it, and `aclose` releases it."""

    def __init__(self, source: BrokerGroup, holder: str) -> None:
        self._source = source
        self._renewed_at = -inf
        self._body = encode_body(LockBatchRequestBody(DRAIN_GROUP, holder, [WireQueue(source.name, 0, BENCHMARK_TOPIC)]))

    async def hold(self) -> None:
        """Take or renew the lease.

        Call it before the search for a copy, and again before the copy. Raises `RemoteRefused` while another command has the lease.
        """
        if (now := trio.current_time()) < self._renewed_at + RENEW_S:
            return
        if -inf < self._renewed_at < now - SAFE_S:
            raise RequestTimeout(
                f"the drain of {self._source.name} was stalled for too long, so it checks again which messages it has copied"
            )
        answer = await self._source.ask(RequestCode.LOCK_BATCH_MQ, {}, self._body)
        if not decode_body(answer.body, LockBatchResponseBody).lock_ok_mq_set:
            remark = f"another drain of {self._source.name} is moving messages, or was killed less than a minute ago"
            raise RemoteRefused(ResponseCode.SYSTEM_BUSY, remark)
        self._renewed_at = now

    async def aclose(self) -> None:
        if self._renewed_at > -inf:
            with trio.move_on_after(RELEASE_S, shield=True), suppress(TrmqError):
                await self._source.ask(RequestCode.UNLOCK_BATCH_MQ, {}, self._body)
