"""The end of a run, after the faults are healed: an operator brings the groups back, and a reader looks at every disk."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import permutations

from trmq_lab.event_sim.invariants import Invariant
from trmq_lab.event_sim.node import BrokerGroup, BrokerNode
from trmq_lab.event_sim.store import QUEUES, TOPIC, records_of, visible
from trmq_lab.event_sim.world import EventWorld, S
from trmq_specs.history import FinalRead, LogCorrupted, LogRecord, LogSnapshot, ReplicasIdle

SETTLE = 15 * S
MOMENT = 1
"""All snapshots are taken at one moment."""


def restore(world: EventWorld, groups: Collection[BrokerGroup]) -> None:
    """Start all nodes, change the master where that is needed, and let the slaves catch up."""
    for group in groups:
        start_all((group.master, *group.nodes))
    world.run(world.now + 3 * S)
    for group in groups:
        if successor := next((node for node in group.slaves() if not node.lost and should_take_over(node)), None):
            group.promote(successor)
            start_all(group.nodes)
        else:
            stop_damaged_slaves(group)
    world.run(world.now + SETTLE)
    if not all(is_settled(node) for group in groups for node in group.nodes):
        world.run(world.now + SETTLE)  # a dead slave holds dispatch back until the master drops its connection
    for group in groups:
        ends = {node.name: node.end for node in group.nodes if node.up and node.observe() == node.end} if group.master.up else {}
        world.note(ReplicasIdle(SETTLE / S, group.name, ends, True, world.seconds))


def is_settled(node: BrokerNode) -> bool:
    return node.store is None or node.end == node.store.store.flushed == node.store.store.confirm == node.store.durability.indexed


def start_all(nodes: Iterable[BrokerNode]) -> None:
    for node in nodes:
        if not node.up and not node.lost:
            node.start()


def stop_damaged_slaves(group: BrokerGroup) -> None:
    """A damaged slave with records that its master lost can neither follow nor take over. The operator stops it for a resync."""
    for slave in group.slaves():
        if slave.up and slave.observer.damaged and not slave.observer.own_tail and slave.observe() < slave.end:
            slave.end_round(close=True)


def should_take_over(slave: BrokerNode) -> bool:
    """An operator promotes a slave that holds records that its master lacks, or whose master is down or damaged."""
    master = slave.group.master
    sound = not slave.observer.damaged
    ahead = slave not in slave.group.replaced and sound and slave.observe() < slave.end
    return ahead or (slave.up and (not master.up or (sound and bool(master.observer.damaged))))


def final_read(world: EventWorld, groups: Collection[BrokerGroup]) -> None:
    ids = [id for group in groups for id in readable_ids(world, group)]
    world.note(FinalRead(tuple(ids), frozenset(node.name for group in groups for node in group.nodes if not node.up), world.seconds))
    if len(set(ids)) < len(ids):
        world.sometimes["a message is stored twice"] += 1


def readable_ids(world: EventWorld, group: BrokerGroup) -> Iterable[str]:
    """The messages that the running nodes can serve. Where they differ, the master's record counts."""
    for source, node in permutations(group.nodes, 2):
        for _ in range(node.observer.copied_damage(source.observer)):
            world.sometimes["damage was copied to a slave"] += 1
            world.note(LogCorrupted(node.name, world.seconds))
    readable = {node: snapshot(world, node) for node in group.nodes if not node.lost}
    return {phy: id for node in (*group.slaves()[::-1], group.master) if node.up for phy, id in readable[node].items()}.values()


def snapshot(world: EventWorld, node: BrokerNode) -> dict[int, str]:
    """Write a node's log into the history. Returns offset -> id of its sound records."""
    observer = node.observer
    seen = visible(node.disk)
    start, data = observer.undamaged() if observer.damaged else seen
    records, bad = records_of(start, data)
    world.note(LogSnapshot(node.name, node.group.name, MOMENT, *seen, () if observer.damaged else records, world.seconds))
    if observer.damaged:  # a reader that uses the index finds all records but the damaged ones
        bad = frozenset(r.phy_offset for r in records if observer.raw(r.phy_offset, r.end) != data[r.phy_offset - start : r.end - start])
    elif not bad:
        check_store(node, records, start, data)
    if bad and node.up:
        world.sometimes["a damaged record was not delivered"] += 1
    return {r.phy_offset: r.id for r in records if r.phy_offset not in bad}


def check_store(node: BrokerNode, records: tuple[LogRecord, ...], start: int, data: bytes) -> None:
    """Compare a running broker's marks and queues with the undamaged log on its disk."""
    if node.store is not None:
        store = node.store.store
        Invariant.SETTLED.check(node.name, holds=is_settled(node))
        for queue_id in range(QUEUES):
            stored = [data[r.phy_offset - start : r.end - start] for r in records if r.queue[1] == queue_id]
            index = store.open_queue(TOPIC, queue_id).index
            Invariant.QUEUES.check(node.name, holds=index.max_offset - index.min_offset == len(stored))
            pulled = store.pull(TOPIC, queue_id, index.min_offset, len(stored), 1 << 30)
            Invariant.QUEUES.check(node.name, holds=b"".join(pulled.slices) == b"".join(stored))
