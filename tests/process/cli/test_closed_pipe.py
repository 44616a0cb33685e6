"""A table that is printed into a closed pipe, as in `trmq ha status | head -1`."""

from __future__ import annotations

import io
import sys

import pytest

from trmq.cli.base.output import Output, show


class ClosedPipe(io.StringIO):
    def write(self, text: str) -> int:
        if text:
            raise BrokenPipeError
        return 0


def test_the_error_is_the_one_that_commands_end_quietly_with(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdout", ClosedPipe())
    with pytest.raises(BrokenPipeError):
        show([{"name": "a"}], Output.table)
