"""# Delayed delivery

An article about Apache RocketMQ says that a fault from which the broker can recover, such as a crash of its process, loses no message
(ref:articles#reliability). trmq protects a delayed message that is not yet due as it protects any other message (P-DLY-3). A producer
chooses the delay by its *level*. The setting `messageDelayLevel` lists the delays of the levels. Its default is that of Apache RocketMQ
5.4.0: "1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h".

The broker first stores a delayed message outside its topic, and copies the message to its topic when it is due. The broker records how far
it has got with these deliveries. After a crash, it may deliver the last messages again, but it skips none. In a broker group with several
brokers, setting the wall clock of one machine, even the master's, makes no waiting message arrive earlier or later. If the group has only
one broker, setting its wall clock may make a message arrive early (P-DLY-1).

The clauses of this page are also based on the class `ScheduleMessageService` in Apache RocketMQ's source code, and on the description of
Apache RocketMQ in ref:ha-semantics#P-DLY-1 to #P-DLY-3, and in ref:client#8.

**Not promised**:

- The clauses of this page promise only the delays of the delay levels. The page `timer` covers messages with any other delay.
- trmq promises no order between messages with different delay levels.
- If a message became due while its broker was down, it may arrive some time after the broker is back. The consumers must first find the
  broker again.
- After a crash of the broker, a delayed message may arrive more than once (P-DUP-R4).
- If a delayed message waits during a power loss, and most wall clocks of its broker group are wrong, the message may arrive after a wrong
  delay.
"""

from __future__ import annotations

from collections.abc import Iterator

from trmq_specs.clause import Witnesses, clause
from trmq_specs.history import (
    BrokerStarted,
    ConsumerJoined,
    ConsumerLeft,
    DelayRequested,
    Event,
    FaultBegan,
    FaultEnded,
    FaultsHealed,
    FinalRead,
    History,
    MessageDelivered,
    NodePaused,
    NodeResumed,
    NodeStopped,
    QueuesAssigned,
    SendAnswered,
    SendBackReceived,
)
from trmq_specs.history.faults import Faults
from trmq_specs.loss import owed
from trmq_specs.rebalance import ClusterHealth

NONE_LOST = "ref:articles#reliability"
SCHEDULE = "org.apache.rocketmq.broker.schedule.ScheduleMessageService"
LEVELS_S = (1, 5, 10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1200, 1800, 3600, 7200)
"""The delay of each level. Level 1 is the first."""
FIRST_RETRY = 3
"""The delay level of a message's first retry. Each further retry takes the next level."""

PUNCTUAL_S = 2.0
"""The allowed lateness of a delivery."""
FINDS_S = 45.0
"""The time that consumers need to find a restarted broker, or to take over queues."""

CLOCK_S = 0.002
"""Wall clocks count milliseconds."""
RECORDED_S = 70.0
"""In this time a master saves its progress, and its slaves copy it (P-META-1)."""


def delay_s(level: int) -> float:
    """The delay of this level. A level above the highest counts as the highest."""
    return float(LEVELS_S[min(level, len(LEVELS_S)) - 1])


def due_at(event: SendBackReceived) -> float:
    """When a sent-back message is due again. A dead letter is due at once."""
    return event.at if event.level < 0 else event.at + delay_s(event.level or FIRST_RETRY + event.times)


def delivery_is_recorded(request: DelayRequested | SendBackReceived, faults: Faults, now: float) -> bool:
    """Whether each broker of the group must know by now that the waiting copy was delivered."""
    due = due_at(request) if isinstance(request, SendBackReceived) else request.at + delay_s(request.level)
    return faults.longest_calm_s(faults.group_of(request.node), due, now) > RECORDED_S


