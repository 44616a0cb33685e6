"""# Timers

A producer names any delay or time for a message. The broker stores the message at once, and consumers get it when that time has come. Until
a second before that, the producer can recall it.

A *term* is the time for which one broker process is the master without a break. The next master continues the group's clock.
In a group of several brokers, setting a wall clock shortens no delay. A single broker takes a step ahead for a pause of its machine.

Sources: ref:features#2.1 to #2.4.

**Not promised**:

- The time of a message that waits across a power cut, if most wall clocks of its broker group are wrong.
- That a successful recall means that there was such a message.
- An order between timer messages and other messages.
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
    """Model: what was asked for each message, and what consumers got."""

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
    "No consumer gets a timer message before its time. Exception: while it waited, its term ended and a machine of its broker group "
    "rebooted, and most wall clocks of the group were wrong in the 35 s up to the send, or after that reboot and before the group "
    "had run for 125 s without a fault. Or the wall clock of a single broker was set while it waited, or in the 35 s before.",
    source=DELIVERY,
    modes=FEATURE_MODES,
    mutants=("timer_is_due_in_its_slot", "timer_follows_the_wall_clock"),
    upstream="after the clock was set it delivers early",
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
    "Without faults, a waiting consumer gets a timer message within half a second of its time. Exception: it may take a second more if "
    "it was sent within 95 s after most wall clocks of a broker group were wrong.",
    source=DELIVERY,
    kind="eventually",
    modes=FEATURE_MODES,
    mutants=("timer_worker_sleeps_too_long",),
    upstream="up to 1.1 s late",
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
    "Every acknowledged timer message is delivered despite crashes and failovers, unless its producer has tried to recall it.",
    source=RESTART,
    kind="eventually",
    modes=FEATURE_MODES,
    mutants=("timer_progress_skips_the_pending", "a_recalled_key_stays_in_the_window"),
    upstream="drops a message after three failed attempts to store its copy",
)
def none_is_lost(history: History) -> Witnesses:
    for event, timers in replay(history):
        if isinstance(event, TimersSettled):
            yield from ((id, id in timers.consumed) for id in sorted(timers.owed))


@clause(
    "P-TMR-4",
    "No consumer gets a message whose recall was acknowledged. Exception: a reboot with wrong clocks between its send and its recall "
    "(P-TMR-1).",
    source=RECALL,
    modes=FEATURE_MODES,
    mutants=("recall_is_not_rolled",),
    upstream="a recall may lose the race with the delivery",
)
def recalled_stays_away(history: History) -> Witnesses:
    for event, timers in replay(history):
        if isinstance(event, TimersSettled):
            yield from ((id, id not in timers.consumed) for id in sorted(timers.recalled))


@clause(
    "P-TMR-5",
    "The topic has each timer message once. At the end of a term, at most the last batch of deliveries is repeated.",
    source=RESTART,
    modes=FEATURE_MODES,
    mutants=("timer_progress_is_forgotten",),
    upstream="repeats the deliveries of some seconds",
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
    "While no wall clock was wrong, the number of pending timers that a master reports includes each acknowledged one that is not due, "
    "unless its producer has tried to recall it. This holds once the master's count is complete.",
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
