"""Model: which slaves have the log that their master had at some time. The clauses about changes of tables and locks share it."""

from __future__ import annotations

from typing import NamedTuple

from .history import AckSent, BrokerStarted, History, LogSent, NodeStopped, SlaveConnected


class Copied(NamedTuple):
    """A log offset of a master, and the slaves that have copied its log up to there."""

    end: int
    """At the time in question, the master's log had reached at most this offset."""
    since: dict[str, float]
    """The slaves that have reported that much, each with the time of its first such report."""


def copied_log(history: History, master: str, at: float) -> Copied | None:
    """Find the slaves that have copied all that the log of `master` had at the time `at`, before that broker stopped or started again.

    The history does not have the log's end at `at`. So this takes the end that the master names in its first transfer from then on.

    Returns None if this master had no slave between its start and `at`, or sent to none between then and the end of its role.
    """
    slaves: dict[int, str] = {}
    found: Copied | None = None
    had_slave = False
    for event in history.events:
        match event:
            case BrokerStarted(node=node) | NodeStopped(node=node) if node == master and event.at > at:
                break
            case BrokerStarted(node=node) if node == master:
                had_slave = False
            case SlaveConnected() if event.master == master:
                slaves[event.session] = event.slave
                had_slave |= event.at < at
            case LogSent(session=session) if session in slaves and event.at >= at and found is None:
                found = Copied(event.master_end, {})
            case AckSent(session=session) if session in slaves and found is not None and event.offset >= found.end:
                found.since.setdefault(slaves[session], event.at)
    return found if had_slave else None
