"""# Transactions

A producer sends a half message, does its own work, and then commits or rolls back (ref:features#1). Consumers get the message only after a
commit. If the broker hears no outcome, it asks a producer of the group, and asks again until it has one or has reached its limit.

A transaction ends once, whatever is repeated or lost: the producer's commit, the answer to a check, or the end of the broker's log.

Other sources: `EndTransactionProcessor`, `TransactionalMessageServiceImpl`.

**Not promised**:

- That a half message is stored once. After a retry of its send there may be two, and both commit, unless the broker has a window.
- That a consumer is given the committed message only once, or that a delayed one is stored only once after a crash (P-DUP-R4).
- Anything for a half message that was not answered SEND_OK, or that a fault has removed from every log.
- The delivery of a transaction whose producers gave no outcome in transactionCheckMax checks, or were away for fileReservedTime.
- An order between transactions, other than that of their commits at the broker.
- P-TXN-3 for a commit that a crash has parted from its op record, if the broker has no key index.
"""

from __future__ import annotations

from collections.abc import Iterator

from trmq_specs.clause import FEATURE_MODES, Witnesses, clause
from trmq_specs.history import FeatureEvent, History
from trmq_specs.history.event import event
from trmq_specs.history.faults import Faults

SOURCE = "ref:features#1"
CLOCK_S = 0.002
"""The tolerance for a due time, because wall clocks count milliseconds."""


@event
class WorkDone(FeatureEvent):
    """A producer has finished or undone its own work, after its half message got SEND_OK.

    From now on, the producers answer the broker's checks with this outcome. `delay_s` is the message's delay, or 0.
    """

    id: str
    committed: bool
    delay_s: float
    at: float


@event
class TransactionDelivered(FeatureEvent):
    """A consumer got a message at `place`: a queue's number and an offset. Each try to send the half message has its own `born_ms`."""

    id: str
    born_ms: int
    place: tuple[int, int]
    at: float


@event
class TransactionsDrained(FeatureEvent):
    """All faults are healed, and producers and consumers have had `within_s` since."""

    within_s: float
    at: float


class Outcomes:
    """Model: the work that is committed, and where consumers have found each half message."""

    def __init__(self) -> None:
        self.committed: dict[str, WorkDone] = {}
        self.places: dict[tuple[str, int], set[tuple[int, int]]] = {}  # (id, born_ms), which is one half message → its places

    def step(self, event: object) -> None:
        if isinstance(event, WorkDone) and event.committed:
            self.committed[event.id] = event
        elif isinstance(event, TransactionDelivered):
            self.places.setdefault((event.id, event.born_ms), set()).add(event.place)


def steps(history: History) -> Iterator[tuple[object, Outcomes]]:
    """Each event of this page, with the model after it."""
    model = Outcomes()
    for one in history.of(WorkDone, TransactionDelivered, TransactionsDrained):
        model.step(one)
        yield one, model


@clause(
    "P-TXN-1",
    "No consumer gets the message of a transaction before its producer has committed its own work, or after a rollback.",
    source=SOURCE,
    mutants=("a_rollback_delivers",),
    modes=FEATURE_MODES,
    visible="client",
)
def only_committed(history: History) -> Witnesses:
    return ((one, one.id in model.committed) for one, model in steps(history) if isinstance(one, TransactionDelivered))


@clause(
    "P-TXN-2",
    "Consumers get the message of every transaction whose work was committed, also if the broker never heard the commit. With checks "
    "every 2 s, they have it within 180 s after the faults have ended.",
    source=SOURCE,
    kind="eventually",
    mutants=("the_half_offset_passes_open_transactions",),
    upstream="loses a half message that has a delay (ref:features#T2)",
    modes=FEATURE_MODES,
    visible="client",
)
def none_is_left_open(history: History) -> Witnesses:
    for one, model in steps(history):
        if isinstance(one, TransactionsDrained):
            delivered = {id for id, _ in model.places}
            yield from ((work, id in delivered) for id, work in model.committed.items())


@clause(
    "P-TXN-3",
    "A half message without a delay reaches its topic at most once, despite repeated commits, checks, crashes and failovers.",
    source=SOURCE,
    mutants=("a_second_commit_is_stored", "a_new_master_forgets_the_ends"),
    upstream="stores it again for each commit (ref:features#T3, #T4, #T6)",
    modes=FEATURE_MODES,
    visible="client",
)
def once(history: History) -> Witnesses:
    for one, model in steps(history):
        if isinstance(one, TransactionDelivered) and one.id in model.committed and not model.committed[one.id].delay_s:
            yield one, len(model.places[one.id, one.born_ms]) == 1


@clause(
    "P-TXN-4",
    "The delay of a half message begins no earlier than its commit. Exception: it waited across a reboot with wrong clocks, or the clock "
    "of a single broker was set (P-TMR-1).",
    source=SOURCE,
    mutants=("a_commit_drops_the_delay",),
    upstream="loses the message (ref:features#T2)",
    modes=FEATURE_MODES,
    visible="client",
)
def delayed_from_the_commit(history: History) -> Witnesses:
    faults = Faults.of(history)
    for one, model in steps(history):
        if isinstance(one, TransactionDelivered):
            work = model.committed.get(one.id)
            if work is not None and work.delay_s and not faults.may_be_early(work.at, one.at):
                yield one, one.at >= work.at + work.delay_s - CLOCK_S
