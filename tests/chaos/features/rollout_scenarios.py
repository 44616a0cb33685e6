"""Fixed steps of the machine `FilterRollouts`, in which the seeded bugs of P-FIL-4 show."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

from property.filter_rollouts import TAGS, FilterRollouts
from trmq_specs.history import History


def a_filter_changes(seed: str, patient: bool) -> Iterator[History]:
    """By pull and by pop: the new member restarts, and is away again while another broker becomes the master."""
    for kind in "pull", "pop":
        state = FilterRollouts()
        with closing(state):
            new = state.start(seed=0, deployment="three voters", kind=kind, old="paid", new="paid || refunded")
            state.send(list(TAGS) * 3, are_flaky=False)
            new = state.restart_a_member(new, "cleanly", away_s=8)
            state.leave(new, "cleanly")
            state.send(["refunded"] * 3, are_flaky=False)
            state.kill_the_master(is_replaced=True)
            state.restart_the_broker()
            state.run(state.recover)
        yield state.history()
