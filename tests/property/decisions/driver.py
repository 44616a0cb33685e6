"""What the machines share that drive one class without Trio. Each of their rules plays a whole run from one seed."""

from __future__ import annotations

import sys

from property.machine import Machine, held
from trmq_specs.history import History


class Driver(Machine):
    """The rules append to `events`. They leave nothing open, so there is nothing to heal."""

    ALWAYS = {}

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.events = []

    def history(self):
        return History(tuple(self.events))

    def heal(self):
        pass

    def teardown(self):
        """An exception is often the late result of a wrong decision. If a clause has seen that decision, report the clause."""
        if isinstance(sys.exception(), Exception):
            held(self.final_verdict())
        super().teardown()
