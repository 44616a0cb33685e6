"""The limits of `KeyWindow`. `property/decisions/windows.py` searches what it must keep."""

from __future__ import annotations

from trmq.common.key_window import ABSENT, KeyWindow


def test_an_entry_leaves_when_its_time_is_over_or_the_window_is_full() -> None:
    window = KeyWindow(2, 10)
    for number in range(3):
        window.add(number, number)
        window.stamp(number)
    assert [window.find(number) for number in range(3)] == [ABSENT, 1, 2]
    window.expire(11)
    assert [window.find(number) for number in range(3)] == [ABSENT, ABSENT, 2]


def test_a_long_tail_is_taken_back_in_steps() -> None:
    window = KeyWindow(20_000, 10)
    for number in range(12_000):
        window.add(number, number)
    assert [window.take_back(1) for _ in range(3)] == [True, True, False]
    assert (len(window), window.find(0), window.find(1)) == (1, 0, ABSENT)
