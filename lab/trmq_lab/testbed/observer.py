"""Watches the connections and the disks of manual groups, and writes the history. It decodes all traffic, which is slow."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

import trio

from trmq.config import BrokerConfig
from trmq.sim.world import SimHost
from trmq_lab.taps.choices import Choices
from trmq_lab.taps.disks import DiskLog
from trmq_lab.taps.network_tap import NetworkTap
from trmq_lab.testbed.nodes import Nodes
from trmq_lab.testbed.settings import SEGMENT
from trmq_specs.history import BrokerRemembers, BrokerStarted, Event, LogSnapshot, TailTruncated


class Observer:
    """Taps the network from its creation on. `is_up` says whether a broker has recovered its log and runs."""

    def __init__(self, nodes: Nodes, group_of: Callable[[str], str], is_up: Callable[[str], bool]) -> None:
        self._nodes = nodes
        self._group_of = group_of
        self._is_up = is_up
        self.logs: dict[str, DiskLog] = {}
        self.roles: dict[str, int] = {}
        """Node -> its broker id, now or last."""
        self.masters: dict[str, str] = {}
        """Group -> the node that was last started as its master."""
        self.choices: Mapping[str, Choices] = {}
        """By the host of a producer."""
        self.named: set[str] = set()
        self.last_start = 0.0
        self._logs_at_start: dict[str, tuple[int, bytes]] = {}
        self._moment = 0
        self.tap = nodes.world.net.tap = NetworkTap(self)

    # --- for the network tap

    def note(self, event: Event) -> None:
        self._nodes.note(event)

    def log_of(self, node: str) -> DiskLog | None:
        return self.logs.get(node)

    def group_of(self, node: str) -> str:
        return self._group_of(node)

    def slaves_of(self, group: str) -> list[str]:
        return [node for node in self.roles if node != self.masters.get(group) and self.group_of(node) == group]

    def choice_of(self, producer: str, id: str, topic: str, group: str) -> tuple[dict[str, int], frozenset[str]]:
        if producer not in self.choices:
            return {}, frozenset()
        return self.tap.writable(producer, topic), self.choices[producer].bad(id, topic, group)

    def cached_bytes(self, node: str) -> int:
        return self._nodes.world.hosts[node].memory * 40 // 100

    def master_of(self, group: str) -> str:
        return self.masters[group]

    # --- starts

    def role_begins(self, host: SimHost, config: BrokerConfig) -> None:
        node = host.name
        if config.broker_id == 0:
            self.masters[self.group_of(node)] = node
            self.tap.ha.master_began()
        former = self.logs.get(node)
        log = self.logs[node] = DiskLog(host.disk, SEGMENT, None if former is None else former.corruptions)
        if former is not None and former.originals:
            log.originals = former.originals
            log.restart()
        for other in self.logs.values():
            other.same = 0
        self.roles[node] = config.broker_id
        self.last_start = trio.current_time()
        self.note(_start_event(node, config, log))
        if config.duplicate_window_keys:
            self.note(BrokerRemembers(node, config.duplicate_window_keys, config.duplicate_window_ms / 1000, trio.current_time()))

    def recovered(self, node: str, log_end: int) -> None:
        self.logs[node].came_back(log_end)
        self.remember_log(node)

    def remember_log(self, node: str) -> None:
        """`look` compares with this state to find a truncation."""
        log = self.logs[node]
        self._logs_at_start[node] = (log.start, log.read(log.start, log.end - log.start))

    # --- the disks

    def look(self, nodes: Collection[str] | None = None) -> None:
        """Record the log on the disks of these nodes, or on every disk. After a power cut a log may be torn until its broker starts."""
        self._moment += 1
        self._note_cuts()
        for node in sorted(self.logs if nodes is None else nodes):
            log = self.logs[node]
            data = log.read(log.start, log.end - log.start)
            now = trio.current_time()
            self.note(LogSnapshot(node, self.group_of(node), self._moment, log.start, data, log.records(), now))

    def _note_cuts(self) -> None:
        """Record each node that has truncated its log since its start, with the tail that it saved."""
        for node, (start, before) in list(self._logs_at_start.items()):
            log = self.logs.get(node)
            if log is None or not self._is_up(node):
                continue
            now = log.read(start, len(before))
            if now[: len(before)] == before or log.start > start:
                continue
            same = next((n for n, (a, b) in enumerate(zip(now, before, strict=False)) if a != b), min(len(now), len(before)))
            kept: dict[str, bytes] = {path: log.disk.peek(path) for path in log.disk.paths() if path.startswith("trmq/tail-")}
            path = max((path for path in kept if _begins(path) <= start + same), key=_begins, default=None)
            low = start + same if path is None else int(path.split("-")[1])
            aside = None if path is None else kept[path]
            self.note(TailTruncated(node, low, start + len(before), before[low - start :], aside, trio.current_time()))
            self.remember_log(node)


def _copies_needed(config: BrokerConfig) -> int:
    """The copies that SEND_OK promises. 0 stands for all connected slaves and the master."""
    if config.broker_role != "SYNC_MASTER":
        return 1
    if config.enable_auto_in_sync_replicas:  # the master may lower its demand to the minimum at any time
        return config.min_in_sync_replicas
    wanted = getattr(config, "in_sync_replicas", "2")
    return 0 if wanted == "all" else int(wanted or 2)


def _start_event(node: str, config: BrokerConfig, log: DiskLog) -> Event:
    return BrokerStarted(
        node,
        config.broker_name,
        config.broker_id,
        config.broker_role,
        config.flush_disk_type == "SYNC_FLUSH",
        _copies_needed(config),
        config.min_in_sync_replicas,
        config.ha_max_gap_not_in_sync,
        segment_size=SEGMENT,
        from_last_segment=config.sync_from_last_file,
        log_min=log.start,
        log_end=log.end,
        at=trio.current_time(),
    )


def _begins(tail: str) -> int:
    return int(tail.split("-")[1])
