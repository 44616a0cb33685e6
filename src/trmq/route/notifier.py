"""Tells the members of a broker group that its lowest broker id has changed (request 905). A notice may be lost."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterable

import trio

from trmq.errors import TrmqError
from trmq.host import Host
from trmq.remoting import Limits, RemotingClient
from trmq.runtime.signals import Signal
from trmq.wire.codes import RequestCode
from trmq.wire.headers import route as headers

from .values import Notice

log = logging.getLogger(__name__)

NOTICE_TIMEOUT_S = 0.3
NOTICES_MAX = 10_000
NOTICE_LIMITS = Limits(frame_bytes_max=4096, outbox_bytes_max=64 * 1024)
"""The limits of the connections for notices. They are low, because any peer may register an address, and no budget counts the connections
to it. A real broker sends nothing on them."""


class Notifier:
    def __init__(self, host: Host) -> None:
        self._host = host
        self._notices: deque[Notice] = deque(maxlen=NOTICES_MAX)
        self._notices_came = Signal()

    def tell(self, notices: Iterable[Notice]) -> None:
        """Queue notices for `run`. Beyond `NOTICES_MAX`, the oldest are dropped."""
        self._notices += notices
        if self._notices:
            self._notices_came.set()

    async def run(self) -> None:
        """Send the notices until cancelled."""
        async with trio.open_nursery() as nursery:
            client = RemotingClient(self._host, nursery, limits=NOTICE_LIMITS)
            while True:
                await self._notices_came.wait()
                while self._notices:
                    notice = self._notices.popleft()
                    fields = headers.NotifyMinBrokerIdChange(
                        min_broker_id=notice.min_broker_id,
                        min_broker_addr=notice.min_broker_address,
                        offline_broker_addr=notice.offline_address,
                        ha_broker_addr=notice.ha_address,
                    )
                    for address in notice.recipients:
                        nursery.start_soon(_notify, client, address, fields)
                        await trio.lowlevel.checkpoint()


async def _notify(client: RemotingClient, address: str, fields: headers.NotifyMinBrokerIdChange) -> None:
    with trio.move_on_after(NOTICE_TIMEOUT_S):
        try:
            await client.oneway(address, RequestCode.NOTIFY_MIN_BROKER_ID_CHANGE, fields)
        except TrmqError as error:
            log.info("broker at %s could not be told that the lowest broker id in its broker group has changed: %s", address, error)
