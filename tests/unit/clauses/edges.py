"""Hand-written histories at the edge of an exemption. The brokers a0 and a1 form the group a, and b0 is the master of the group b."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import pytest

import trmq_specs.history as h
from trmq_specs.clause import Verdict

QUEUE = ("T", 0)
RETRIES = ("%RETRY%g", 0)


@dataclass(frozen=True)
class Edge:
    """Two histories that differ in one circumstance. The clause excuses the one `inside` the exemption, and not the one `outside`."""

    clause: str
    exemption: str
    inside: list
    outside: list

    def check(self) -> None:
        found = self._violations(self.inside)
        assert not found, f"the history inside the exemption breaks the clause: {found}"
        assert self._violations(self.outside), "the history outside the exemption passes"

    def _violations(self, events: list) -> list:
        return Verdict().judge(h.History(tuple(events)), [self.clause]).violations


def each(edges: Iterable[Edge]):
    return pytest.mark.parametrize("edge", edges, ids=lambda edge: f"{edge.clause}: {edge.exemption}")


def timeline(*parts) -> list:
    """These events and lists of events, sorted by time."""
    events = [event for part in parts for event in (part if isinstance(part, list) else [part])]
    return sorted(events, key=lambda event: event.at)


def master(node="a0", at=0, *, role="ASYNC_MASTER", sync_flush=False, **settings):
    return h.BrokerStarted(node, node[0], 0, role, sync_flush, at=at, **settings)


def slave(node="a1", at=0, **settings):
    return h.BrokerStarted(node, node[0], 1, "SLAVE", False, at=at, **settings)


def cluster(**settings_of_a0):
    return [master(**settings_of_a0), slave(), master("b0")]


def stop(how, at, node="a0"):
    return h.NodeStopped(node, how, at)


def restart(how, at, node="a0"):
    """The node is back one second later."""
    start = master if node.endswith("0") else slave
    return [stop(how, at, node), start(node, at + 1)]


def fault(why, began, ended, node="a0"):
    return [h.FaultBegan(node, why, began), h.FaultEnded(node, why, ended)]


def pause(began, ended, node="a0"):
    return [h.NodePaused(node, began), h.NodeResumed(node, ended)]


def corrupted(at, node="a0"):
    return h.LogCorrupted(node, at)


def send(at, id="m", *, offset=0, status="OK", took_s=0, wait=True):
    """One attempt at a0. Its record ends at byte 100."""
    return [
        h.SendAttempted(id, "p", "a", 0, at=at),
        h.SendReceived(id, "a0", wait, at),
        h.SendAnswered(id, "a0", status, offset, 100, at + took_s),
        h.AnswerReceived(id, "a0", status, at + took_s),
    ]


def log(at, *ids, node="a0", data=b"", start=0):
    records = tuple(h.LogRecord(id, QUEUE, offset, 100 * offset, 100, 0) for offset, id in enumerate(ids))
    return h.LogSnapshot(node, node[0], at, start, data, records, at)


def joined(at=0, member="c", **settings):
    return h.ConsumerJoined(member, "g", at=at, **settings)


def left(how, at, member="c", group="g"):
    return h.ConsumerLeft(member, group, how, at)


def delivered(at, offset=0, *, id="m", member="c", queue=QUEUE, times=0):
    return h.MessageDelivered(member, id, queue, "a", offset, at, times=times)


def handled(at, *, good=True):
    return h.MessageHandled("c", "g", "m", QUEUE, "a", 0, good, at)


def commit(at, offset, member="c"):
    return h.OffsetCommitted("g", "a", QUEUE, offset, at, member, "a0")


def told_offset(at, offset, member="c"):
    return h.OffsetAnswered(member, "a0", "g", "a", QUEUE, offset, at)


def pull(at, code="FOUND", *, asked=0, next=0, node="a0", **fields):
    return h.PullAnswered("c", node, QUEUE, "a", asked, code, next, 0, at=at, **fields)


def send_back(at, times=0, *, good=True, late=False, member="c"):
    """The group allows one retry, which is due after 10 s. So `times=1` asks for a dead letter."""
    return [h.SendBackReceived(member, "a0", "g", "m", times, 0, 1, at=at), h.SendBackAnswered(member, "a0", "g", "m", good, at, late)]


def delayed(at):
    """The message is due after 10 s."""
    return [*send(at), h.DelayRequested("m", "a0", "T", 3, at)]


def final_read(at, *ids):
    return h.FinalRead(ids, at=at)
