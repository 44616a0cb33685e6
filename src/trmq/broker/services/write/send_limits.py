"""The rate limits for sends, of topics and of users. A send above one is refused with FLOW_CONTROL, and nothing of it is stored.

Only the requests of producers come here. So the broker's own writes are never refused: retries, due timers, and commits of transactions.
Upholds P-RATE-3.
"""

from __future__ import annotations

import math

import attrs
import trio

from trmq.broker.services.access.guard import Guard
from trmq.broker.services.access.users import UserTable
from trmq.broker.tables.topics import TopicTable
from trmq.common.bucket import Bucket
from trmq.errors import RemoteProtocolError
from trmq.message import RETRY_PREFIX, TRACE_TOPIC
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.limits import MOVED, SEND_RATE, SENDER, number_of

BURST_S = 1.0
"""A producer may send the messages of a second at once."""
SINGLES_SHARE = 0.5
"""The share of the rate that single messages get while a large batch is being paid for. The rest pays for the batch."""
REPLIES = frozenset({RequestCode.SEND_REPLY_MESSAGE, RequestCode.SEND_REPLY_MESSAGE_V2})
SWEEP_MIN = 64


@attrs.define
class Meter:
    """The rate limit of one topic or user.

    A batch of any size passes if the bucket is open. The bucket then stays closed until the rate has *paid* for the batch.
    """

    bucket: Bucket
    refused: int = 0
    single_at: float = math.inf
    """While a batch above the burst is being paid for: when the next single message may pass. Without this, one large batch would shut out
    all senders of single messages."""

    def is_open(self, now: float, *, is_batch: bool) -> bool:
        return self.bucket.open_at <= now or (self.single_at <= now and not is_batch)

    def take_one(self, now: float) -> None:
        """Charge one message. If it has passed a closed bucket, set the time for the next single message."""
        is_paid = self.bucket.open_at <= now
        self.single_at = math.inf if is_paid else max(self.single_at, now - BURST_S) + 1 / (SINGLES_SHARE * self.bucket.rate)
        self.bucket.take(1, now)

    def take_rest_of_batch(self, messages: int, now: float) -> None:
        """Charge all messages of a batch but the first, which `take_one` has charged."""
        self.bucket.take(messages - 1, now)
        if messages > self.bucket.rate * BURST_S:
            self.single_at = now + 1 / (SINGLES_SHARE * self.bucket.rate)


class SendLimits:
    """Checks sends against the rates of their topic and their user. A `Meter` is created at the first send that needs it."""

    def __init__(self, topics: TopicTable, users: UserTable, guard: Guard) -> None:
        self._topics = topics
        self._users = users
        self._guard = guard
        self._meters: dict[tuple[str, str], Meter] = {}  # by "topic" or "user", and name
        self._sweep_at = SWEEP_MIN

    def limited_sender(self, command: Command) -> str | None:
        """The user whose rate this send counts for, if that user has one."""
        if not self._users.send_rates or (caller := self._guard.caller(command)) is None:
            return None
        name = command.ext.get(SENDER, caller.user.name) if caller.user.is_super else caller.user.name
        return name if name in self._users.send_rates else None

    def admit(self, command: Command, topic: str, *, is_batch: bool) -> None:
        """Count one message against the limits of its user and its topic.

        Raises `RemoteProtocolError` if one of them is exceeded. The message then counts for neither.
        """
        meters = self._meters_of(command, topic)
        now = trio.current_time()
        for (kind, name), meter in meters.items():
            if not meter.is_open(now, is_batch=is_batch):
                meter.refused += 1
                cause = f"{kind} {name} is limited to {meter.bucket.rate} messages a second at this broker group"
                raise RemoteProtocolError(f"{cause}: send it again later, or see `trmq {kind} limit`", ResponseCode.FLOW_CONTROL)
        for meter in meters.values():
            meter.take_one(now)

    def count_batch(self, command: Command, topic: str, messages: int) -> None:
        """Count the rest of a batch. `admit` has counted its first message."""
        for meter in self._meters_of(command, topic).values() if self._meters else ():
            meter.take_rest_of_batch(messages, trio.current_time())

    def refused(self, kind: str, name: str) -> int:
        """How many sends the limit of this topic or user has refused. `kind` is "topic" or "user"."""
        return 0 if (meter := self._meters.get((kind, name))) is None else meter.refused

    def _rate(self, kind: str, name: str) -> int:
        """The messages per second that a topic or user may send. 0 means no limit."""
        if kind == "user":
            return self._users.send_rates.get(name, 0)
        return 0 if (config := self._topics.get(name)) is None else number_of(config.attributes, SEND_RATE)

    def _meters_of(self, command: Command, topic: str) -> dict[tuple[str, str], Meter]:
        """The meters that a send counts for, by kind and name.

        Sends that are no new work have none: a reply, a Super user's copy for a drain, and a send to a retry topic, which a consumer makes
        if its send-back fails. A trace does not count for its user.
        """
        found: dict[tuple[str, str], Meter] = {}
        is_moved = MOVED in command.ext and self._guard.may_do_everything(command)
        if topic.startswith(RETRY_PREFIX) or command.code in REPLIES or is_moved:
            return found
        sender = None if topic == TRACE_TOPIC else self.limited_sender(command)
        for key in ("user", sender or ""), ("topic", topic):
            if rate := self._rate(*key):
                meter = found[key] = self._meters.get(key) or self._add(key, rate)
                meter.bucket.set_rate(rate, trio.current_time())
        return found

    def _add(self, key: tuple[str, str], rate: int) -> Meter:
        # Drop the meters of topics and users that were deleted, or have no limit any more.
        if len(self._meters) >= self._sweep_at:
            self._meters = {known: meter for known, meter in self._meters.items() if self._rate(*known)}
            self._sweep_at = SWEEP_MIN + 2 * len(self._meters)
        meter = self._meters[key] = Meter(Bucket(rate, BURST_S))
        return meter
