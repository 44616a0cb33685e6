"""Parallel requests to several peers: a slow peer delays only its own answer."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from trmq.client.core.parallel import ask_each, ask_first
from trmq.errors import ConnectionLost, RemoteRefused, RequestTimeout

Clock = trio.testing.MockClock


class Peers:
    """Peers by name, with their answer times. A negative time means a failure after that long."""

    def __init__(self, **seconds: float) -> None:
        self.seconds = seconds
        self.asked: list[tuple[float, str]] = []
        self.cancelled: list[str] = []

    async def ask(self, name: str) -> str:
        self.asked.append((trio.current_time(), name))
        try:
            await trio.sleep(abs(self.seconds[name]))
        except trio.Cancelled:
            self.cancelled.append(name)
            raise
        if self.seconds[name] < 0:
            raise ConnectionLost(name)
        return name.upper()


async def test_all_are_asked_at_once_and_each_has_its_own_patience(autojump_clock: Clock) -> None:
    peers = Peers(slow=2, silent=1000, quick=1, dead=-0.5)
    began = trio.current_time()
    answers, failures = await ask_each(peers.seconds, peers.ask, patience=3)
    assert trio.current_time() - began == pytest.approx(3)
    assert list(answers.items()) == [("slow", "SLOW"), ("quick", "QUICK")], "in the order of the question"
    assert {name: type(error) for name, error in failures.items()} == {"silent": RequestTimeout, "dead": ConnectionLost}
    assert {at for at, _ in peers.asked} == {began}


async def test_one_or_nobody_to_ask(autojump_clock: Clock) -> None:
    peers = Peers(only=1)
    assert await ask_each([], peers.ask) == ({}, {})
    assert await ask_each(["only"], peers.ask) == ({"only": "ONLY"}, {})


async def test_the_first_answer_wins_and_the_next_is_asked_after_a_head_start(autojump_clock: Clock) -> None:
    peers = Peers(silent=1000, dead=-0.1, good=0.2, spare=0.2)
    began = trio.current_time()
    assert await ask_first(list(peers.seconds), peers.ask, head_start=0.5) == ("good", "GOOD")
    assert [(round(at - began, 3), name) for at, name in peers.asked] == [(0, "silent"), (0.5, "dead"), (0.6, "good")]
    assert peers.cancelled == ["silent"]


async def test_a_late_answer_counts_while_others_are_asked(autojump_clock: Clock) -> None:
    peers = Peers(late=0.7, silent=1000)
    assert await ask_first(["late", "silent"], peers.ask, head_start=0.5) == ("late", "LATE")


async def test_a_refusal_is_an_answer(autojump_clock: Clock) -> None:
    asked = []

    async def ask(name: str) -> str:
        asked.append(name)
        raise RemoteRefused(17, "no such topic")

    with pytest.raises(RemoteRefused):
        await ask_first(["a", "b"], ask, head_start=0.5)
    assert asked == ["a"]


async def test_nobody_answers(autojump_clock: Clock) -> None:
    peers = Peers(a=-1, b=-1)
    with pytest.raises(ConnectionLost):
        await ask_first(["a", "b"], peers.ask, head_start=5)
    assert [name for _, name in peers.asked] == ["a", "b"]
