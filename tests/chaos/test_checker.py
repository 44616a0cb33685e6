"""The history checker: one rule catches each bad history, none a good one, and the tests notice a weakened rule."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest

from chaos.histories import BAD, GOOD
from chaos.stories.pair_scenarios import SCENARIOS
from trmq_specs import checker, loss
from trmq_specs.checker import Report, check, deliveries, promises, reads, sends
from trmq_specs.checker.cluster import Cluster
from trmq_specs.checker.deliveries import Deliveries
from trmq_specs.checker.final import FinalCheck
from trmq_specs.checker.promises import Promises
from trmq_specs.checker.queues import Queue
from trmq_specs.checker.reads import Reads
from trmq_specs.checker.sends import Sends
from trmq_specs.clause import REGISTRY, checks
from trmq_specs.history import (
    BrokerStarted,
    Event,
    FinalRead,
    History,
    LogCorrupted,
    MessageDelivered,
    NodePaused,
    NodeResumed,
    NodeStopped,
    QueueRead,
    SendAnswered,
    SendAttempted,
    SendFinished,
)

EVENTS_PER_S = 200_000


def broken(events: list[Event]) -> list[str]:
    return check(History(tuple(events))).broken()


@checks("P-HIS-2", "P-HIS-3", "P-HIS-5", "P-HIS-6", "P-HIS-7", "P-HIS-8", "P-HIS-9", "P-LOSS-1", "P-DUP-1", "P-HA-1")
@pytest.mark.parametrize("name", BAD)
def test_a_bad_history_is_caught_by_its_rule_and_no_other(name: str) -> None:
    rule, events = BAD[name]
    report = check(History(tuple(events)))
    assert report.broken() == [rule], report.violations
    for violation in report.violations:
        assert violation.clause in REGISTRY
        assert report.witnesses[rule] >= 1
        assert violation.witness


@pytest.mark.parametrize("name", [*BAD, *GOOD])
def test_the_clause_of_loss_says_what_the_first_rule_says(name: str) -> None:
    """Both use the same loss model, in separate passes."""
    events = BAD[name][1] if name in BAD else GOOD[name]
    history = History(tuple(events))
    if any(True for _ in history.all(FinalRead)):
        lost = [told.id for told, held in REGISTRY["P-LOSS-1"].check(history) if not held]
        assert len(lost) == sum(violation.rule == "H1" for violation in check(history).violations)


@pytest.mark.parametrize("name", GOOD)
def test_a_good_history_is_let_pass(name: str) -> None:
    report = check(History(tuple(GOOD[name])))
    assert not report.violations


def test_every_rule_has_a_bad_history_and_a_clause() -> None:
    assert {rule for rule, _ in BAD.values()} == set(checker.CLAUSES)
    assert set(checker.CLAUSES.values()) <= set(REGISTRY)


def weaken(part: type, name: str, change: Callable[..., Any]) -> Callable[[pytest.MonkeyPatch], None]:
    def patch(monkeypatch: pytest.MonkeyPatch) -> None:
        original = getattr(part, name)
        monkeypatch.setattr(part, name, lambda self, *args, **more: change(original, self, *args, **more))

    return patch


def without(rule: str) -> Callable[[pytest.MonkeyPatch], None]:
    """The rule counts its cases but never reports a violation."""
    return weaken(Report, "add", lambda original, self, name, witness: None if name == rule else original(self, name, witness))


def nothing(original: Any, self: object, *args: Any) -> None: ...


def stranger_is_known(original: Any, self: Reads, id: str, *where: Any) -> None:
    """A common shortcut: an id that was never sent counts as a duplicate."""
    self.sends.attempts.setdefault(id, 1)
    original(self, id, *where)


def forgetful(original: Any, self: Deliveries, event: MessageDelivered) -> None:
    """Order is checked per subsequence: a step back starts a new one."""
    for line in self.cluster.queues[event.group, event.queue].lines.values():
        line.last = max(line.last, event.queue_offset - 1)
        line.first = min(line.first, event.queue_offset)
    original(self, event)


def pass_all_ears(original: Any, self: Sends, event: SendFinished) -> None:
    """The checker ignores the client's own events."""
    self.promises.debts.setdefault((event.id, event.group), (promises.Cohort(None, 0), 0.0))  # type: ignore[arg-type]
    original(self, event)


def _no_system_topics(patch: pytest.MonkeyPatch) -> None:
    for module in (reads, deliveries):
        patch.setattr(module, "SYSTEM_TOPICS", ("?",))


