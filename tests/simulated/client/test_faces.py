"""The runs through `trmq.aio` and `trmq.sync` really use these faces. See `conftest.py`."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest
import trio

import trmq
from trmq.faces import calls

from .consuming import Clock, fill
from .lab import running, take


async def test_a_call_crosses_the_real_bridge_and_takes_no_time(face: str, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    callers: set[str] = set()
    make = calls.Call.__init__

    def note_caller(call: calls.Call, *args: Any) -> None:
        if threading.get_ident() != here:
            callers.add("sync")
        elif not trio.lowlevel.in_trio_task() and asyncio.current_task():
            callers.add("aio")
        make(call, *args)

    here = threading.get_ident()
    async with running() as lab, lab.connect() as mq:
        await fill(mq, 1)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await trio.sleep(1)
            monkeypatch.setattr(calls.Call, "__init__", note_caller)
            began = trio.current_time()
            await consumer.assigned()
            await take(consumer, 1)
            assert trio.current_time() == began
    assert callers == {face} - {"trio"}


async def test_receive_gives_a_message_or_none(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq:
        await fill(mq, 40)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await trio.sleep(1)
            assert [(await consumer.receive(timeout=0)).offset for _ in range(40)] == list(range(40))
            began = trio.current_time()
            assert await consumer.receive(timeout=2) is None
            assert trio.current_time() - began == pytest.approx(2)
        with pytest.raises(trmq.ConnectionLost, match="consumer is closed"):
            await consumer.receive(timeout=2)
