"""`Search`: gives libFuzzer's inputs to a target, round by round."""

from __future__ import annotations

import gc
import time

from fuzz.findings import Journal, cause_of
from fuzz.oracles import require
from fuzz.rounds import Round
from fuzz.targets import ParserRound, Server, Target

INPUT_CPU_S = 5.0
"""The most processor time for one input. Instrumented code is several times slower than usual, and a script may have 24 large requests."""


class Search:
    """From `deadline` on, each input ends its round. So the last round is finished too when libFuzzer stops."""

    def __init__(self, target: Target, journal: Journal, deadline: float) -> None:
        self._target = target
        self._journal = journal
        self._deadline = deadline
        self._round: Round | ParserRound | None = None

    def take(self, data: bytes) -> None:
        """Play one input. Raises the cause of a finding, because Atheris prints neither a group of errors nor a chain."""
        try:
            self._take(data)
        except Exception as error:
            raise cause_of(error) from None

    def _take(self, data: bytes) -> None:
        if self._round is None:
            self._journal.clear()
            self._round = self._target.begin()
        self._journal.add(data)
        began = time.process_time()
        self._round.play(data)
        seconds = time.process_time() - began
        require(seconds < INPUT_CPU_S, f"an input took {seconds:.1f} s of processor time")
        if self._round.is_over or time.monotonic() > self._deadline:
            self._round.finish()
            self.close()

    def close(self) -> None:
        if self._round is not None:
            self._round.close()
            self._round = None
            if isinstance(self._target, Server):
                gc.collect()  # else the limit of memory would count the clusters of earlier rounds
