"""The histogram of event loop delays."""

from __future__ import annotations

import trio
from trio.testing import MockClock

from trmq.remoting import loop_delay


async def test_a_long_step_is_seen(mock_clock: MockClock) -> None:
    delay = loop_delay()
    assert loop_delay() is delay
    for _ in range(1000):
        await trio.sleep(0)
    assert delay.quantile_ms(0.5) <= 1.024  # the lowest bucket
    mock_clock.jump(0.3)  # in the middle of a step: no other task could run
    await trio.sleep(0)
    assert delay.longest_s == 0.3
    assert delay.quantile_ms(0.99) <= 1.024
    assert delay.quantile_ms(1) == 300


async def test_quantiles_name_the_class(mock_clock: MockClock) -> None:
    delay = loop_delay()
    for _ in range(100_000):
        delay.add(0.000_3)
    for _ in range(1000):
        delay.add(0.01)
    assert delay.quantile_ms(0.5) == 0.512
    assert delay.quantile_ms(0.999) == 10


class Freeze(trio.abc.Instrument):
    """Lets a second pass while the event loop waits for input."""

    def __init__(self, clock: MockClock) -> None:
        self._clock = clock

    def before_io_wait(self, timeout: float) -> None:
        self._clock.jump(1)
        trio.lowlevel.remove_instrument(self)


async def test_a_freeze_between_rounds_counts_and_a_long_round_counts_once(mock_clock: MockClock) -> None:
    delay = loop_delay()

    async def over_half_a_second() -> int:
        for _ in range(5):
            await trio.sleep(0)
        return sum(delay.counts[20:])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(delay.count_freezes)
        assert await over_half_a_second() == 0
        trio.lowlevel.add_instrument(Freeze(mock_clock))
        assert await over_half_a_second() == 1
        mock_clock.jump(1)
        assert await over_half_a_second() == 2
        nursery.cancel_scope.cancel()
