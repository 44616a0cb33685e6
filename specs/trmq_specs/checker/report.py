"""The result of the history checker."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

CLAUSES = {
    "H1": "P-LOSS-1",
    "H2": "P-HIS-2",
    "H3": "P-HIS-3",
    "H4": "P-DUP-1",
    "H5": "P-HIS-5",
    "H6": "P-HIS-6",
    "H7": "P-HIS-7",
    "H8": "P-HIS-8",
    "H9": "P-HIS-9",
    "H10": "P-HA-1",
}
"""Rule -> its clause."""


class Violation(NamedTuple):
    rule: str
    clause: str
    witness: str
    """A sentence that describes the violation."""


@dataclass
class Report:
    """The result of a check. `witnesses` counts how often each rule applied."""

    events: int = 0
    witnesses: Counter[str] = field(default_factory=Counter)
    violations: list[Violation] = field(default_factory=list)
    owed: int = 0
    """The number of messages that were answered with SEND_OK."""
    promised: int = 0
    """How many of those must survive the faults."""
    lost: int = 0
    """How many of the others are missing. Their loss is allowed."""

    def add(self, rule: str, witness: str) -> None:
        self.violations.append(Violation(rule, CLAUSES[rule], witness))

    def broken(self) -> list[str]:
        """The rules that were violated, each once."""
        return sorted({violation.rule for violation in self.violations}, key=lambda rule: int(rule[1:]))
