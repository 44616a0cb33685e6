"""# A day without a fault

The other pages of this specification allow duplicates and delays, because a fault from which a broker can recover must lose no message
(ref:articles#reliability). So their clauses do not notice if a protection against faults acts although nothing has failed. The clauses of
this page notice that. Without a fault, a broker never moves a consumer to another offset, never makes it wait, and never gives it a message
again, unless the consumer or an operator causes that.

A *planned change* is a clean restart of a broker or of the proxy, or a leadership transfer from the master to a slave. It lasts until all
brokers of the broker group have caught up with the master, and the name servers list the group again. A planned change is not a fault, and
a clean restart of a client is not a fault either. The promises of this page apply only until the first fault, so the tests check them only
up to that moment. After a fault, the promises of the other pages apply.

A consumer's *position* is the offset of its next message. The application may choose this position, and an operator may reset it with `trmq
group reset`.

The clauses of this page are based on the description of Apache's clients in ref:client#4, #5.

**Not promised**:

- The clauses of this page promise nothing about a rebalance between running consumers, a failed message, a rate limit, a paused consumer
  group or an expired message. Other pages cover these subjects.
- The clauses of this page promise nothing about consumers that pop.
- A commit of an offset may fail to reach the master during a planned change (a clean restart of a server, or a leadership transfer). A
  commit may also fail to reach the master in time, if one of Apache's clients has an old route and sends the commit to a former master.
- trmq does not promise to shorten the waits inside Apache's clients. These clients wait 3 s after an error, and up to 30 s for the next
  route or heartbeat.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from math import inf

from .clause import ELECTED, MODES, Witnesses, clause, once_per_history
from .history import History
from .history.event import FeatureEvent, event
from .history.faults import Faults

SOURCE = "ref:client#4"
EVERYWHERE = (*MODES, *ELECTED)
PLANNED = ("close", "transfer")
"""The values of `Span.why` that belong to a planned change, and so are no fault on this page."""
PROMPT_S = 1.0
"""The time for a commit, a pull or a delivery. It covers a few round trips and syncs."""
FINDS_S = 35.0
"""The time in which an official client notices a new master or a reset.

Such a client polls its routes and sends a heartbeat every 30 s, and pauses for 3 s after an error.
"""


@event
class PlannedChange(FeatureEvent):
    """A clean restart or a hand-over started at `began`. At `at` the broker group was whole and listed again."""

    what: str
    began: float
    at: float


@event
class OffsetStored(FeatureEvent):
    """A producer has heard that the history's one queue has a message at this offset."""

    offset: int
    at: float


@event
class ConsumerRuns(FeatureEvent):
    """A consumer's process has started. Each consumer is the only member of its group, and keeps its name across a restart."""

    consumer: str
    at: float


@event
class PlaceChosen(FeatureEvent):
    """The application has chosen the offset of its next message. With `by_operator`, an operator is resetting its group to that offset."""

    consumer: str
    offset: int
    at: float
    by_operator: bool = False


@event
class OffsetGiven(FeatureEvent):
    """The application has got the message at this offset, and has finished it."""

    consumer: str
    offset: int
    at: float


@event
class PullReturned(FeatureEvent):
    """A pull at the offset `asked` has got its answer.

    `moved_to` is set if the answer names another offset, or is PULL_OFFSET_MOVED. `is_anonymous`: the pull had no subscription, and the
    consumer had sent no heartbeat on its connection.
    """

    consumer: str
    asked: int
    has_messages: bool
    moved_to: int | None
    began: float
    at: float
    is_anonymous: bool = False
    remark: str = ""


@event
class CommitSent(FeatureEvent):
    """A consumer has sent its group's offset to a broker, in a request of its own or with a pull."""

    consumer: str
    offset: int
    at: float
    is_at_slave: bool = False


@event
class CommitRead(FeatureEvent):
    """The answer to the consumer's query for its group's offset. None: the group has none."""

    consumer: str
    offset: int | None
    began: float
    at: float
    is_at_slave: bool = False


@event
class DayEnded(FeatureEvent):
    """The run ends. P-DAY-2 then judges the stored messages for which consumers still wait."""

    at: float


