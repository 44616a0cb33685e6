"""The failure of an enqueued message counts as seen only when a caller gets it."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any

import pytest
import trio

import trmq
import trmq.aio
import trmq.sync
from host.faces.interrupts import interrupting
from trmq.client.send.sender import Sender
from trmq.faces.calls import Call

NOWHERE = "127.0.0.1:1"
CALLS = {"result": lambda producer, handle: handle.result(), "enqueue": lambda producer, handle: producer.enqueue("T", b"y")}
"""Both raise the failure. `enqueue` does so because the producer keeps no more of them."""


@pytest.fixture(autouse=True)
def sends_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    async def send(*_: object, **__: object) -> None:
        await trio.lowlevel.checkpoint()
        raise trmq.SendFailed("refused", "key", unknown=False)

    monkeypatch.setattr(Sender, "send", send)


@contextmanager
def when_a_call_fails(then: Callable[[], object]) -> Iterator[None]:
    """`then()` runs after the client has raised the error, and before the caller is woken."""

    def end(call: Call, *args: Any) -> None:
        if args:
            patch.undo()
            then()
        real(call, *args)

    real = Call.end
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Call, "end", end)
        yield


def raised_at_the_end(*, interrupted: bool) -> Any:
    return pytest.raises(ExceptionGroup, match="1 of the enqueued") if interrupted else nullcontext()


@pytest.mark.parametrize("interrupted", [True, False])
@pytest.mark.parametrize("call", CALLS)
def test_in_asyncio(call: str, interrupted: bool) -> None:
    async def main() -> None:
        async with trmq.aio.connect(NOWHERE) as mq, mq.producer(buffer_messages=1) as producer:
            handle = await producer.enqueue("T", b"x")
            with suppress(ExceptionGroup):
                await producer.flush()
            caller = asyncio.create_task(CALLS[call](producer, handle))
            with when_a_call_fails(caller.cancel if interrupted else int):
                await asyncio.wait([caller])
            assert caller.cancelled() if interrupted else caller.exception()

    with raised_at_the_end(interrupted=interrupted):
        asyncio.run(main())


@pytest.mark.parametrize("interrupted", [True, False])
@pytest.mark.parametrize("call", CALLS)
def test_in_a_thread(call: str, interrupted: bool) -> None:
    with (
        interrupting(signal.SIGUSR1, LookupError) as interrupt,
        raised_at_the_end(interrupted=interrupted),
        trmq.sync.connect(NOWHERE) as mq,
        mq.producer(buffer_messages=1) as producer,
    ):
        handle = producer.enqueue("T", b"x")
        with suppress(ExceptionGroup):
            producer.flush()
        got = LookupError if interrupted else (trmq.SendFailed, ExceptionGroup)
        with when_a_call_fails(interrupt if interrupted else int), pytest.raises(got):
            CALLS[call](producer, handle)
