"""# Transactions

A producer sends a half message (a message that consumers cannot see yet), runs its own local transaction, and then commits or rolls back
the message (ref:features#1). Consumers receive the message only after a commit. If the broker gets neither a commit nor a rollback, it asks
a producer of the same producer group for the outcome. This request is called a *check*. The broker repeats the check until it gets an
outcome, with pauses that grow to an hour. It gives up only if an operator has set a maximum number of checks, `transactionCheckMax`.

A transaction ends only once, even if the producer's commit or the answer to a check is repeated or lost, and even if the end of the
broker's commit log is lost.

The clauses of this page are also based on the classes `EndTransactionProcessor` and `TransactionalMessageServiceImpl` in Apache RocketMQ's
source code.

**Not promised**:

- A half message (the message of a transaction, before its commit) may be stored more than once. If the producer retries its send, the
  broker may store two half messages and commit both, unless the broker's duplicate window (its list of recent message ids) is turned on.
- A consumer may receive the message of a committed transaction more than once. After a crash, a committed message with a delay may also be
  stored more than once (P-DUP-R4).
- trmq promises nothing for a half message (the message of a transaction, before its commit) whose send was not answered with SEND_OK, or
  that a fault has removed from the commit log of every broker.
- The message of a transaction may never be delivered if an operator has set transactionCheckMax, and the transaction's producers reported
  no outcome although the broker asked that many times.
- trmq promises no order between transactions, other than the order in which the broker commits them.
- A committed message may reach its topic more than once, in spite of P-TXN-3, if the broker has no key index (`messageIndexEnable=false`),
  and a crash has kept the committed message but lost its op record. The op record is the record that marks the transaction as finished.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from math import inf

from trmq_specs.clause import FEATURE_MODES, Witnesses, clause
from trmq_specs.history import FeatureEvent, History
from trmq_specs.history.event import event
from trmq_specs.history.faults import Faults

SOURCE = "ref:features#1"
CLOCK_S = 0.002
"""The tolerance for a due time, because wall clocks count milliseconds."""
EARLY_S = 0.1
"""The tolerance for an early check, because requests and answers take time."""
LATE_S = 1.0
"""The allowed lateness of a check."""
STEADY_CHECKS = 15
GROWTH = 1.25
PAUSE_MAX_S = 3600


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


@event
class TransactionBegan(FeatureEvent):
    """A half message got SEND_OK at a broker that meets no fault but restarts. P-TXN-5 to P-TXN-7 judge only such transactions.

    `wait_s` is transactionTimeOut, or the wait that the message names. The next fields are transactionTimeOut,
    transactionCheckInterval and transactionCheckMax, which is 0 if it is not set.
    """

    id: str
    wait_s: float
    timeout_s: float
    interval_s: float
    checks_max: int
    at: float


@event
class TransactionChecked(FeatureEvent):
    """A producer has got a check."""

    id: str
    at: float


@event
class OutcomeTold(FeatureEvent):
    """The broker has answered a producer's commit or rollback."""

    id: str
    at: float


@event
class TransactionDiscarded(FeatureEvent):
    """The broker has stored the message in TRANS_CHECK_MAX_TIME_TOPIC at `at`. The event may come later."""

    id: str
    at: float


@event
class ProducersChanged(FeatureEvent):
    """The group's producers have connected, or all of them leave. A restart of the broker makes them leave."""

    are_connected: bool
    at: float


@event
class TransactionsCounted(FeatureEvent):
    """The master has reported its number of open transactions. Each discard up to now has its event."""

    count: int
    at: float