class Places:
    """Model: the offset that each consumer gets next. Messages that are already on their way may still arrive after a reset."""

    def __init__(self) -> None:
        self.next: dict[str, int] = {}
        self.pending: defaultdict[str, set[int]] = defaultdict(set)
        """The offsets of resets, to which the consumer may still go back."""
        self.resets: defaultdict[str, list[PlaceChosen]] = defaultdict(list)
        self.commits: defaultdict[str, list[CommitSent]] = defaultdict(list)
        self.since: dict[str, float] = {}
        """When the consumer last started, chose a place or got a message."""

    def allowed(self, consumer: str) -> set[int]:
        """The offsets that the consumer may get next."""
        return {self.next[consumer], *self.pending[consumer]}

    def step(self, one: object) -> None:
        match one:
            case ConsumerRuns():
                self.since[one.consumer] = one.at
            case PlaceChosen(by_operator=True):
                self.pending[one.consumer].add(one.offset)
                self.resets[one.consumer].append(one)
            case PlaceChosen():
                self.next[one.consumer] = one.offset
                self.since[one.consumer] = one.at
            case PullReturned(moved_to=int(offset)) if any(reset.offset == offset for reset in self.resets[one.consumer]):
                self.pending[one.consumer].add(offset)  # a master repeats a reset until it sees a pull there
            case CommitSent():
                self.commits[one.consumer].append(one)
            case OffsetGiven():
                # The consumer has left its place. If a reset led here, that reset has taken effect and excuses no further jump.
                if one.offset != self.next[one.consumer]:
                    self.pending[one.consumer].discard(one.offset)
                self.next[one.consumer] = one.offset + 1
                self.since[one.consumer] = one.at


def healthy(history: History) -> Iterator[tuple[FeatureEvent, Places]]:
    """Yields each event before the first fault, with the model as it was before that event."""
    ends_at = min((span.began for span in Faults.of(history).spans if span.why not in PLANNED), default=inf)
    places = Places()
    for one in history.events:
        if isinstance(one, FeatureEvent) and getattr(one, "at", inf) < ends_at:
            yield one, places
            places.step(one)


@once_per_history
def changes(history: History) -> list[PlannedChange]:
    return list(history.all(PlannedChange))


def meets_a_change(history: History, since: float, until: float) -> bool:
    """Whether a planned change overlaps the period."""
    return any(change.began <= until and since <= change.at for change in changes(history))


def due_at(history: History, usually_at: float, after_a_change_s: float) -> float:
    """Postpones the deadline `usually_at` to `after_a_change_s` after the end of each planned change that has begun by the deadline."""
    for change in changes(history):
        if change.began <= usually_at:
            usually_at = max(usually_at, change.at + after_a_change_s)
    return usually_at


def fresh_resets(history: History, places: Places, consumer: str, at: float) -> set[int]:
    """The offsets of the resets that may still be taking effect."""
    return {reset.offset for reset in places.resets[consumer] if at <= due_at(history, reset.at + FINDS_S, FINDS_S)}


def may_be_lost(history: History, commit: CommitSent) -> bool:
    """Whether the master may never get this commit, because it went to a slave or met a planned change."""
    return commit.is_at_slave or meets_a_change(history, commit.at, commit.at + PROMPT_S)


def possible_commits(history: History, commits: list[CommitSent], at: float) -> set[int | None]:
    """The offsets that the master may return to a query that began at `at`.

    These are the newest commit that has surely arrived, and all later ones. If none has surely arrived, the master may also have no offset
    (None), or answer 0.
    """
    found: set[int | None] = set()
    for commit in reversed(commits):
        found.add(commit.offset)
        if commit.at + PROMPT_S <= at and not may_be_lost(history, commit):
            return found
    return found | {None, 0}


@clause(
    "P-DAY-1",
    "Without a fault, a broker never moves a consumer to another offset of a queue. No answer to a pull tells the consumer to continue "
    "elsewhere, no message is skipped, and the master returns the consumer group's last committed offset. A consumer's commit of an "
    "offset may take 1 s to arrive at the master. A commit may be lost if it goes to a slave, or if it is sent during a planned change (a "
    "clean restart of a server, or a leadership transfer). Exception: a broker may move a consumer to an offset to which an operator has "
    "reset the consumer group (`trmq group reset`) within the last 35 s. If a planned change (a clean restart of a server, or a "
    "leadership transfer) starts during the 35 s after the reset, the broker may do so until 35 s after that change has ended. Each "
    "further change that starts by then extends the time in the same way. Exception: a broker moves a consumer past messages that "
    "retention or an operator has deleted.",
    source=SOURCE,
    modes=EVERYWHERE,
    mutants=("a_new_store_counts_as_a_loss", "a_clean_restart_counts_as_a_loss"),
)
def never_moved(history: History) -> Witnesses:
    for one, places in healthy(history):
        match one:
            case PullReturned():
                yield one, one.moved_to is None or one.moved_to in fresh_resets(history, places, one.consumer, one.at)
            case OffsetGiven():
                allowed = places.allowed(one.consumer)
                # A lower offset skips nothing. P-DAY-3 judges it.
                yield one, one.offset in allowed or one.offset < max(allowed)
            case CommitRead(is_at_slave=False):
                possible = possible_commits(history, places.commits[one.consumer], one.began)
                yield one, one.offset in possible | fresh_resets(history, places, one.consumer, one.at)


