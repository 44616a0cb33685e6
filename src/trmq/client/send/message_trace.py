"""`MessageTrace`: writes a client's sends and deliveries to the trace topic, where `mqadmin` and the dashboard find them.

The records are collected, and one task sends them. A trace must not delay or fail the application, so records are dropped when the buffer
is full or a send fails. Source: `AsyncTraceDispatcher`, `SendMessageTraceHookImpl`, `ConsumeMessageTraceHookImpl`.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable

import trio

from trmq.client.core.instance import Instance
from trmq.client.values.delivery import Delivery
from trmq.client.values.messages import SendStatus, make_message
from trmq.client.values.namespace import short_name
from trmq.errors import TrmqError
from trmq.message import KEYS, MSG_REGION, TAGS, TRACE_ON, TRAN_MSG, UNIQ_KEY, decode_properties
from trmq.runtime.signals import Signal
from trmq.wire.batch import decode_batch
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.trace import CONSUMED, DELAYED, FAILED, HALF, NORMAL, encode_trace

from .sender import Send, Sender

logger = logging.getLogger("trmq.client")

GROUP = "_INNER_TRACE_PRODUCER"
LINGER_S = 0.5
"""How long records are collected before they are sent."""
BUFFER_CHARS_MAX = 16 << 20
BODY_CHARS_MAX = 128 << 10
"""A trace message takes no further record when its body has this size."""

# The limits for the keys of one trace message. A broker of 0.3 takes no more keys. They must also fit into the message's properties,
# even at four bytes a character.
KEYS_MAX = 1_000
KEY_CHARS_MAX = 6_000


class MessageTrace:
    """Collects the trace records of one client, and sends them to `topic`. Messages of that topic itself are not traced."""

    def __init__(self, instance: Instance, topic: str) -> None:
        self._instance = instance
        self._topic = topic
        self._sender = Sender(instance, GROUP)
        self._records: deque[tuple[str, list[str]]] = deque()
        """The unsent records, each with the message keys by which a query finds it."""
        self._chars = 0
        self._due = Signal()
        self._sending = trio.Lock()
        self._warned = False
        instance.nursery.start_soon(self._run)

    def sent(self, group: str, send: Send, address: str, answer: Command, began: float) -> None:
        """Trace a send that a broker has stored. Each message of a batch gets a record."""
        message = send.message
        result = send.stored
        if result is None or answer.ext.get(TRACE_ON) == "false" or message.topic == self._topic:
            return
        parts: list[tuple[str | bytes, int]] = [(message.properties, len(message.body))]
        if send.code == RequestCode.SEND_BATCH_MESSAGE:
            parts = [(properties, len(body)) for _, body, properties in decode_batch(message.body)]
        cost_ms = int((trio.current_time() - began) * 1000)
        places = iter(result.offset_message_id.split(","))
        for text, size in parts:
            properties = decode_properties(text)
            self._add(
                "Pub",
                properties.get(UNIQ_KEY, message.unique_key),
                properties.get(KEYS),
                group,
                time_ms=self._instance.host.wall_ms() - cost_ms,
                region=answer.ext.get(MSG_REGION),
                topic=short_name(self._instance.namespace, message.topic),
                tag=properties.get(TAGS),
                store_host=address,
                body_size=size,
                cost_ms=cost_ms,
                message_type=HALF if TRAN_MSG in properties else DELAYED if message.delayed else NORMAL,
                offset_message_id=next(places, None),
                success=result.status is SendStatus.SEND_OK,
            )

    def take(self, group: str, take: Callable[[], Delivery | None]) -> Delivery | None:
        """Call `take` and return its message, which the application gets now. Trace the start of that delivery."""
        message = take()
        if message is not None and message.properties.get(TRACE_ON) != "false" and message.queue.topic != self._topic:
            request_id = self._instance.new_key()
            now_ms = self._instance.host.wall_ms()
            message.traced = request_id, now_ms
            about = {"region": message.properties.get(MSG_REGION), "reconsume_times": message.reconsume_times}
            self._add("SubBefore", message.message_id, message.properties.get(KEYS), group, request_id=request_id, time_ms=now_ms, **about)
        return message

    def handled(self, group: str, message: Delivery, *, success: bool) -> None:
        """Trace the end of a delivery, if its start was traced."""
        if (traced := getattr(message, "traced", None)) is not None:
            request_id, began_ms = traced
            now_ms = self._instance.host.wall_ms()
            about = {"cost_ms": max(0, now_ms - began_ms), "success": success, "outcome": CONSUMED if success else FAILED}
            self._add("SubAfter", message.message_id, message.properties.get(KEYS), group, request_id=request_id, time_ms=now_ms, **about)

    def _add(self, kind: str, message_id: str, keys: str | None, group: str, **values: object) -> None:
        record = encode_trace(kind, message_id=message_id, keys=keys, group=short_name(self._instance.namespace, group), **values)
        if self._chars + len(record) > BUFFER_CHARS_MAX:
            self._dropped("they are produced faster than the brokers accept them")
            return
        self._chars += len(record)
        self._records.append((record, f"{message_id} {keys or ''}"[: KEY_CHARS_MAX // 2].replace("\x01", " ").split()[: KEYS_MAX // 2]))
        self._due.set()

    def _dropped(self, reason: object) -> None:
        level = logging.DEBUG if self._warned else logging.WARNING
        logger.log(
            level, "records for the trace topic %s are dropped: %s; the traced messages themselves are not affected", self._topic, reason
        )
        self._warned = True

    async def _run(self) -> None:
        while True:
            await self._due.wait()
            await trio.sleep(LINGER_S)
            self._due.clear()
            await self.flush()

    async def flush(self) -> None:
        """Send all collected records. If one send fails, the remaining records are dropped too."""
        async with self._sending:
            while self._records:
                body, keys = self._next_body()
                try:
                    await self._sender.send(make_message(self._topic, body, self._instance.new_key(), keys=keys))
                except TrmqError as error:
                    self._records.clear()  # or a closing client would wait for each of these sends
                    self._chars = 0
                    self._dropped(f"{error}; set traceTopicEnable=true on a broker, or create the topic")

    def _next_body(self) -> tuple[str, list[str]]:
        """Take the oldest records from the buffer, and return the body and the keys of one trace message.

        It stops at half of each limit for keys. `_add` cuts a record's keys to the other half, so the last record always fits.
        """
        records: list[str] = []
        keys: dict[str, None] = {}
        chars = key_chars = 0
        while self._records and chars < BODY_CHARS_MAX and key_chars < KEY_CHARS_MAX // 2 and len(keys) < KEYS_MAX // 2:
            record, own = self._records.popleft()
            records.append(record)
            chars += len(record)
            key_chars += sum(len(key) + 1 for key in own if key not in keys)
            keys |= dict.fromkeys(own)
        self._chars -= chars
        return "".join(records), list(keys)
