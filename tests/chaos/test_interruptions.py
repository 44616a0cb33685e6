"""Cancelling a client operation at any step harms no other task or client, also while a broker is silent."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from chaos.interruptions import ACTIONS, Harmed, interrupt
from simulated.client.bugs import ask_in_turn, queues_are_taken_in_turn
from trmq.client.consume import consumer

pytestmark = pytest.mark.slow

CI_TRIES, LONG_TRIES = 5, 400
STEPS_MAX = 2000


def steps_of(action: str, silent: bool) -> int:
    """The approximate number of steps that the operation takes."""
    high = 64
    while high < STEPS_MAX and not interrupt(action, "steps", silent, high):
        high *= 2
    assert high < STEPS_MAX, f"{action} does not end"
    return high


@pytest.mark.parametrize("silent", [False, True], ids=["all answer", "one is silent"])
@pytest.mark.parametrize("action", ACTIONS)
def test_whoever_is_cut_off_spoils_nothing_for_others(action: str, silent: bool, seed: int, profile: str) -> None:
    rng, steps = random.Random(seed), steps_of(action, silent)
    for _ in range(LONG_TRIES if profile == "long" else CI_TRIES):
        one, at = rng.randrange(1 << 20), rng.randrange(steps)
        try:
            interrupt(action, one, silent, at)
        except BaseException as error:
            error.add_note(f"chaos.interruptions.interrupt({action!r}, {one}, {silent}, {at})")
            raise
    print(f"{action}: over after some {steps} steps")


def brokers_are_left_in_turn(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(consumer, "ask_each", ask_in_turn)


@pytest.mark.parametrize(
    ("bug", "action", "at"), [(queues_are_taken_in_turn, "consuming", 700), (brokers_are_left_in_turn, "leaving", 700)]
)
def test_a_seeded_bug_is_found(bug: Callable[[pytest.MonkeyPatch], None], action: str, at: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the bug, one silent broker blocks more than its own queues."""
    interrupt(action, 1, True, at)
    bug(monkeypatch)
    with pytest.raises(BaseExceptionGroup) as found:
        interrupt(action, 1, True, at)
    assert found.group_contains(Harmed)


@pytest.mark.parametrize("action", ACTIONS)
def test_whoever_is_cancelled_before_it_begins_ends(action: str) -> None:
    interrupt(action, 1, False, 0)
