"""`RateReports`: a slave tells its master what it has delivered to limited consumer groups, so that both share each group's rate.

The master charges these messages to its own count, and answers when the group's next turn at this slave is due. No delivery waits for an
answer. So a slave gives the whole rate while its master is out of reach, or is Apache's or of an earlier release.

Upholds P-RATE-1.
"""

from __future__ import annotations

import logging
from collections import Counter

import trio

from trmq.broker.membership.copies.table_source import TABLE_S, TableSource
from trmq.broker.services.clients.throttles import Throttles
from trmq.errors import DiskFailed, TrmqError
from trmq.runtime.signals import Signal
from trmq.wire.codes import RequestCode, ResponseCode, is_unknown_request
from trmq.wire.headers.replica import ChargeRateResponse

logger = logging.getLogger("trmq.replica")

LATE_S = 1.0
"""If a report takes longer than this, the deliveries that wait for their report are forgotten."""


class RateReports:
    """Reports a slave's deliveries, one request at a time, during one round. `source` sends the requests to the master."""

    def __init__(self, throttles: Throttles, source: TableSource) -> None:
        self._throttles = throttles
        self._source = source
        self._unreported = Counter[tuple[str, int]]()
        """The number of messages, by consumer group and by its rate at their delivery."""
        self._due = Signal()
        self._unsupported_link: int | None = None
        """The `TableSource.link` whose master does not know the request."""

    async def run(self) -> None:
        """Report each delivery until cancelled."""
        self._throttles.on_delivered = self._note
        try:
            while True:
                await self._due.wait()
                while self._unreported:
                    await self._report_oldest()
        finally:
            self._throttles.on_delivered = None

    def _note(self, group: str, rate: int, messages: int) -> None:
        if not self._source.is_apache and self._source.link != self._unsupported_link:
            self._unreported[group, rate] += messages
            self._due.set()

    async def _report_oldest(self) -> None:
        """Report the group that has waited longest. A report that fails is not repeated."""
        group, rate = next(iter(self._unreported))
        messages = self._unreported.pop((group, rate))
        began = trio.current_time()
        try:
            await self._send(group, rate, messages)
        except DiskFailed:
            raise
        except (TrmqError, OSError) as error:
            logger.debug("the deliveries to consumer group %s were not reported to the master: %s", group, error)
        # The master was paused, for example. If it charged all deliveries of that time now, the group would get nothing for as long again.
        if trio.current_time() > began + LATE_S:
            self._unreported.clear()

    async def _send(self, group: str, rate: int, messages: int) -> None:
        """Send one report, and delay the group's next turn as the master says. Raises `TrmqError`."""
        link = self._source.link
        fields = {"consumerGroup": group, "rate": str(rate), "messages": str(messages)}
        # With a short timeout, many reports would pile up in the socket of a paused master.
        answer = await self._source.request(RequestCode.TRMQ_CHARGE_RATE, fields, TABLE_S)
        if is_unknown_request(answer.code, answer.remark):
            self._unsupported_link = link
        elif answer.code == ResponseCode.SUCCESS:
            wait_s = answer.header(ChargeRateResponse).wait_ms / 1000
            if (throttle := self._throttles.with_rate(group, rate)) is not None:
                throttle.delay_turn(wait_s)
