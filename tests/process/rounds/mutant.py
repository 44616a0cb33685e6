"""`python -m process.rounds.mutant NAME serve ...`: the installed program with one seeded bug of tests/chaos/bugs/mutants.py in it."""

from __future__ import annotations

import sys

import pytest

from support.seeded import load_bugs

if __name__ == "__main__":
    name = sys.argv.pop(1)
    load_bugs("chaos.bugs.mutants")[name].plant(pytest.MonkeyPatch())
    from trmq.cli import main

    sys.exit(main())
