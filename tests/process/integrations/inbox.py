"""Collects what a consumer of kombu receives."""

from __future__ import annotations

from typing import Any

from kombu import Connection, Exchange, Queue

from process.integrations.programs import PATIENCE

JOBS = Queue("jobs.urgent", Exchange("jobs"), routing_key="urgent")


class Inbox:
    def __init__(self, connection: Connection, queue: Queue = JOBS, **options: Any) -> None:
        self._connection, self._messages = connection, []
        self.consumer = connection.Consumer([queue], on_message=self._messages.append, **options)
        self.consumer.consume()

    def next(self, timeout: float = PATIENCE) -> Any:
        self._connection.drain_events(timeout=timeout)
        return self._messages.pop()
