"""`python broken.py BUG serve ...`: trmq with one seeded bug of `bugs.py`."""

from __future__ import annotations

import sys

from support.seeded import Patch, load_bugs
from trmq import kernel
from trmq.cli import main

BUGS = load_bugs("process.verify")

if __name__ == "__main__":
    kernel.compiled = False  # the bugs of a send are in the Python path
    BUGS[sys.argv[1]].plant(Patch())
    main(sys.argv[2:])
