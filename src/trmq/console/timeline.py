"""`Timeline`: compares each sample of the cluster with the one before, and keeps the differences as events."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

EVENTS_MAX = 1000
Group = Mapping[str, Any]
"""A broker group as `Picture` has it."""


class Timeline:
    """The latest changes of the cluster.

    `events` begins with the newest. An event has a kind and no sentence, because the page translates it.
    """

    def __init__(self) -> None:
        self.events: deque[dict[str, Any]] = deque(maxlen=EVENTS_MAX)
        self._groups: dict[str, Group] = {}
        self._name_servers: Mapping[str, bool] = {}
        self._now = 0

    def take(self, now: int, groups: Sequence[Group], name_servers: Mapping[str, bool]) -> None:
        """Compare a sample with the one before, and add the events. `now` is its wall time in ms."""
        self._now = now
        if not self.events:
            self._add("started")
        for address, answers in name_servers.items():
            if answers != self._name_servers.get(address, True):
                self._add("namesrv_up" if answers else "namesrv_down", address=address)
        for group in groups:
            if not any(member["denied"] for member in group["members"]):
                self._compare(self._groups.get(group["broker"]), group)
        self._groups = {group["broker"]: group for group in groups}
        self._name_servers = name_servers

    def _compare(self, old: Group | None, new: Group) -> None:
        if old is not None:
            before = {member["address"]: member for member in old["members"]}
            for member in sorted(new["members"], key=lambda member: member["alive"]):  # an outage comes before its effects
                if kind := _change(before.get(member["address"]), member):
                    self._add(kind, broker=new["broker"], address=member["address"], role=member["role"])
        if old is None or (old["master"], old["epoch"]) != (new["master"], new["epoch"]):
            kind = "no_master" if new["master"] is None else "master" if old is None else "new_master"
            self._add(kind, broker=new["broker"], address=new["master"], epoch=new["epoch"])

    def _add(self, kind: str, **details: object) -> None:
        """Put an event first in `events`, with the time of the present sample."""
        self.events.appendleft({"ms": self._now, "kind": kind, **details})


def _change(old: Mapping[str, Any] | None, new: Mapping[str, Any]) -> str | None:
    """The kind of event for one broker between two samples, or None. Of several changes, only the first one below is named.

    `old` is None for a new member. `link` is a slave's connection to its master, and counts only if both samples have one.
    """
    if old is None or old["alive"] != new["alive"]:
        return "up" if new["alive"] else "down"
    if old["role"] != new["role"]:
        return "role"
    if old["link"] and new["link"] and old["link"]["broken"] != new["link"]["broken"]:
        return "link_lost" if new["link"]["broken"] else "link_back"
    return None