class OpenTransactions:
    """Model: the transactions that have no outcome yet, and the checks that the broker has sent for each of them."""

    def __init__(self) -> None:
        self.began: dict[str, TransactionBegan] = {}
        self.open: set[str] = set()
        self.checked_at: dict[str, list[float]] = {}
        self.departures: Counter[str] = Counter()  # how often its producers have left while a check was due, and maybe under way
        self.connected_at = inf
        self.left_at = 0.0  # when the producers last left, or the broker restarted

    def step(self, event: object) -> None:
        match event:
            case TransactionBegan(id=id):
                self.began[id] = event
                self.open.add(id)
                self.checked_at[id] = []
            case TransactionChecked(id=id) if id in self.began:
                self.checked_at[id].append(event.at)
            case OutcomeTold(id=id) | TransactionDiscarded(id=id):
                self.open.discard(id)
            case ProducersChanged(are_connected=True):
                self.connected_at = event.at
            case ProducersChanged():
                if self.connected_at < inf:
                    self.departures.update(id for id in self.open if event.at >= self.earliest_check(id) - EARLY_S)
                self.connected_at = inf
                self.left_at = event.at

    def earliest_check(self, id: str) -> float:
        began = self.began[id]
        if not (checked_at := self.checked_at[id]):
            return began.at + began.wait_s
        may_have_restarted = self.left_at >= checked_at[-1]
        return checked_at[-1] + (began.interval_s if may_have_restarted else pause_s(began, len(checked_at)))

    def latest_check(self, id: str) -> float:
        """It is `inf` while no producer is connected."""
        began = self.began[id]
        if self.checked_at[id]:
            checks = len(self.checked_at[id]) + self.departures[id]
            last = self.left_at if self.departures[id] and self.left_at > self.checked_at[id][-1] else self.checked_at[id][-1]
            return max(last + pause_s(began, checks), self.connected_at + began.interval_s)
        due = began.at + began.wait_s if self.connected_at <= began.at else self.connected_at + max(began.wait_s, began.interval_s)
        return due + began.timeout_s


def pause_s(began: TransactionBegan, checks: int) -> float:
    """The pause after this many checks of a transaction."""
    pause = began.interval_s
    for _ in range(STEADY_CHECKS, 0 if began.checks_max else checks + 1):
        pause = max(pause, min(pause * GROWTH, PAUSE_MAX_S))
    return pause


def checking(history: History) -> Iterator[tuple[object, OpenTransactions]]:
    """Each event about checks, with the model before it."""
    model = OpenTransactions()
    for one in history.of(TransactionBegan, TransactionChecked, OutcomeTold, TransactionDiscarded, ProducersChanged, TransactionsCounted):
        yield one, model
        model.step(one)


class Outcomes:
    """Model: the local transactions that producers have committed, and the queue offsets at which consumers received each message."""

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
    "No consumer receives the message of a transaction before the producer has committed its local transaction. No consumer receives it "
    "after a rollback.",
    source=SOURCE,
    mutants=("a_rollback_delivers",),
    modes=FEATURE_MODES,
    visible="client",
)
def only_committed(history: History) -> Witnesses:
    return ((one, one.id in model.committed) for one, model in steps(history) if isinstance(one, TransactionDelivered))


@clause(
    "P-TXN-2",
    "If a producer has committed its local transaction, consumers receive the transaction's message, even if the producer's commit "
    "request never reached the broker, and however long the producers or their checker were away. Retention does not prevent that, and "
    "the producer's own commit still counts after retention has removed the log file of its half message. If the broker asks the "
    "producers for the outcome of open transactions every 2 s (transactionCheckInterval, which is 30 s by default), consumers have the "
    "message within 180 s after the faults have ended, or after the next pause between two checks (P-TXN-5). Exception: the message of a "
    "transaction is not delivered if an operator has set transactionCheckMax, and the broker has discarded the transaction after that "
    "many checks (P-TXN-6). An operator can reopen that transaction with `trmq message resume`. Exception: the "
    "message of a transaction need not be delivered if its send was not answered with SEND_OK, or if faults have removed it from the "
    "commit log of every broker.",
    source=SOURCE,
    kind="eventually",
    mutants=("the_half_offset_passes_open_transactions", "retention_removes_open_transactions", "a_late_commit_needs_its_first_record"),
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
    "The half message of a transaction reaches its topic at most once, if the message has no delay. This holds in spite of repeated "
    "commits, checks (the broker's requests for the outcome), crashes and failovers. Exception: a committed message may reach its topic "
    "more than once if the broker has no key index (messageIndexEnable=false), and a crash has kept the committed message but lost the "
    "record that marks the transaction as finished.",
    source=SOURCE,
    mutants=("a_second_commit_is_stored", "a_new_master_forgets_the_ends"),
    upstream="stores the message again for each commit (ref:features#T3, #T4, #T6)",
    modes=FEATURE_MODES,
    visible="client",
)
def once(history: History) -> Witnesses:
    for one, model in steps(history):
        if isinstance(one, TransactionDelivered) and one.id in model.committed and not model.committed[one.id].delay_s:
            yield one, len(model.places[one.id, one.born_ms]) == 1


