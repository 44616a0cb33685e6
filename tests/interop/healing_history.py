"""Turns the lines of the clients of `interop.healing` into a history for each topic. A key is KIND-NUMBER.

The clauses get fewer excuses than they allow: no message may become a dead letter, and all timers count as of one term. A send with any
status counts as accepted, except while a group has two masters.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from trmq_specs.features.applications import HandlerBegan, HandlerEnded, KeyPlaced, LocksForgotten, WorkAccepted, WorkEnded
from trmq_specs.features.timer import CLOCK_S, TimerConsumed, TimerSent
from trmq_specs.features.transactions import TransactionDelivered, WorkDone
from trmq_specs.history import Event, History

from .applications import DEFAULT_RETRIES

JAVA_GROUPS = ("push", "orderly", "pop")
GROUPS = {"work": ("push", "pop", "go"), "orders": ("orderly",)}
"""By topic. Go's has "tried" each message before it has "handled" it."""
CLAUSES = {"work": ("P-APP-1", "P-TMR-1", "P-TXN-1"), "orders": ("P-APP-1", "P-APP-3", "P-APP-4", "P-APP-5")}
KINDS = ("ordered", "plain", "async", "timer", "delayed", "transaction", "trmq")
KEYS = 8
"""Ordered messages whose numbers are equal modulo this have one sharding key."""
BROKER_GROUP, UNKNOWN = "broker-a", -1
"""Only the first broker group has the ordered topic."""
QUEUES = frozenset((BROKER_GROUP, id) for id in range(4))
PRECISION_S = 1
"""A timer may be so much earlier by the clients' clock. It includes the clause's own tolerance."""
HANDLER_MAX_S = 2


def number_of(key: str) -> int:
    """The clauses know messages by number: timer-17 is 3000000017."""
    kind, _, number = key.partition("-")
    return KINDS.index(kind) * 10**9 + int(number)


def topic_of(key: str) -> str:
    return "orders" if key.startswith("ordered-") else "work"


class Recorder:
    """It also follows the clients' progress, for which the rounds wait."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.failures: list[str] = []
        """The sends that did not get SEND_OK."""
        self.owed: set[tuple[str, str]] = set()
        """(group, key) of the messages that were acknowledged or committed, and are not handled yet."""
        self.has_two_masters = False
        """The replaced one will drop the messages that its slave lacks. Those did not get SEND_OK."""
        self._droppable: set[str] = set()
        self._handled: set[tuple[str, str]] = set()
        self._due_ms: dict[str, int] = {}
        self._running: dict[tuple[str, str], list[HandlerBegan]] = {}
        self._events: dict[str, list[tuple[float, Event]]] = {topic: [] for topic in GROUPS}
        """Each with the time of its line. On a busy machine, the lines of one client may be read seconds after those of the other."""

    def note(self, ms: int, word: str, key: str, detail: str) -> None:
        self._count(ms, word, key, detail)
        for event in self._translate(ms / 1000, word, key, detail):
            self._events[topic_of(key)].append((ms / 1000, event))

    def locks_lost(self, at: float) -> None:
        """Two members may share a queue for one lease from now. P-APP-5 would also excuse the rest of a handler that began in it."""
        self._events["orders"].append((at - HANDLER_MAX_S, LocksForgotten(BROKER_GROUP, at - HANDLER_MAX_S)))

    def missing(self, due_by_ms: float) -> list[tuple[str, str]]:
        return sorted(one for one in self.owed.copy() if self._due_ms.get(one[1], 0) <= due_by_ms)

    def histories(self, ended_at: float) -> Iterator[tuple[History, tuple[str, ...]]]:
        for topic, groups in GROUPS.items():
            ends = [WorkEnded(group, DEFAULT_RETRIES, frozenset(), ended_at) for group in groups]
            events = [event for _, event in sorted(self._events[topic], key=lambda one: one[0])]
            yield History((*events, *ends), origin=f"topic {topic}"), CLAUSES[topic]

    def _count(self, ms: int, word: str, key: str, detail: str) -> None:
        has_other_status = word == "sent" and detail != "SEND_OK"
        if word == "failed" or has_other_status:
            self.failures.append(f"{ms} {key}: {detail}")
        if word not in ("due", "placed", "began", "handled"):
            self.counts[f"{detail if has_other_status else word} {key.partition('-')[0]}"] += 1

    def _translate(self, at: float, word: str, key: str, detail: str) -> Iterator[Event]:
        if word in ("tried", "handled") and key in self._due_ms:
            yield TimerConsumed(key, at, term=0)
        match word:
            case "due":
                self._due_ms[key] = int(detail)
                yield TimerSent(key, int(detail) / 1000 - PRECISION_S + CLOCK_S, term=0, calm=False)
            case "sent" if self.has_two_masters and detail != "SEND_OK":
                self._droppable.add(key)
            case "sent" if not key.startswith("transaction-"):
                yield self._accept(at, key)
            case "committed":
                yield WorkDone(key, True, 0.0, at)
                yield self._accept(at, key)
            case "rolled_back":
                yield WorkDone(key, False, 0.0, at)
            case "placed" if key not in self._droppable:
                yield KeyPlaced(number_of(key), number_of(key) % KEYS, (BROKER_GROUP, int(detail)), QUEUES, at)
            case "began":
                group, member, queue_id = detail.split()
                began = HandlerBegan(member, group, True, number_of(key), (BROKER_GROUP, int(queue_id)), at)
                self._running.setdefault((member, key), []).append(began)
                yield began
            case "handled":
                yield from self._finish(at, key, *detail.split())

    def _accept(self, at: float, key: str) -> WorkAccepted:
        self.owed.update((group, key) for group in GROUPS[topic_of(key)] if (group, key) not in self._handled)
        return WorkAccepted(number_of(key), at)

    def _finish(self, at: float, key: str, group: str, member: str = "") -> Iterator[Event]:
        """Only an orderly handler names its member, and has reported its beginning."""
        if member:
            began = self._running[member, key].pop(0)
        else:
            began = HandlerBegan(group, group, False, number_of(key), (BROKER_GROUP, UNKNOWN), at)
            yield began
        yield HandlerEnded(began, "success", at)
        if key.startswith("transaction-"):
            yield TransactionDelivered(key, UNKNOWN, (UNKNOWN, UNKNOWN), at)
        self.counts[f"{'repeated' if (group, key) in self._handled else 'handled'} by {group}"] += 1
        self._handled.add((group, key))
        self.owed.discard((group, key))  # last, so that the history is complete when nothing is owed
