"""Seeded bugs that let a rogue peer harm more than its own connection."""

from __future__ import annotations

from typing import Any

import attrs
import trio

from simulated.remoting.helpers import hub_of
from support.patching import wrap
from support.seeded import Patch, bug
from trmq.broker.serving.server.ports import MainPort
from trmq.errors import RemoteProtocolError
from trmq.remoting.connection import Connection
from trmq.remoting.hub import Hub
from trmq.wire.codes import ResponseCode
from trmq.wire.frame import FrameDecoder

STORY = ("garbage_at_every_port",)


@bug("P-STR-1", stories=STORY)
def junk_is_skipped(patch: Patch) -> None:
    """The server discards an invalid frame and keeps the connection open."""

    def feed(original: Any, self: FrameDecoder, data: bytes) -> Any:
        commands = original(self, data)
        self.failed = None
        return commands

    wrap(patch, FrameDecoder, "feed", feed)


@bug("P-STR-2", stories=STORY)
def half_a_frame_is_kept(patch: Patch) -> None:
    wrap(
        patch,
        Hub,
        "__init__",
        lambda original, self, host, limits, *args: original(self, host, attrs.evolve(limits, frame_timeout=1e6, idle_timeout=1e6), *args),
    )


@bug("P-STR-3", stories=STORY)
def strange_requests_are_dropped(patch: Patch) -> None:
    """A request with an unknown code gets no answer."""

    def handle(original: Any, self: MainPort, conn: Any, command: Any) -> Any:
        answer = original(self, conn, command)
        return None if command.code not in self.broker.round.handlers else answer

    wrap(patch, MainPort, "handle", handle)


@bug("P-STR-4", stories=STORY)
def junk_ends_the_server(patch: Patch) -> None:
    """An error on one connection stops the server."""

    def close_soon(original: Any, self: Connection, reason: str) -> None:
        if self.decoder.failed is not None:
            raise RemoteProtocolError(reason, ResponseCode.SYSTEM_ERROR)
        original(self, reason)

    wrap(patch, Connection, "close_soon", close_soon)


@bug("P-STR-4", stories=STORY)
def half_a_frame_holds_up_the_others(patch: Patch) -> None:
    """An incomplete frame on one connection blocks the answers on all others."""

    async def deliver(original: Any, self: Connection, *answers: Any) -> Any:
        while any(other.partial_since for other in hub_of(self).connections):
            await trio.sleep(1)
        return await original(self, *answers)

    wrap(patch, Connection, "write_answers", deliver)
