"""`KeyWindow` agrees with a plain list, also when all hashes share a few slots."""

from __future__ import annotations

import random

import pytest

from trmq.common.key_window import ABSENT, KeyWindow


@pytest.mark.parametrize("size", [1, 2, 7])
def test_it_agrees_with_a_list(seed: int, size: int) -> None:
    rng, window, now, value = random.Random(seed), KeyWindow(size, 10), 0, 0
    hashes = [high << 40 | low for high in (-3, 0, 5, 9) for low in (0, 1)]
    model: list[list[int | None]] = []  # hash (None: removed), value, time
    for _ in range(2000):
        match rng.choice(["add", "add", "add", "remove", "take back", "stamp"]):
            case "add" | "remove" as verb:
                window.remove(hashed := rng.choice(hashes))
                model = [[None if one == hashed else one, *rest] for one, *rest in model]
                if verb == "add":
                    assert window.add(hashed, value)
                    assert not window.add(hashed, value + 1)
                    model, value = [*model, [hashed, value, None]][-size:], value + 1
            case "take back":
                value = max(0, value - rng.randrange(4))
                assert not window.take_back(value)
                model = [entry for entry in model if (entry[1] or 0) < value]
            case "stamp":
                window.stamp(now := now + rng.randrange(6))
                model = [[one, at, now if time is None else time] for one, at, time in model if time is None or now - time < 10]
        known = {one: at for one, at, _ in model}
        assert [window.find(one) for one in hashes] == [known.get(one, ABSENT) for one in hashes]


def test_a_long_tail_is_taken_back_in_steps() -> None:
    window = KeyWindow(20_000, 10)
    for number in range(12_000):
        window.add(number, number)
    assert [window.take_back(1) for _ in range(3)] == [True, True, False]
    assert (len(window), window.find(0), window.find(1)) == (1, 0, ABSENT)
