"""The steps of a group that votes, as an observer of its messages and logs sees them. `tla_trace` checks them against `Vote.tla`."""

from __future__ import annotations

from typing import Literal, NamedTuple

Action = Literal["campaign", "grant", "win", "write", "join", "copy", "report", "commit", "lose"]


class Step(NamedTuple):
    """What `broker` has done in `term`. `end` is an offset: the commit mark after a "commit", and otherwise the end of its log.

    `event` is the number of the simulator's event, and gives the order of the steps. `other` is the receiver of a "grant" or a "report".
    A vote counts from its decision, but is noted only when its message leaves: a crash in between may undo it.
    A "join" is a truncation for the master of `term`, or the start of a connection to it. A "lose" is a fault that has taken records.
    """

    event: int
    action: Action
    broker: str
    term: int
    end: int = 0
    other: str = ""
