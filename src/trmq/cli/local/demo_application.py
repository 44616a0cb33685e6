"""`PlainSender`: the application of `trmq demo failover`. It sends as Apache's Java client does with its defaults.

It reads its route every 30 s, hears no notice of a new master, and gives each send three tries within 3 s.
"""

from __future__ import annotations

import math
from contextlib import suppress

import attrs
import trio

from trmq.client.core.calls import call
from trmq.common.client_times import ROUTE_POLL_S, TIMEOUT_S
from trmq.errors import TrmqError
from trmq.message import AUTO_CREATE_TOPIC
from trmq.remoting import RemotingClient
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import TopicRouteData
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.send import SendMessageV2

TOPIC = "demo-application"
TRIES = 3
PAUSE_S = 0.02
SEND = SendMessageV2("application", TOPIC, AUTO_CREATE_TOPIC, 1, queue_id=0, sys_flag=0, born_timestamp=0, flag=0, properties="")


@attrs.define
class PlainSender:
    name_server: str
    sent: int = 0
    failed: int = 0
    _master: str = ""
    _poll_at: float = -math.inf

    async def run(self, remoting: RemotingClient, stop: trio.Event) -> None:
        while not stop.is_set():
            if trio.current_time() >= self._poll_at or not self._master:
                await self._poll(remoting)
            acked = await self._send(remoting)
            if not acked:
                self.failed += 1
            self.sent += 1
            await trio.sleep(PAUSE_S)

    async def _poll(self, remoting: RemotingClient) -> None:
        self._poll_at = trio.current_time() + ROUTE_POLL_S
        with suppress(TrmqError):
            answer = await call(
                remoting,
                address=self.name_server,
                code=RequestCode.GET_ROUTEINFO_BY_TOPIC,
                fields={"topic": TOPIC},
                body=b"",
                timeout=TIMEOUT_S,
            )
            self._master = decode_body(answer.body, TopicRouteData).broker_datas[0].broker_addrs.get(0, "")

    async def _send(self, remoting: RemotingClient) -> bool:
        with trio.move_on_after(TIMEOUT_S):
            for _ in range(TRIES):
                with suppress(TrmqError):
                    answer = await remoting.request(self._master, RequestCode.SEND_MESSAGE_V2, SEND, b"order", timeout=TIMEOUT_S)
                    if answer.code == ResponseCode.SUCCESS:
                        return True
        return False