class DelayedMessages:
    """Model: the due time of each delayed message, and for each broker group the time from which no fault excuses a late delivery."""

    def __init__(self) -> None:
        self.due: dict[str, float] = {}
        self.smooth: dict[str, float] = {}  # broker group → the time from which nothing excuses a late delivery
        self.group_of: dict[str, str] = {}  # broker → its broker group
        self.health = ClusterHealth()
        self.requested: dict[str, DelayRequested] = {}

    def step(self, event: Event) -> None:
        self.health.step(event)
        match event:
            case DelayRequested(id=id):
                self.due.setdefault(id, event.at + delay_s(event.level))
                self.requested.setdefault(id, event)
            case BrokerStarted(node=node, group=group):
                self.group_of[node] = group
                self._disturb(event.at, group)
            case NodeStopped() | NodePaused() | NodeResumed() | FaultBegan() | FaultEnded():
                self._disturb(event.at, self.group_of.get(event.node))
            case ConsumerJoined() | ConsumerLeft() | QueuesAssigned() | FaultsHealed():
                self._disturb(event.at, None)

    def _disturb(self, at: float, struck: str | None) -> None:
        """Excuse late deliveries of the broker group `struck` (None: of all) for `FINDS_S`, or without an end while a fault lasts.

        A group that is still excused gets the new time too: its queues may be moving between consumers, which ask all masters for that.
        """
        until = float("inf") if self.health.troubled() else at + FINDS_S
        for group in set(self.group_of.values()):
            if struck in (None, group) or at <= self.smooth[group]:
                self.smooth[group] = until

    def expected_at(self, id: str) -> float:
        """When the message should arrive: at its due time, or when its broker group is no longer excused."""
        return max(self.due[id], self.smooth[self.group_of[self.requested[id].node]])


def arrivals(history: History) -> Iterator[tuple[MessageDelivered, DelayedMessages]]:
    """Yields the first delivery of each delayed message to each consumer group. Retries and dead letters do not count."""
    waiting = DelayedMessages()
    seen: set[tuple[str, str]] = set()
    for event in history.events:
        if isinstance(event, MessageDelivered) and event.id in waiting.due and not event.queue[0].startswith("%"):
            if (event.consumer_group, event.id) not in seen:
                yield event, waiting
            seen.add((event.consumer_group, event.id))
        waiting.step(event)


@clause(
    "P-DLY-1",
    "No consumer receives a delayed message before its delay has passed, even if wall clocks jump. Exception: a delayed message may "
    "arrive early if, while it waited, a machine of its broker group rebooted, and the group's wall clocks were wrong (P-TMR-1 has the "
    "exact conditions). Exception: a delayed message may arrive early if its broker group has only one broker, and that broker's wall "
    "clock was set (P-TMR-1 has the exact conditions).",
    source=SCHEDULE,
    mutants=("delay_too_early",),
    upstream="delivers the message at once after the clock was set back",
)
def never_early(history: History) -> Witnesses:
    for event, waiting in arrivals(history):
        request = waiting.requested[event.id]
        if not waiting.health.faults.may_be_early(request.at, event.at, request.node):
            yield event, event.at >= waiting.due[event.id] - CLOCK_S


@clause(
    "P-DLY-2",
    "A delayed message reaches the consumers within 2 s after it is due. After a disturbance, these 2 s begin no earlier than 45 s after "
    "the disturbance has ended. The disturbances are: a pause of a node, a lasting fault (of a link, a disk or a clock), the start or "
    "stop of a node, and a change of the consumers or of their assigned queues. A disturbance in another broker group counts only if it "
    "overlaps with a disturbance of the message's own broker group or with the 45 s after that. In a test, such a disturbance also counts "
    "if the test ends it together with all other faults of the cluster. A real cluster has no such step.",
    source=SCHEDULE,
    kind="eventually",
    mutants=("delay_too_late",),
)
def punctual(history: History) -> Witnesses:
    for event, waiting in arrivals(history):
        yield event, event.at - waiting.expected_at(event.id) <= PUNCTUAL_S


@clause(
    "P-DLY-3",
    "Every delayed message whose send got SEND_OK is delivered, even if brokers crash. The time limit is that of P-DLY-2: 2 s after the "
    "message is due, or 47 s after the end of the last disturbance (such as a crash and restart of a broker), whichever is later. "
    "Exception: a delayed message may never be delivered if faults have destroyed every copy of it that SEND_OK promised (P-LOSS-1). "
    "Exception: a delayed message is not delivered if its topic was deleted before the message was due.",
    source=NONE_LOST,
    kind="eventually",
    mutants=("delay_progress_runs_ahead",),
)
def none_is_left_waiting(history: History) -> Witnesses:
    waiting = DelayedMessages()
    acked: set[str] = set()
    given: set[str] = set()
    for event in history.events:
        waiting.step(event)
        if isinstance(event, SendAnswered) and event.status == "OK":
            acked.add(event.id)
        elif isinstance(event, MessageDelivered):
            given.add(event.id)
        elif isinstance(event, FinalRead):
            lost = {debt.told.id for debt, _ in owed(history) if debt.may_be_lost}
            late = [id for id in waiting.due if id in acked - lost and waiting.expected_at(id) + PUNCTUAL_S <= event.at]
            yield from ((id, id in given) for id in late)
