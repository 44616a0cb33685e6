"""A model of what a consumer may deliver, after the decisions that its callers have made."""

from __future__ import annotations

from collections import defaultdict

import attrs
import trio

import trmq
from trmq.message import RETRY_PREFIX

SHOWN = 60
"""The number of earlier events that a failure prints."""
SETTLED = 45.0
"""A queue may change its owner for this many seconds after a member joins or leaves."""
Place = tuple[trmq.MessageQueue, int]


class Broken(AssertionError):
    """The client broke a documented promise."""


@attrs.define
class Record:
    """The state of one stored message. `since`: the time of its last delivery."""

    state: str = "new"
    since: float = 0.0
    incarnation: int = 0


class Ledger:
    """The sent messages and their states."""

    def __init__(self, *, orderly: bool) -> None:
        self.orderly = orderly
        self.sent: dict[str, Place] = {}
        self.done: set[str] = set()
        self.records: defaultdict[Place, Record] = defaultdict(Record)
        self.changed_at = -1000.0
        """The time at which the last rebalance may have begun."""
        self.era = 0
        """The number of offset resets of the group."""
        self.log: list[str] = []

    def note(self, what: str) -> None:
        self.log.append(f"{trio.current_time():8.2f} {what}")

    def changes(self, what: str) -> None:
        self.note(what)
        self.changed_at = trio.current_time()

    def fail(self, what: str) -> None:
        self.note(f"BROKEN: {what}")
        raise Broken("\n".join([what, *self.log[-SHOWN:]]))

    def got(self, who: str, message: trmq.Delivery) -> int:
        """Record a delivery. Returns the number of resets so far."""
        record = self.records[message.queue, message.offset]
        self.note(f"{who} got {name_of(message)} ({record.state})")
        calm = record.since > self.changed_at + SETTLED
        if calm and record.state in ("in hand", "done"):
            self.fail(f"{name_of(message)} was {record.state}, and {who} gets it again")
        if calm and record.state == "failed" and not self.orderly:
            self.fail(f"{name_of(message)} was given back, and {who} gets it again from its old place")
        if self.orderly and trio.current_time() > self.changed_at + SETTLED:
            for (queue, offset), other in self.records.items():
                if queue == message.queue and offset < message.offset and other.state != "done" and other.since > self.changed_at + SETTLED:
                    self.fail(f"{who} gets {name_of(message)}, and {offset} is {other.state}")
        record.state, record.since = "in hand", trio.current_time()
        return self.era

    def decided(self, era: int, message: trmq.Delivery, state: str) -> None:
        if era != self.era:
            return
        self.note(f"{name_of(message)} {state}")
        record = self.records[message.queue, message.offset]
        record.state = state
        if state == "done":
            self.done.add(message.message_id)


def name_of(message: trmq.Delivery) -> str:
    retry = "retry/" if message.queue.topic.startswith(RETRY_PREFIX) else ""
    return f"{message.body.decode()}={retry}{message.queue.broker_name}{message.queue.queue_id}@{message.offset}"
