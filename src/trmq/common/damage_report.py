"""`DamageReport`: the damage that a broker knows of in its store, and its repairs so far.

Every part that checks a file reports here. A broker with a finding is unfit, so it lets a sound member of its group serve. Status, metrics
and the console show the findings.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import msgspec

logger = logging.getLogger("trmq.broker")


class Finding(msgspec.Struct, frozen=True):
    """One damaged part of a store."""

    path: str
    """The file or folder, relative to the store."""
    text: str
    """For the operator: what is damaged, and what happens next."""
    is_lasting: bool = False
    """The broker has tried to repair it, and has found no sound copy."""


class DamageReport:
    """The present findings of one broker, by a key that the reporting part chooses. It outlives each opening of the store."""

    def __init__(self, clock: Callable[[], float] = float) -> None:
        self.findings: dict[str, Finding] = {}
        self.found = 0
        """The findings since the broker's start."""
        self.repaired = 0
        self.since = 0.0
        """The time by `clock` since which there has been a finding."""
        self._clock = clock

    def note(self, key: str, finding: Finding) -> None:
        """Add or update a finding, and log it unless that was done before."""
        former = self.findings.get(key)
        if not self.findings:
            self.since = self._clock()
        if former is None:
            self.found += 1
        if former is None or (finding.is_lasting and not former.is_lasting):
            logger.log(logging.ERROR if finding.is_lasting else logging.WARNING, "%s", finding.text)
        self.findings[key] = finding

    def note_repaired(self, key: str, how: str) -> None:
        """Remove a finding, if there is one, and log the repair. `how` ends the sentence: "from the copy at ..."."""
        if (finding := self.findings.pop(key, None)) is not None:
            self.repaired += 1
            logger.warning("%s is repaired %s", finding.path, how)

    def withdraw(self, key: str) -> None:
        """Remove a finding that needs no repair any more, for example because retention has deleted the file."""
        self.findings.pop(key, None)

    def age_s(self) -> float:
        """For how long there has been a finding. 0 if there is none."""
        return self._clock() - self.since if self.findings else 0.0
