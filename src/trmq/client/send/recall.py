"""`producer.recall()`: cancels a message that was sent with `delay` or `deliver_at`.

Source: `DefaultMQProducerImpl#recallMessage`; ref:features#2.4.
"""

from __future__ import annotations

import trio

from trmq.client.core.unsupported import UPGRADE
from trmq.client.send.sender import Sender
from trmq.client.values.messages import SendResult
from trmq.errors import ConnectionLost, MessageIllegal, RemoteRefused, RequestTimeout, RouteNotFound
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.recall import RecallHandle

NOT_THE_MASTER = (ResponseCode.SLAVE_NOT_AVAILABLE, ResponseCode.SERVICE_NOT_AVAILABLE)
AGAIN_S = 0.5
SWITCHED_OFF = "recall failed, operation is forbidden"
"""Apache's broker says so by default."""


async def recall_message(sender: Sender, sent: SendResult | str, timeout: float | None) -> str:
    text = sent.recall_handle if isinstance(sent, SendResult) else sent
    if not text or (handle := RecallHandle.decode(text)) is None:
        rule = "only a send with a `delay` or a `deliver_at` in the future gets one"
        raise MessageIllegal(
            f"{text!r} is not a recall handle: {rule}; if the send had one of these and the broker is Apache's before 5.3.2, {UPGRADE}"
        )
    deadline = trio.current_time() + (sender.timeout if timeout is None else timeout)
    with sender.in_use(f"recall of {handle.unique_key}"):
        while True:
            try:
                await _ask_master(sender, handle, text, deadline - trio.current_time())
                return handle.unique_key
            except (ConnectionLost, RequestTimeout, RouteNotFound, RemoteRefused) as error:
                if isinstance(error, RemoteRefused) and error.remark == SWITCHED_OFF:
                    error.args = (f"{error}; set recallMessageEnable=true at broker {handle.broker_name}",)
                if (isinstance(error, RemoteRefused) and error.code not in NOT_THE_MASTER) or trio.current_time() + 2 * AGAIN_S > deadline:
                    raise
            sender.instance.refresh_soon(handle.topic)
            await trio.sleep(AGAIN_S)


async def _ask_master(sender: Sender, handle: RecallHandle, text: str, timeout: float) -> None:
    route = sender.instance.known_route(handle.topic) or await sender.routes.search(handle.topic, timeout)
    address = route.address(handle.broker_name)
    if address is None:
        raise ConnectionLost(f"the message is at {handle.broker_name}, which has no master now: recall it later", definite=True)
    fields = {"producerGroup": sender.group, "topic": handle.topic, "recallHandle": text, "bname": handle.broker_name}
    await sender.instance.ask(address, RequestCode.RECALL_MESSAGE, fields, timeout=timeout)
