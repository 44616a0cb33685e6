"""Logs why a consumer gets no messages, at WARNING, and repeats each reason every ten minutes.

A waiting program raises no error, so the user would not see the reason otherwise. The health check shows the same reasons.
"""

from __future__ import annotations

import logging
from collections.abc import Collection

import trio

from trmq.client.values.delivery import Delivery
from trmq.client.values.process_queue import ProcessQueue
from trmq.message import RETRY_PREFIX, MessageQueue
from trmq.wire.codes import ResponseCode, usual_code
from trmq.wire.headers.pull import different_subscriptions

logger = logging.getLogger("trmq.client")

AGAIN = 600.0
"""Seconds before the same warning is logged again."""

# Seconds for which a reason counts in the health check. Each is longer than the time until the reason is seen again.
LASTS = 7.0
LASTS_A_ROUND = 25.0

UNDECIDED = 8.0
"""Warn when a full cache has had no pull and no delivery for this many seconds."""
HANGING = 900.0
"""Warn when all handlers are busy for this many seconds. It is the consume timeout of Java's client."""
REMEDIES = {
    int(ResponseCode.SUBSCRIPTION_PARSE_FAILED): "correct the filter",
    int(ResponseCode.NO_PERMISSION): "see consumeEnable and consumeBroadcastEnable of the group, perm of the topic, brokerPermission",
    int(ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST): "create it with 'trmq group create'",
    int(ResponseCode.TOPIC_NOT_EXIST): "it was deleted; create it with 'trmq topic create', or stop consuming it",
}
"""Advice for the refusals that last until an operator acts."""


class StallWarnings:
    """The reasons why one consumer gets no messages. The consumer reports each reason whenever it sees it."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._told: dict[str, float] = {}
        """The key of a reason -> when it may be logged again."""
        self._told_late = False
        self._current: dict[str, tuple[str, float]] = {}
        """Each reason, and until when it counts unless it is seen again."""
        self._taken: float | None = None
        """The time of the last delivery. None before the first `look`."""
        self._taken_by = 0.0
        """The time since which messages have waited without another delivery."""

    def current(self) -> list[str]:
        """The reasons that hold now."""
        now = trio.current_time()
        return [sentence for sentence, until in self._current.values() if now < until]

    def refused(self, topic: str, code: int, remark: str | None) -> None:
        """A broker refuses pulls of this topic."""
        code = usual_code(code, remark)
        if code in REMEDIES and not topic.startswith(RETRY_PREFIX):
            self._tell(f"{topic} {code}", f"group {self._group} gets no messages of topic {topic}: {remark}; {REMEDIES[code]}")
        elif remark and "filter message by" in remark:  # its code is SYSTEM_ERROR, like that of passing faults
            self._tell(f"{topic} {code}", f"group {self._group} gets no messages of topic {topic}: {remark}")

    def left_out(self, reason: str) -> None:
        """A broker has refused this member of the group."""
        self._tell("left out", f"this consumer of group {self._group} gets no messages: a broker refuses it ({reason})", LASTS_A_ROUND)

    def unknown(self) -> None:
        """The brokers answer, but do not register the group."""
        remedy = REMEDIES[ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST]
        self._tell("", f"group {self._group} gets no messages: its brokers do not know it; {remedy}", LASTS_A_ROUND)

    def unreadable(self, topic: str) -> None:
        """The topic's route has no readable queue."""
        reason = "no queue of it may be read; give the topic permission 6"
        self._tell(topic, f"group {self._group} gets no messages of topic {topic}: {reason}", LASTS_A_ROUND)

    def acked_late(self) -> None:
        """Warn once that the application has acked a message of a closed consumer.

        This reads no clock, because the Trio loop behind a face (an API for programs without Trio) may have ended.
        """
        if not self._told_late:
            self._told_late = True
            remedy = "finish each message inside the consumer's `with` block"
            logger.warning("a message was acknowledged after its consumer had closed, so group %s gets it again; %s", self._group, remedy)

    def conflict(self, topics: str) -> None:
        """A broker has seen members with different subscriptions."""
        self._tell("conflict", different_subscriptions(self._group, topics))

    def look(self, caches: Collection[ProcessQueue[Delivery]]) -> None:
        """The periodic check for stuck full caches, and for messages that no handler takes."""
        now = trio.current_time()
        waiting = sum(len(cache.pending) for cache in caches if not (cache.paused or cache.suspended))
        taken = max((cache.last_taken for cache in caches), default=0.0)
        if not waiting or taken != self._taken:
            self._taken = taken
            self._taken_by = now
        elif now - self._taken_by >= HANGING:
            self._tell(
                "busy",
                f"group {self._group} has {waiting} messages waiting here, and has handled none for {HANGING / 60:.0f} minutes: all its "
                "handlers are busy; set a time limit on calls that may hang",
            )
        for cache in caches:
            if cache.full and not (cache.suspended and cache.pending) and now - max(cache.last_taken, cache.last_pull) >= UNDECIDED:
                self._undecided(cache.queue, cache.commit_offset)

    def _undecided(self, queue: MessageQueue, offset: int) -> None:
        place = f"queue {queue.queue_id} of topic {queue.topic} at broker {queue.broker_name}"
        reason = f"the message at offset {offset} is not acknowledged"
        remedy = "handle each message within 'async with message', and set a time limit on calls that may hang"
        self._tell(place, f"group {self._group} fetches no more of {place}: {reason}; {remedy}")

    def _tell(self, key: str, sentence: str, lasts: float = LASTS) -> None:
        """Make a reason current for `lasts` seconds. Log it, unless a reason with this `key` was logged within `AGAIN` seconds."""
        now = trio.current_time()
        self._current[key] = sentence, now + lasts
        if now >= self._told.get(key, now):
            self._told[key] = now + AGAIN
            logger.warning("%s", sentence)