@clause(
    "P-DAY-2",
    "Without a fault, a consumer is never kept waiting for stored messages. If a message has been stored for 1 s, a pull at its offset "
    "gets messages within 1 s. That limit does not apply to a pull during a planned change (a clean restart of a server, or a leadership "
    "transfer). Nor does it apply if the consumer has sent its subscription neither in the pull nor earlier on that connection. The "
    "application gets each message within 1 s after the message was stored, or after the consumer started, chose its offset or got the "
    "previous message, whichever is latest. If a planned change intervenes, the limit is 35 s after the end of that change. Exception: a "
    "consumer may be kept waiting for up to 35 s after an operator has reset its consumer group's offset with `trmq group reset`. A "
    "planned change (a clean restart of a server, or a leadership transfer) can prolong that time (P-DAY-1). Exception: a consumer may be "
    "kept waiting during a rebalance between running consumers, or if an operator has limited the rate of its consumer group (`trmq group "
    "limit`) or paused the group (`trmq group pause`).",
    source=SOURCE,
    kind="eventually",
    modes=EVERYWHERE,
    mutants=("a_pull_waits_for_a_heartbeat",),
)
def never_held(history: History) -> Witnesses:
    stored_at = {one.offset: one.at for one in history.all(OffsetStored)}

    def is_in_time(places: Places, consumer: str, offset: int, at: float) -> bool:
        usually_at = max(stored_at[offset], places.since[consumer]) + PROMPT_S
        return at <= due_at(history, usually_at, FINDS_S) or bool(fresh_resets(history, places, consumer, at))

    for one, places in healthy(history):
        match one:
            # The exception of the clause: a reset may still be taking effect.
            case PullReturned() if fresh_resets(history, places, one.consumer, one.at):
                pass
            case PullReturned(is_anonymous=False, moved_to=None) if one.asked in stored_at:
                visible_at = stored_at[one.asked] + PROMPT_S
                is_prompt = one.at <= due_at(history, max(one.began + PROMPT_S, visible_at), PROMPT_S)
                may_be_empty = one.at <= due_at(history, visible_at, 0) or meets_a_change(history, one.began - PROMPT_S, one.at)
                yield one, is_prompt and (one.has_messages or may_be_empty)
            case OffsetGiven() if one.offset in stored_at:
                yield one, is_in_time(places, one.consumer, one.offset, one.at)
            # A consumer that is held for ever causes no `OffsetGiven`, so only this case notices it.
            case DayEnded():
                waiting = [(consumer, offset) for consumer, offset in places.next.items() if offset in stored_at]
                yield from (((consumer, offset), is_in_time(places, consumer, offset, one.at)) for consumer, offset in waiting)


@clause(
    "P-DAY-3",
    "Without a fault, a consumer gets no message twice, not even after its own clean restart. Exception: a consumer may get a message "
    "again if the application has chosen to read from the message's offset or an earlier offset. Exception: a consumer may get a message "
    "again if an operator has reset the consumer group (`trmq group reset`) to the message's offset or an earlier offset. Exception: a "
    "consumer may get a message again after it restarts, if its last commit before the restart was lost. A commit may be lost if it went "
    "to a slave or was sent during a clean restart of a server or a leadership transfer (P-DAY-1). Exception: a consumer may get a "
    "message again after it has failed to process the message, after a rebalance between running consumers, or if it consumes by pop.",
    source=SOURCE,
    modes=EVERYWHERE,
    mutants=("a_new_store_counts_as_a_loss", "a_clean_restart_counts_as_a_loss"),
)
def never_again(history: History) -> Witnesses:
    starts_at: dict[str, int | None] = {}  # consumer → the offset that it has read after a commit that may be lost
    for one, places in healthy(history):
        match one:
            case CommitRead() if any(may_be_lost(history, commit) for commit in places.commits[one.consumer][-1:]):
                starts_at[one.consumer] = one.offset
            case OffsetGiven():
                allowed = places.allowed(one.consumer)
                # A higher offset repeats nothing. P-DAY-1 judges it.
                yield one, one.offset == starts_at.pop(one.consumer, None) or one.offset in allowed or one.offset > max(allowed)
