"""Simulated time and links for the members of one Raft group. The storm and the scripted elections both run on it."""

from __future__ import annotations

import heapq
import random
from abc import ABC, abstractmethod
from collections.abc import Callable
from itertools import count
from typing import Any

from trmq.raft.messages import Message


class Network(ABC):
    def __init__(self, seed: int) -> None:
        self.dice = random.Random(seed)
        self.now = 0.0
        self.up: dict[str, Any] = {}
        self.cuts: set[tuple[str, str]] = set()
        self._events: list = []
        self._order = count()

    @abstractmethod
    def _core(self, name: str) -> Any:
        """The `Raft` or `Election` of a member that is up."""

    @abstractmethod
    def _deadline(self, name: str) -> float: ...

    @abstractmethod
    def _work(self, name: str) -> None:
        """Save and send what the member has ready."""

    def _later(self, delay: float, *call) -> None:
        heapq.heappush(self._events, (self.now + delay, next(self._order), call))

    def _pass(self, seconds: float, until: Callable[[], object] = lambda: False) -> None:
        end = self.now + seconds
        while self.now < end and not until():
            deadline, name = min(((self._deadline(name), name) for name in self.up), default=(end, ""))
            event = self._events[0][0] if self._events else end
            self.now = max(self.now, min(deadline, event, end))
            if self._events and event <= self.now:
                function, *arguments = heapq.heappop(self._events)[2]
                function(*arguments)
            elif name and deadline <= self.now:
                self._core(name).tick(self.now)
                self._work(name)

    def _deliver(self, message: Message) -> None:
        if message.to in self.up and (message.sender, message.to) not in self.cuts:
            self._core(message.to).step(message, self.now)
            self._work(message.to)
