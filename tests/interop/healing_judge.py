"""Judges the events of `interop.healing` at the consumers. A key is KIND-NUMBER."""

from __future__ import annotations

from collections import Counter
from math import inf

JAVA_GROUPS = ("push", "orderly", "pop")
GROUPS = (*JAVA_GROUPS, "go")
"""Go's has "tried" each message before it has "handled" it."""
KEYS = 8
"""Ordered messages whose numbers are equal modulo this have one sharding key."""
PRECISION_MS = 1000
"""Of timers."""
LEASE_MS = 30_000
"""How long a member trusts a queue lock."""


class Judge:
    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.locks_lost_ms = -inf
        """When a manual master last died. The next does not know its queue locks, so two members may share a queue for one lease."""
        self.violations: list[str] = []
        self.failures: list[str] = []
        """The sends that did not get SEND_OK."""
        self.owed: set[tuple[str, str]] = set()
        """(group, key) of the messages that were acknowledged or committed, and are not handled yet."""
        self._handled: set[tuple[str, str]] = set()
        self._committed: set[str] = set()
        self._due: dict[str, int] = {}

    def event(self, ms: int, event: str, key: str, detail: str) -> None:
        kind = key.partition("-")[0]
        if event == "failed" or (event == "sent" and detail != "SEND_OK"):
            self.failures.append(f"{ms} {key}: {detail}")
        if event == "committed" or (event == "sent" and kind != "transaction"):
            self._committed.add(key)
            self.owed.update(
                one for group in GROUPS if (group == "orderly") == (kind == "ordered") if (one := (group, key)) not in self._handled
            )
        if event in ("tried", "handled") and ms < self._due.get(key, 0) - PRECISION_MS:
            self.violations.append(f"{key} came {self._due[key] - ms} ms early")
        if event == "handled":
            self._on_handled(key, detail)
        elif event == "due":
            self._due[key] = int(detail)
        elif event == "shared" and ms > self.locks_lost_ms + LEASE_MS:
            self.violations.append(f"two members worked on the queue of {key} at once")
        else:
            self.counts[f"{detail if event == 'sent' and detail != 'SEND_OK' else event} {kind}"] += 1

    def _on_handled(self, key: str, group: str) -> None:
        kind, _, number = key.partition("-")
        self.counts[f"{'repeated' if (group, key) in self._handled else 'handled'} by {group}"] += 1
        self._handled.add((group, key))
        self.owed.discard((group, key))
        if kind == "ordered" and int(number) >= KEYS and (group, f"ordered-{int(number) - KEYS}") not in self._handled:
            self.violations.append(f"{key} came before its predecessor")
        if kind == "transaction" and key not in self._committed:
            self.violations.append(f"{key} was not committed, but {group} got it")

    def missing(self, due_by_ms: float) -> list[tuple[str, str]]:
        return sorted(one for one in self.owed.copy() if self._due.get(one[1], 0) <= due_by_ms)
