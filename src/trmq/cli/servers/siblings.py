"""A topic that a send creates in one group of `trmq serve --groups` is created in all of them.

Otherwise it would stay on the brokers that got a send before the producer's next query for the route. The broker writes a line to its
standard output, and the supervisor copies it to the standard input of the others. These pipes need no certificate, user or admin port.

    created TOPIC QUEUES PERM SYSFLAG
"""

from __future__ import annotations

import os
import sys
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING

import trio

from trmq.message import DLQ_PREFIX, RETRY_PREFIX
from trmq.runtime.signals import Signal

if TYPE_CHECKING:
    from trmq.broker.state import BrokerState
    from trmq.wire.bodies.route import TopicConfig

CREATED = "created "


class Siblings:
    """A supervised broker's end of the pipes. The supervisor writes only after the boot line."""

    def __init__(self) -> None:
        self._broker: BrokerState | None = None
        self._rest = b""
        self._unsent: deque[bytes] = deque()
        self._due = Signal()

    async def serve(self, broker: BrokerState) -> None:
        self._broker, broker.topics.on_first_send = broker, self._created
        with suppress(BrokenPipeError):  # the supervisor is gone, so this broker is about to stop
            while True:
                await self._due.wait()
                while self._unsent:
                    await trio.lowlevel.wait_writable(sys.stdout.fileno())  # then a line this short is written whole and at once
                    os.write(sys.stdout.fileno(), self._unsent.popleft())

    def _created(self, topic: TopicConfig) -> None:
        if not topic.topic_name.startswith((RETRY_PREFIX, DLQ_PREFIX)):  # each broker makes these when it needs them
            self._unsent.append(f"{CREATED}{topic.topic_name} {topic.write_queue_nums} {topic.perm} {topic.topic_sys_flag}\n".encode())
            self._due.set()

    def received(self, data: bytes) -> None:
        """Create the topics that this broker lacks. One that it has stays as it is."""
        *lines, self._rest = (self._rest + data).split(b"\n")
        broker = self._broker
        for line in lines:
            _, topic, *numbers = line.decode().split()
            if broker is not None and not broker.is_slave and broker.config.auto_create_topic_enable and not broker.topics.full:
                broker.topics.create(topic, *map(int, numbers))
