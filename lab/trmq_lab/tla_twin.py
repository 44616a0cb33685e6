"""The actions of `specs/tla/Replication.tla` in Python, for one broker group.

A test checks that this twin and TLC find the same number of states in the same scope. The twin then checks the traces of many runs
(`tla_trace`). TLC, which is slower, checks a few of them.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace

Log = tuple[int, ...]
Act = tuple[str | int, ...]


def prefix(one: Log, other: Log) -> bool:
    return one == other[: len(one)]


@dataclass(frozen=True)
class Rules:
    """The constants of the model. `most` limits the records. For a trace, `most` and `faults_max` are None."""

    slaves: tuple[str, ...] = ("s1",)
    need: int = 2
    sync_flush: bool = False
    faults: frozenset[str] = frozenset({"kill", "power", "machine"})
    faults_max: int | None = None
    most: int | None = None
    master: str = "m"

    @property
    def nodes(self) -> tuple[str, ...]:
        return (self.master, *self.slaves)


@dataclass(frozen=True)
class State:
    """The variables of the model. A tuple has one value for each member, in the order of `Rules.nodes`."""

    log: tuple[Log, ...]
    dur: tuple[int, ...]
    wrote: tuple[frozenset[int], ...]
    lead: int
    alive: frozenset[int]
    served: frozenset[int]
    said: tuple[int, ...]
    heard: tuple[int, ...]
    waiting: frozenset[int] = frozenset()
    acked: frozenset[int] = frozenset()
    next: int = 1
    faults: int = 0


def put(values: tuple, at: int, value: object) -> tuple:  # type: ignore[type-arg]  # any element type
    return (*values[:at], value, *values[at + 1 :])


@dataclass
class Twin:
    """The next-state relation: `after(state, act)` returns the next state, or None if the action is not enabled."""

    rules: Rules
    none: tuple[int, ...] = field(init=False)

    def __post_init__(self) -> None:
        self.none = (0,) * len(self.rules.nodes)

    def start(self) -> State:
        count = len(self.rules.nodes)
        return State(((),) * count, self.none, (frozenset(),) * count, 0, frozenset(range(count)), frozenset(), self.none, self.none)

    def _count(self, log: Log, durable: int) -> Log:
        return log[:durable] if self.rules.sync_flush else log

    def _has(self, s: State, n: int, log: Log, durable: int) -> State:
        wrote = s.wrote[n] | set(self._count(log, durable))
        return replace(s, log=put(s.log, n, log), dur=put(s.dur, n, durable), wrote=put(s.wrote, n, wrote))

    def after(self, s: State, act: Act) -> State | None:
        name = str(act[0])
        n = self.rules.nodes.index(str(act[1])) if len(act) > 1 and isinstance(act[1], str) else s.lead
        k = int(act[-1]) if len(act) > 1 and isinstance(act[-1], int) else 0
        found: State | None = getattr(self, f"_{name}")(s, n, k)
        return found

    def _store(self, s: State, n: int, k: int) -> State | None:
        if s.lead not in s.alive or (self.rules.most is not None and s.next > self.rules.most):
            return None
        grown = self._has(s, s.lead, (*s.log[s.lead], s.next), s.dur[s.lead])
        return replace(grown, waiting=s.waiting | {s.next}, next=s.next + 1)

    def _flush(self, s: State, n: int, k: int) -> State | None:
        return self._has(s, n, s.log[n], k) if n in s.alive and s.dur[n] < k <= len(s.log[n]) else None

    def _connect(self, s: State, n: int, k: int) -> State | None:
        good = s.lead in s.alive and n in s.alive and n != s.lead and n not in s.served and prefix(s.log[n], s.log[s.lead])
        return replace(s, served=s.served | {n}) if good else None

    def _refuse(self, s: State, n: int, k: int) -> State | None:
        return s if s.lead in s.alive and n in s.alive and n != s.lead and not prefix(s.log[n], s.log[s.lead]) else None

    def _replicate(self, s: State, n: int, k: int) -> State | None:
        at = len(s.log[n])
        return self._has(s, n, (*s.log[n], s.log[s.lead][at]), s.dur[n]) if n in s.served and at < len(s.log[s.lead]) else None

    def _say(self, s: State, n: int, k: int) -> State | None:
        good = n in s.served and s.said[n] < k <= len(self._count(s.log[n], s.dur[n]))
        return replace(s, said=put(s.said, n, k)) if good else None

    def _hear(self, s: State, n: int, k: int) -> State | None:
        return replace(s, heard=put(s.heard, n, k)) if s.heard[n] < k <= s.said[n] else None

    def _ack(self, s: State, n: int, k: int) -> State | None:
        log = s.log[s.lead]
        if s.lead not in s.alive or not 1 <= k <= len(log) or log[k - 1] not in s.waiting:
            return None
        if sum(s.heard[m] >= k for m in range(len(s.log)) if m != s.lead) < self.rules.need - 1:
            return None
        if self.rules.sync_flush and s.dur[s.lead] < k:
            return None
        return replace(s, acked=s.acked | {log[k - 1]}, waiting=s.waiting - {log[k - 1]})

    def _fail(self, s: State, n: int, kind: str) -> State | None:
        limit = self.rules.faults_max
        if kind not in self.rules.faults or n not in s.alive or (limit is not None and s.faults >= limit):
            return None
        gone = replace(s, served=s.served - {n}, faults=s.faults + (limit is not None))
        return replace(gone, served=frozenset(), said=self.none, heard=self.none, waiting=frozenset()) if n == s.lead else gone

    def _kill(self, s: State, n: int, k: int) -> State | None:
        return self._fail(s, n, "kill")

    def _power(self, s: State, n: int, k: int) -> State | None:
        gone = self._fail(s, n, "power") if s.dur[n] <= k <= len(s.log[n]) else None
        return gone and replace(gone, log=put(s.log, n, s.log[n][:k]))

    def _machine(self, s: State, n: int, k: int) -> State | None:
        gone = self._fail(s, n, "machine")
        return gone and replace(gone, alive=gone.alive - {n})

    def _return(self, s: State, n: int, k: int) -> State | None:
        if n in s.alive or k not in (0, len(s.log[n])):
            return None
        return replace(s, alive=s.alive | {n}, log=put(s.log, n, s.log[n][:k]), dur=put(s.dur, n, min(s.dur[n], k)))

    def _promote(self, s: State, n: int, k: int) -> State | None:
        log = s.log[n]
        if n not in s.alive or n == s.lead or any(len(s.log[t]) > len(log) for t in s.alive if t != s.lead):
            return None
        if s.lead in s.alive and (len(s.log[s.lead]) >= len(log) or not prefix(s.log[s.lead], log)):
            return None
        return replace(s, lead=n, served=frozenset(), said=self.none, heard=self.none, waiting=frozenset())

    def _truncate(self, s: State, n: int, k: int) -> State | None:
        log = s.log[n]
        lead = s.log[s.lead]
        if n not in s.alive or n == s.lead or s.lead not in s.alive or n in s.served or k >= len(log):
            return None
        if k and (prefix(log, lead) or not prefix(log[:k], lead)):
            return None
        if self.rules.most is not None and not self._keeps_acked(s, n, k):
            return None
        return replace(s, log=put(s.log, n, log[:k]), dur=put(s.dur, n, min(s.dur[n], k)))

    def _keeps_acked(self, s: State, n: int, k: int) -> bool:
        """Whether another member keeps each acknowledged record that this truncation removes. Traces need not obey this."""
        others = {r for m in s.alive - {n} for r in self._count(s.log[m], s.dur[m])}
        return not (s.acked & set(s.log[n][k:])) - others

    def acts(self) -> Iterator[Act]:
        """Every action with every parameter. The scope must be bounded."""
        most = self.rules.most or 0
        yield ("store",)
        for n in self.rules.nodes:
            for name in ("kill", "machine", "connect", "replicate", "promote"):
                yield (name, n)
            for k in range(most + 1):
                for name in ("flush", "power", "return", "say", "hear", "truncate"):
                    yield (name, n, k)
        for k in range(1, most + 1):
            yield ("ack", k)

    def states(self) -> int:
        """The number of reachable states."""
        acts = tuple(self.acts())
        seen = {self.start()}
        open_ = list(seen)
        while open_:
            state = open_.pop()
            for act in acts:
                found = self.after(state, act)
                if found is not None and found not in seen:
                    seen.add(found)
                    open_.append(found)
        return len(seen)

    def rejected(self, acts: list[Act]) -> tuple[int, Act] | None:
        """The index and the action of the first step of a trace that the model does not allow, or None."""
        state = self.start()
        for at, act in enumerate(acts):
            found = self.after(state, act)
            if found is None:
                return at, act
            state = found
        return None
