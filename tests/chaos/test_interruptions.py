"""Cancelling a client operation at any step harms no other task or client, also while a broker is silent."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from chaos.interruptions import DEEDS, Spoilt, interrupt
from client.test_seeded_bugs import ask_in_turn, queues_are_taken_in_turn
from trmq.client import consumer

pytestmark = pytest.mark.slow

CI_TRIES, LONG_TRIES = 5, 400
STEPS_MAX = 2000


def steps_of(deed: str, silent: bool) -> int:
    """The approximate number of steps that the operation takes."""
    high = 64
    while high < STEPS_MAX and not interrupt(deed, "steps", silent, high):
        high *= 2
    assert high < STEPS_MAX, f"{deed} does not end"
    return high


@pytest.mark.parametrize("silent", [False, True], ids=["all answer", "one is silent"])
@pytest.mark.parametrize("deed", DEEDS)
def test_whoever_is_cut_off_spoils_nothing_for_others(deed: str, silent: bool, seed: int, profile: str) -> None:
    dice, steps = random.Random(seed), steps_of(deed, silent)
    for _ in range(LONG_TRIES if profile == "long" else CI_TRIES):
        one, at = dice.randrange(1 << 20), dice.randrange(steps)
        try:
            interrupt(deed, one, silent, at)
        except BaseException as error:
            error.add_note(f"chaos.interruptions.interrupt({deed!r}, {one}, {silent}, {at})")
            raise
    print(f"{deed}: over after some {steps} steps")


def brokers_are_left_in_turn(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(consumer, "ask_each", ask_in_turn)


@pytest.mark.parametrize(("bug", "deed", "at"), [(queues_are_taken_in_turn, "consuming", 700), (brokers_are_left_in_turn, "leaving", 700)])
def test_a_seeded_bug_is_found(bug: Callable[[pytest.MonkeyPatch], None], deed: str, at: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the bug, one silent broker blocks more than its own queues."""
    interrupt(deed, 1, True, at)
    bug(monkeypatch)
    with pytest.raises(BaseExceptionGroup) as found:
        interrupt(deed, 1, True, at)
    assert found.group_contains(Spoilt)


@pytest.mark.parametrize("deed", DEEDS)
def test_whoever_is_cancelled_before_it_begins_ends(deed: str) -> None:
    interrupt(deed, 1, False, 0)
