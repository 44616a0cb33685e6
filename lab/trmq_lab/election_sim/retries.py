"""Which runs have windows over UNIQ_KEY, and the events that the window's clauses need. Other runs have none of these events."""

from __future__ import annotations

from functools import lru_cache

from trmq.config import BrokerConfig
from trmq_lab.election_sim.node import GROUP, Node
from trmq_lab.election_sim.store import SIZE, TOPIC, message
from trmq_lab.election_sim.window import Window, window_config
from trmq_specs.history import BrokerRemembers, BrokerStarted, LogRecord, LogSnapshot, SendAnswered, SendAttempted, SendReceived

CLAUSES = ("P-ONCE-1", "P-ONCE-2")
LIMITS = (window_config(100), window_config(100), window_config(100), window_config(3), window_config(100, 2_000))
"""Keys leave the last two windows during a run."""


def limits(seed: int) -> BrokerConfig | None:
    """Three seeds in ten have windows."""
    return LIMITS[seed // 10 % len(LIMITS)] if seed % 10 in (0, 4, 7) else None


def open_window(node: Node) -> Window | None:
    """Call this at each start."""
    world = node.world
    if (config := limits(world.plan.seed)) is None:
        return None
    world.note(BrokerStarted(node.name, GROUP, node.number + 1, "SLAVE", world.plan.sync_flush, at=world.seconds))
    world.note(BrokerRemembers(node.name, config.duplicate_window_keys, config.duplicate_window_ms / 1000, world.seconds))
    return Window(config, node.log)


def note_send(node: Node, id: str) -> None:
    if node.window is not None:
        node.world.note(SendAttempted(id, "client", GROUP, 0, topic=TOPIC, at=node.world.seconds))
        node.world.note(SendReceived(id, node.name, at=node.world.seconds))


def note_answer(node: Node, id: str, queue_offset: int, offset: int) -> None:
    """In a reckless run, a broker may have to truncate a record that it has acknowledged."""
    if node.window is not None and not node.world.plan.reckless:
        node.world.note(SendAnswered(id, node.name, "OK", queue_offset, offset + SIZE, node.world.seconds))


def note_log(node: Node) -> None:
    if node.window is not None:
        node.world.note(LogSnapshot(node.name, GROUP, 0, 0, node.log.data, _records(node.log.data), node.world.seconds))


@lru_cache(1)
def _records(log: bytes) -> tuple[LogRecord, ...]:
    found = [(message(log[at : at + SIZE]), at) for at in range(0, len(log), SIZE)]
    return tuple([LogRecord(one[0], (TOPIC, 0), one[1], at, SIZE, 0) for one, at in found if one is not None])