CHECKER_MUTANTS: dict[str, Callable[[pytest.MonkeyPatch], None]] = {
    **{f"without_{rule}": without(rule) for rule in checker.CLAUSES},
    "everything_is_excused": lambda patch: patch.setattr(promises, "promise", lambda debt, faults: False),
    "nothing_is_excused": lambda patch: patch.setattr(promises, "promise", lambda debt, faults: True),
    "places_are_always_excused": lambda patch: patch.setattr(Promises, "excused", lambda *args, **more: True),
    "places_are_never_excused": lambda patch: patch.setattr(Promises, "excused", lambda *args, **more: False),
    "phantoms_are_duplicates": weaken(Reads, "check_sent", stranger_is_known),
    "order_by_subsequence": weaken(Deliveries, "delivered", forgetful),
    "client_is_not_heard": weaken(Sends, "finished", pass_all_ears),
    "late_is_promised": lambda patch: patch.setattr(sends, "GOOD", frozenset({"OK"})),
    "asks_are_not_read": weaken(Sends, "received", nothing),
    "pauses_are_not_read": weaken(
        Cluster, "record_fault", lambda original, self, event: isinstance(event, NodePaused | NodeResumed) or original(self, event)
    ),
    "rot_is_not_read": weaken(
        Cluster, "record_fault", lambda original, self, event: isinstance(event, LogCorrupted) or original(self, event)
    ),
    "all_have_one_fate": lambda patch: patch.setattr(
        promises.Cohort, "standing", lambda self, faults: len(self.ids) * self.stands(self.times[-1], faults)
    ),
    "faults_before_count": lambda patch: patch.setattr(promises.Cohort, "stands", _from_the_first),
    "faults_before_the_write_count": lambda patch: patch.setattr(loss.Copies, "of", _whatever_was_written),
    "faults_before_the_answer_never_count": lambda patch: patch.setattr(loss.Copies, "of", lambda self, told: {}),
    "reports_are_believed": weaken(Cluster, "ack_sent", lambda original, self, event: original(self, replace(event, held=event.offset))),
    "what_is_written_again_stays_lost": lambda patch: patch.setattr(loss, "_gone", _once_lost),
    "copies_are_never_flushed": lambda patch: patch.setattr(loss, "_gone", _never_flushed),
    "other_copies_do_not_count": lambda patch: patch.setattr(promises, "promised_copies", _no_other_counts),
    "deaths_of_slaves_take_all": lambda patch: patch.setattr(loss, "TAKES_CACHE", loss.TAKES_CACHE | {"kill"}),
    "replaced_masters_are_forgotten": weaken(
        Cluster, "broker_started", lambda original, self, event: (self.masters.clear(), original(self, event))
    ),
    "deaths_are_not_read": weaken(Cluster, "node_stopped", nothing),
    "passed_by_number": lambda patch: patch.setattr(
        FinalCheck, "_passed", lambda self, id, who: any(who in queue.lines for queue, _ in self.places.get(id, ()))
    ),
    "logs_are_not_read": weaken(Reads, "log_snapshot", nothing),
    "rest_is_not_ended_by_a_send": weaken(Sends, "attempted", lambda original, self, event: _keeping_rests(original, self, event)),
    "expired_is_lost": lambda patch: patch.setattr(FinalCheck, "_expired", lambda *args: False),
    "commits_are_not_read": weaken(Deliveries, "committed", nothing),
    "told_offsets_are_not_read": weaken(Deliveries, "offset_answered", nothing),
    "told_offsets_never_end": lambda patch: patch.setattr(Queue, "__init__", _told_for_ever),
    "failures_are_not_read": weaken(Deliveries, "handled", nothing),
    "whoever_failed": weaken(
        Deliveries, "delivered", lambda original, self, event: (_as_if_it_had_failed(self, event), original(self, event))
    ),
    "failures_never_end": lambda patch: patch.setattr(checker.GroupProgress, "asked_again", nothing),
    "rebalances_are_not_read": weaken(Deliveries, "rebalanced", nothing),
    "last_attempt_decides": weaken(Sends, "attempted", lambda original, self, event: (self.tries.clear(), original(self, event))),
    "own_topics_count": _no_system_topics,
}


GONE = loss._gone


def _whatever_was_written(self: loss.Copies, told: SendAnswered) -> dict[str, list[loss.SlaveEvent]]:
    slaves = {self.slaves[session] for session in self.links.get(told.node, ())}
    return {slave: [(0, 0.0, None), *((when, fault.at, fault) for when, fault in self.faults.get(slave, ()))] for slave in slaves}


def _once_lost(debt: loss.Owed, slave: str, words: list[loss.SlaveEvent]) -> bool:
    return GONE(debt, slave, [min(words, key=lambda word: word[0]), *(word for word in words if word[2] is not None)])


def _never_flushed(debt: loss.Owed, slave: str, words: list[loss.SlaveEvent]) -> bool:
    return GONE(debt, slave, [(when, float("inf") if fault is None else at, fault) for when, at, fault in words])


def _no_other_counts(told: SendAnswered, server: BrokerStarted, waited: bool, slaves: Any, copies: Any = None) -> loss.Owed:
    debt = loss.promised_copies(told, server, waited, slaves, copies)
    debt.slaves_gone |= {slave for slave, words in (copies or {}).items() if GONE(debt, slave, words)}
    return debt


