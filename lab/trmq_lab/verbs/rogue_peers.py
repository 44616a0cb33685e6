"""Rogue peers send bad input to a simulated server, while a normal client (the neighbour) checks that the server still answers.

A rogue peer connects and sends one entry of `bad_input`. It then waits until the server closes the connection, or until every timeout
has passed.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from types import MappingProxyType

import attrs
import trio

from trmq.wire.frame import FrameDecoder
from trmq_lab.bad_input import BAD_INPUTS, Port, request
from trmq_lab.cluster import Cluster
from trmq_lab.taps.network_tap import HA_PORT, NAMES_PORT, PORT, ROGUE_HOST
from trmq_lab.testbed.hindrances import send_and_stay
from trmq_specs.history import BadInputReceived, Disconnected, ErrorAnswered, NeighbourServed

NEIGHBOUR = "neighbour"
PORTS: Mapping[Port, int] = MappingProxyType({"clients": PORT, "names": NAMES_PORT, "slaves": HA_PORT})
STAYS_S = 140.0
NEIGHBOUR_WAITS_S = 5.0
GOOD: Mapping[Port, int] = MappingProxyType({"clients": 28, "names": 206})
"""The neighbour's request codes: a broker's runtime information, a name server's topic list."""


@attrs.define(eq=False)
class RogueConnection:
    """Records the events of a rogue peer's connection. `left`: bytes that the server has not read; negative once that is recorded."""

    lab: Cluster
    number: int
    node: str
    port: Port
    what: str
    left: int
    answers: FrameDecoder = attrs.Factory(FrameDecoder)

    def read(self, size: int) -> None:
        """The server has read `size` bytes."""
        self.left -= size
        if self.left == 0:
            self.left = -1
            due = BAD_INPUTS[self.port][self.what].due
            self.lab.note(BadInputReceived(self.number, self.node, self.port, self.what, due, trio.current_time()))

    def answered(self, data: bytes) -> None:
        if self.port != "slaves":
            for answer in self.answers.feed(data):
                self.lab.note(ErrorAnswered(self.number, answer.code, trio.current_time()))

    def ended(self, by: str) -> None:
        if by == self.node:
            self.lab.note(Disconnected(self.number, trio.current_time()))


async def send_garbage(lab: Cluster, node: str, port: Port, what: str) -> bool:
    """Send the bad input `what` and keep reading in the background. Returns whether the server accepted the connection."""
    data = BAD_INPUTS[port][what].make(lab.world.rng(f"noise {len(lab.tap.rogue_connections)}"))
    try:
        with trio.fail_after(1):
            stream = await lab.dial(node, PORTS[port], ROGUE_HOST)
    except (OSError, trio.TooSlowError):
        return False
    visit = RogueConnection(lab, len(lab.tap.rogue_connections) // 2, node, port, what, len(data))
    lab.tap.rogue_connections[stream._in] = lab.tap.rogue_connections[stream._out] = visit
    visit.read(0)
    lab.nursery.start_soon(send_and_stay, stream, data, STAYS_S)
    lab.nursery.start_soon(ask_as_neighbour, lab, node, "names" if port == "names" else "clients")
    return True


async def ask_as_neighbour(lab: Cluster, node: str, port: Port) -> None:
    """Send one valid request and record how long the answer takes."""
    began = trio.current_time()
    decoder = FrameDecoder()
    answered = False
    with suppress(OSError, trio.BrokenResourceError), trio.move_on_after(NEIGHBOUR_WAITS_S):
        async with await lab.dial(node, PORTS[port], NEIGHBOUR) as stream:
            await stream.send_all(request(GOOD[port]))
            while not answered:
                data = await stream.receive_some()
                answered = bool(decoder.feed(data))
                if not data:
                    break
    lab.note(NeighbourServed(node, port, began, answered, trio.current_time()))
