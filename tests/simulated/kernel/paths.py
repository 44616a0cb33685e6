"""Test rig: runs the same story with the kernel and without it."""

from __future__ import annotations

import struct
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
import trio._core._run as trio_run  # private: the scheduler's generator
from trio.testing import MockClock

from simulated.broker.harness import BrokerRig
from trmq import kernel
from trmq.sim.disk import SimDisk

needs_kernel = pytest.mark.skipif(not kernel.compiled, reason="the kernel is not built or is switched off: install with cargo on the PATH")
STORED = ("commitlog/", "consumequeue/", "index/", "trmq/checksums/")


def on_both_paths(story: Callable[..., Awaitable[Any]], *arguments: Any) -> list[Any]:
    """The results with the kernel, and in pure Python."""
    results = []
    for compiled in (True, False):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(kernel, "compiled", compiled)
            trio_run._r.seed(1)
            results.append(trio.run(story, *arguments, clock=MockClock(autojump_threshold=0)))
    return results


def files(disk: SimDisk) -> dict[str, bytes]:
    """An index file is named after the moment of its first put, and a few keys may wait for more. So these files are numbered."""
    paths = sorted(path for path in disk.paths() if path.startswith(STORED))
    return {f"index/{at}" if path.startswith("index/") else path: disk.peek(path) for at, path in enumerate(paths)}


class RawPeer:
    """Writes bytes to a broker. The broker's wall clock moves only between two writes, so both paths store the same times."""

    def __init__(self, lab: BrokerRig) -> None:
        self.lab, self.stream = lab, None
        self.now_ms = 1_798_310_000_000
        lab.broker.host.wall_ms = lab.broker._now_ms = lab.broker.store.now_ms = lab.broker.store.index._wall_ms = lambda: self.now_ms
        lab.broker.opened.store_service.clock.now_ms = lab.broker.host.wall_ms
        lab.broker.opened.store_service.clock.skew_ms = lambda: 0  # or a single broker would correct its clock at each look

    async def ask(self, data: bytes, wait_s: float = 1.0) -> list[bytes]:
        """The frames that come back, sorted, and b"" if the broker closes the connection."""
        self.now_ms += 700
        if self.stream is None:
            self.stream = await self.lab.world.host("peer").connect((self.lab.world.host("broker").ip, self.lab.broker.address[1]))
        received, frames = b"", []
        with trio.move_on_after(wait_s):
            try:
                await self.stream.send_all(data)
                async for piece in self.stream:
                    received += piece
            except trio.BrokenResourceError:
                pass
            self.stream, frames = None, [b""]
        while received:
            size = 4 + struct.unpack_from(">I", received)[0]
            frames.append(received[:size])
            received = received[size:]
        return sorted(frames)
