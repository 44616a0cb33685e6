"""# Scheduled messages (timers)

A producer can give a message any delay or any delivery time, up to `timerMaxDelaySec` (three days by default) ahead. The broker stores this
*scheduled message* (Apache also calls it a timer message) at once, and consumers receive it when its time has come. Until one second before
that time, the producer can *recall* (cancel) the message.

In the checks of this page, a *term* is a period during which one broker process is the master without a break. A broker group measures time
with a clock of its own, and the next master continues that clock. In a broker group with several brokers, setting a machine's wall clock
shortens no delay of a scheduled message. But if the group has only one broker, that broker cannot tell a wall clock that was set forward
from a pause of its machine, and counts the jump as time that has passed.

The clauses of this page are based on the description of Apache RocketMQ's scheduled messages in ref:features#2.1 to #2.4.

**Not promised**:

- If a scheduled message waits while any machine of its broker group loses power, and most wall clocks of its broker group are wrong, the
  message may be delivered at a wrong time.
- The broker may answer a recall (the cancellation of a scheduled message) with success even if the recalled message never existed.
- trmq promises no order between scheduled messages and other messages.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from trmq_specs.clause import FEATURE_MODES, Witnesses, clause
from trmq_specs.history import History
from trmq_specs.history.event import FeatureEvent
from trmq_specs.history.faults import Faults

DELIVERY = "ref:features#2.1"
RESTART = "ref:features#2.3"
RECALL = "ref:features#2.4"
CLOCK_S = 0.002
"""The tolerance for a due time, because wall clocks count milliseconds."""
PUNCTUAL_S = 0.5
"""The allowed lateness without faults."""
SLOT_S = 1.0
"""A delay counts from the store time, but ends within the second that the broker has noted at the send."""


@dataclass(frozen=True)
class TimerSent(FeatureEvent):
    """A producer begins its only attempt. `calm`: no fault is left, and none will come."""

    id: str
    due: float
    term: int
    calm: bool


@dataclass(frozen=True)
class TimerAccepted(FeatureEvent):
    """The answer was SEND_OK."""

    id: str
    at: float


@dataclass(frozen=True)
class RecallSent(FeatureEvent):
    """The producer begins to recall the timer. The recall may take effect even without an answer."""

    id: str


@dataclass(frozen=True)
class RecallAccepted(FeatureEvent):
    """The broker has answered the recall with success."""

    id: str


@dataclass(frozen=True)
class TimerConsumed(FeatureEvent):
    """A consumer has got the message, during the term with this number."""

    id: str
    at: float
    term: int


@dataclass(frozen=True)
class TimersCounted(FeatureEvent):
    """A master has reported its number of pending timers. No wall clock of its group was wrong so far."""

    count: int
    at: float


@dataclass(frozen=True)
class TimersSettled(FeatureEvent):
    """All timers have long been due. `copies` has the id and the store time of each message in the topic. `terms` counts the terms."""

    copies: tuple[tuple[str, int], ...]
    terms: int


class Timers:
    """Model: for each scheduled message, its requested delivery time, whether it was recalled, and whether consumers received it."""

    def __init__(self) -> None:
        self.sent: dict[str, TimerSent] = {}
        self.owed: set[str] = set()  # these must be delivered
        self.recalled: set[str] = set()  # these must not be delivered
        self.consumed: set[str] = set()
        self.faults = Faults()
        self.now = 0.0  # the latest time that an event has named
        self.sent_at: dict[str, float] = {}

    def may_have_lost_the_time(self, id: str) -> bool:
        """Whether there was a reboot with wrong wall clocks since this timer was sent (P-TMR-1)."""
        return self.faults.may_have_lost_the_time(self.sent_at[id], self.now)

    def step(self, event: object) -> None:
        self.faults.step(event)
        self.now = max(self.now, getattr(event, "at", 0.0))
        match event:
            case TimerSent(id=id):
                self.sent[id] = event
                self.sent_at[id] = self.now
            case TimerAccepted(id=id):
                self.owed.add(id)
            case RecallSent(id=id):
                self.owed.discard(id)
            case RecallAccepted(id=id) if not self.may_have_lost_the_time(id):
                self.recalled.add(id)
            case TimerConsumed(id=id):
                self.consumed.add(id)


def replay(history: History) -> Iterator[tuple[object, Timers]]:
    """Each event, with the model before it."""
    timers = Timers()
    for event in history.events:
        yield event, timers
        timers.step(event)


@clause(
    "P-TMR-1",
    "No consumer receives a scheduled message before its delivery time. Exception: a scheduled message may arrive early if two things "
    "are true. First, while the message waited, a machine of the broker group rebooted, and there was also a change or a restart of the "
    "master. Second, most wall clocks of that broker group were wrong at some moment in one of two periods: the 35 s up to the send, or "
    "the time from that reboot until the group had next run for 125 s without a fault. Exception: a scheduled message may arrive early "
    "if its broker group has only one broker, and that broker's wall clock was set while the message waited, or in the 35 s before the "
    "send. Exception: a new broker group of two brokers starts with the time of its master's wall clock. If that clock is ahead, a "
    "scheduled message may arrive early.",
    source=DELIVERY,
    modes=FEATURE_MODES,
    mutants=("timer_is_due_in_its_slot", "timer_follows_the_wall_clock"),
    upstream="delivers the message early after the clock was set",
)
def never_early(history: History) -> Witnesses:
    for event, timers in replay(history):
        if isinstance(event, TimerConsumed):
            sent = timers.sent[event.id]
            lost_the_time = sent.term != event.term and timers.may_have_lost_the_time(event.id)
            if not lost_the_time and not timers.faults.may_have_seen_a_pause(timers.sent_at[event.id], event.at):
                yield event, event.at >= sent.due - CLOCK_S


@clause(
    "P-TMR-2",
    "If there are no faults, a waiting consumer receives a scheduled message within half a second after its delivery time. Exception: "
    "the delivery of a scheduled message may take one second more if most wall clocks of a broker group were wrong at any moment in the "
    "95 s up to the message's send.",
    source=DELIVERY,
    kind="eventually",
    modes=FEATURE_MODES,
    mutants=("timer_worker_sleeps_too_long",),
    upstream="delivers the message up to 1.1 s late",
)
def punctual(history: History) -> Witnesses:
    faults = Faults.of(history)
    accepted_at = {event.id: event.at for event in history.events if isinstance(event, TimerAccepted)}
    for event, timers in replay(history):
        if isinstance(event, TimerConsumed) and event.id not in timers.consumed and timers.sent[event.id].calm:
            lead_s = faults.store_time_lead_s(None, accepted_at.get(event.id, event.at))
            yield event, event.at <= timers.sent[event.id].due + PUNCTUAL_S + min(lead_s, SLOT_S)


@clause(
    "P-TMR-3",
    "Every acknowledged scheduled message is delivered, even after crashes and failovers, unless its producer has tried to recall "
    "(cancel) it. Exception: a scheduled message may be lost if faults have destroyed every copy of it (P-LOSS-1). Exception: a scheduled "
    "message that is not yet due may be deleted if its master refuses sends because of a full disk, and for one minute cannot copy the "
    "message out of an old file of the commit log.",
    source=RESTART,
    kind="eventually",
    modes=FEATURE_MODES,
    mutants=("timer_progress_skips_the_pending", "a_recalled_key_stays_in_the_window"),
    upstream="drops a due message after three failed attempts to copy it to its topic",
)
def none_is_lost(history: History) -> Witnesses:
    for event, timers in replay(history):
        if isinstance(event, TimersSettled):
            yield from ((id, id in timers.consumed) for id in sorted(timers.owed))


@clause(
    "P-TMR-4",
    "If the broker has acknowledged the recall (cancellation) of a scheduled message, no consumer receives that message. Exception: a "
    "recalled message may still be delivered if, between the send and the recall, a machine of the broker group rebooted, and the group's "
    "wall clocks were wrong (P-TMR-1 has the exact conditions).",
    source=RECALL,
    modes=FEATURE_MODES,
    mutants=("recall_is_not_rolled",),
    upstream="may still deliver a recalled message, if the delivery is faster than the recall",
)
def recalled_stays_away(history: History) -> Witnesses:
    for event, timers in replay(history):
        if isinstance(event, TimersSettled):
            yield from ((id, id not in timers.consumed) for id in sorted(timers.recalled))


@clause(
    "P-TMR-5",
    "The broker copies each scheduled message to its topic once, when the message is due. The broker writes these copies in batches. Each "
    "time the master changes or restarts, at most the last batch is written a second time.",
    source=RESTART,
    modes=FEATURE_MODES,
    mutants=("timer_progress_is_forgotten",),
    upstream="repeats the deliveries of the last few seconds",
)
def delivered_once(history: History) -> Witnesses:
    for event in history.events:
        if isinstance(event, TimersSettled):
            # Collect the store times of the copies that came again later. One store time stands for one batch of deliveries. The end of
            # each term but the last may repeat one batch.
            left = Counter(id for id, _ in event.copies)
            repeated = set()
            for id, store_ms in event.copies:
                left[id] -= 1
                if left[id]:
                    repeated.add(store_ms)
            yield sorted(repeated), len(repeated) < event.terms


@clause(
    "P-TMR-6",
    "The number of pending scheduled messages that a master reports includes each acknowledged scheduled message that is not yet due, "
    "unless its producer has tried to recall (cancel) it. This holds once the master has finished counting these messages, and as long as "
    "no wall clock of its broker group has been wrong.",
    source=RESTART,
    modes=("single", "async-pair"),
    mutants=("the_census_lacks_a_block_of_timers",),
    upstream="not compared",
)
def pending_timers_are_counted(history: History) -> Witnesses:
    for event, timers in replay(history):
        if isinstance(event, TimersCounted):
            pending = [id for id in sorted(timers.owed) if timers.sent[id].due - CLOCK_S > event.at]
            yield (event, pending), event.count >= len(pending)