@clause(
    "P-TXN-4",
    "If the half message of a transaction has a delay, that delay begins no earlier than the commit of the transaction. Exception: a "
    "transaction's delayed message may arrive early if, while it waited, a machine of its broker group rebooted, and the group's wall "
    "clocks were wrong (P-TMR-1 has the exact conditions). Exception: a transaction's delayed message may arrive early if its broker "
    "group has only one broker, and that broker's wall clock was set (P-TMR-1 has the exact conditions).",
    source=SOURCE,
    mutants=("a_commit_drops_the_delay",),
    upstream="loses a half message that has a delay (ref:features#T2)",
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


@clause(
    "P-TXN-5",
    "If there is no fault, the broker first checks an open transaction (asks a producer for the outcome) after transactionTimeOut, or "
    "after the waiting time that is set in the message. Further checks follow every transactionCheckInterval, until a producer has "
    "reported the outcome. Unless transactionCheckMax is set, each pause from the 15th check on is a quarter longer than the one before, "
    "up to an hour. No check comes early. A check comes at most one second late; the first check may come up to "
    "transactionTimeOut later than that. Exception: the broker cannot ask for the outcome of an open transaction while no producer of "
    "the transaction's producer group is connected. Exception: when the producers connect or the broker restarts, the broker may start "
    "again to count the time until it next asks for the outcome of an open transaction. That time is then one transactionCheckInterval "
    "or, if the broker has not asked yet, the wait for a first check if that is longer.",
    source=SOURCE,
    mutants=("the_first_check_does_not_wait", "a_roll_begins_the_pause_again"),
    upstream="not compared",
    modes=("single",),
    visible="client",
)
def checks_come_at_their_times(history: History) -> Witnesses:
    for one, model in checking(history):
        if isinstance(one, TransactionChecked) and one.id in model.began:
            is_in_time = model.earliest_check(one.id) - EARLY_S <= one.at <= model.latest_check(one.id) + LATE_S
            yield one, one.id in model.open and is_in_time
        # A check that never comes shows only at such a look.
        elif isinstance(one, TransactionsCounted):
            yield from (((one, id), one.at <= model.latest_check(id) + LATE_S) for id in sorted(model.open))


@clause(
    "P-TXN-6",
    "The broker never gives an open transaction up, unless an operator has set transactionCheckMax. With that setting, the broker checks a "
    "transaction (asks a producer for the outcome) at most that many times, also across restarts. It discards the transaction (moves its "
    "undelivered message to the topic TRANS_CHECK_MAX_TIME_TOPIC) only after that many checks, however long its producers stay "
    "disconnected. A check that was on its way when the producers disconnected counts as a check too. If an operator resumes a discarded "
    "transaction with `trmq message resume`, the count of its checks begins again. Exception: a restart forgets the checks that the "
    "broker made while its disk was too full for sends. The tests check this clause only across clean restarts and kills of the broker "
    "process.",
    source=SOURCE,
    mutants=("an_absence_discards_at_once", "fifteen_checks_are_the_last"),
    upstream="not compared",
    modes=("single",),
    visible="client",
)
def discarded_only_after_its_checks(history: History) -> Witnesses:
    for one, model in checking(history):
        if isinstance(one, TransactionChecked | TransactionDiscarded) and one.id in model.began:
            began = model.began[one.id]
            checks = len(model.checked_at[one.id])
            if isinstance(one, TransactionChecked):
                yield one, not began.checks_max or checks < began.checks_max
            else:
                yield one, 0 < began.checks_max <= checks + model.departures[one.id]


@clause(
    "P-TXN-7",
    "If there is no fault, the number of open transactions that a master reports equals the number of its half messages that are not yet "
    "committed, rolled back or discarded (given up by the broker because no producer reported an outcome).",
    source=SOURCE,
    mutants=("ended_transactions_are_counted",),
    upstream="does not report the number of open transactions",
    modes=("single",),
    visible="client",
)
def open_transactions_are_counted(history: History) -> Witnesses:
    return ((one, one.count == len(model.open)) for one, model in checking(history) if isinstance(one, TransactionsCounted))
