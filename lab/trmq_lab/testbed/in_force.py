"""The faults that last. The history gets the beginning and the end of each."""

from __future__ import annotations

from collections.abc import Callable

import attrs
import trio

from trmq_lab.testbed.nodes import Nodes
from trmq_specs.history import FaultBegan, FaultEnded


@attrs.frozen(eq=False)
class Fault:
    """`why` is its name in the history. Of two faults on one link or disk, the first end undoes both, unless the other can `renew`."""

    why: str
    places: tuple[str, ...]
    undo: Callable[[], object] = lambda: None
    renew: Callable[[], object] = lambda: None


class InForce:
    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self.faults: list[Fault] = []

    def begin(self, fault: Fault) -> Fault:
        for place in fault.places:
            self._nodes.note_at(place, FaultBegan(place, fault.why, trio.current_time()))
        self.faults.append(fault)
        return fault

    def end(self, fault: Fault) -> None:
        """Does nothing if the fault has ended."""
        if fault not in self.faults:
            return
        self.faults.remove(fault)
        fault.undo()
        for other in self.faults:
            other.renew()
        for place in fault.places:
            self._nodes.note_at(place, FaultEnded(place, fault.why, trio.current_time()))

    def end_all(self) -> None:
        while self.faults:
            self.end(self.faults[-1])

    def lasts(self, seconds: float, fault: Fault) -> None:
        async def end_later() -> None:
            await trio.sleep(seconds)
            self.end(fault)

        self.begin(fault)
        self._nodes.nursery.start_soon(end_later)

    def passes(self, node: str, why: str) -> None:
        """Record a fault that takes no time."""
        self.end(self.begin(Fault(why, (node,))))