def _told_for_ever(self: Queue, group: str, name: Any) -> None:
    class Forever(dict[Any, int]):
        def __setitem__(self, key: Any, offset: Any) -> None:
            self.setdefault(key, offset)

    QUEUE_INIT(self, group, name)
    self.told = Forever()


def _as_if_it_had_failed(self: Deliveries, event: MessageDelivered) -> None:
    """The checker ignores which consumer failed with the message."""
    line = self.cluster.queues[event.group, event.queue].lines.get(event.consumer_group)
    if line is not None and any(offset == event.queue_offset for _, offset in line.failed):
        line.failed.add((event.consumer, event.queue_offset))


QUEUE_INIT = Queue.__init__


def _from_the_first(self: promises.Cohort, at: float, faults: Any) -> bool:
    return loss.promise(self.at(at), faults)


def _keeping_rests(original: Any, self: Sends, event: SendAttempted) -> None:
    rested = list(self.drains)
    original(self, event)
    self.drains = rested


@pytest.mark.slow
@pytest.mark.parametrize("name", CHECKER_MUTANTS)
def test_a_rule_that_is_taken_away_or_weakened_is_noticed(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The tests above are the baseline."""
    CHECKER_MUTANTS[name](monkeypatch)
    wrong = [bad for bad, (rule, events) in BAD.items() if broken(events) != [rule]]
    wrong += [good for good, events in GOOD.items() if broken(events)]
    assert wrong, f"{name}: no history notices"
    if name.startswith("without_"):
        assert all(BAD[bad][0] == name.removeprefix("without_") for bad in wrong)
    print(f"{name}: noticed by {wrong}")


@pytest.mark.slow
def test_the_checker_agrees_with_the_clauses_on_every_story() -> None:
    """H1 and H4 exist as one-pass rules and as clauses. Both forms must agree."""
    judged = 0
    for story in ("dual_write", "asynchronous_pair", "ack_is_lost", "power_goes", "switched_by_hand", "a_master_dies_and_returns"):
        for history in SCENARIOS[story]("agree", False):
            report = check(history)
            assert not report.violations, report.violations
            owed = list(REGISTRY["P-LOSS-1"].check(history))
            assert report.owed == len(owed) == report.witnesses["H1"]
            assert report.lost == sum(1 for _ in REGISTRY["P-LOSS-2"].check(history))
            judged += len(owed)
    assert judged > 100


def long_history(messages: int, queues: int = 8, faults: int = 40) -> Iterator[Event]:
    """Two broker groups, a consumer and final reads. One group sometimes loses power and its unflushed records."""
    names = [(group, ("T", queue)) for group in "ab" for queue in range(queues)]
    logs: dict[Any, list[str]] = {name: [] for name in names}
    read_to: dict[Any, int] = dict.fromkeys(names, 0)
    yield BrokerStarted("a0", "a", 0, "ASYNC_MASTER", True)
    yield BrokerStarted("b0", "b", 0, "ASYNC_MASTER", False)
    for number in range(messages):
        at, name = number / 100, names[number % len(names)]
        group, queue = name
        id, node, offset = f"m{number}", f"{group}0", len(logs[name])
        logs[name].append(id)
        yield SendAttempted(id, "p", group, queue[1], at=at)
        yield SendAnswered(id, node, "OK", offset, number, at)
        yield SendFinished(id, "OK", at, False, at, group, queue, offset)
        yield MessageDelivered("c", id, queue, group, offset, at)
        read_to[name] = offset + 1
        if number % (messages // faults) == 0:
            yield NodeStopped("b0", "power", at)
            for queue in [queue for group, queue in names if group == "b"]:
                del logs["b", queue][max(0, len(logs["b", queue]) - 3) :]
            yield BrokerStarted("b0", "b", 0, "ASYNC_MASTER", False, at=at)
    for group, queue in names:
        yield QueueRead(queue, group, 0, tuple(logs[group, queue]))


@pytest.mark.slow
def test_a_hundred_thousand_messages_are_judged_in_one_pass(profile: str) -> None:
    """Prints the speed. The cost is linear: ten times the faults need about the same number of queries."""
    history = History(tuple(long_history(120_000)))
    began = time.perf_counter()
    report = check(history)
    speed = len(history.events) / (time.perf_counter() - began)
    assert not report.violations, report.violations[:3]
    assert report.owed == 120_000
    assert 0 < report.lost < 2000
    print(f"{len(history.events)} events, {report.lost} lost and excused: {speed:,.0f} events/s")
    if profile == "long":
        assert speed >= EVENTS_PER_S


@pytest.mark.slow
def test_the_table_of_promises_is_asked_a_number_of_times_that_does_not_grow_with_the_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[int] = []
    original = loss.promise
    monkeypatch.setattr(promises, "promise", lambda debt, faults: (asked.append(1), original(debt, faults))[1])
    counts = []
    for messages in (2_000, 20_000):
        asked.clear()
        check(History(tuple(long_history(messages))))
        counts.append(len(asked))
    assert counts[1] < 2 * counts[0], f"{counts}: bisection, not a question for each message"
