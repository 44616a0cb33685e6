"""A signal keeps a call that comes early; a broadcast does not."""

import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from trmq.runtime.signals import Broadcast, Signal


async def test_early_calls_wake_the_task_once(autojump_clock: MockClock) -> None:
    signal, woken = Signal(), 0
    signal.set()
    signal.set()
    with trio.move_on_after(1):
        while woken < 3:
            await signal.wait()
            woken += 1
    assert woken == 1


async def test_a_cancelled_wait_leaves_the_signal_set() -> None:
    signal = Signal()
    signal.set()
    with trio.move_on_after(0):
        await signal.wait()
    assert signal.is_set()


async def test_clear_does_not_lose_the_waiting_task(nursery: trio.Nursery) -> None:
    signal = Signal()
    nursery.start_soon(signal.wait)
    await wait_all_tasks_blocked()
    signal.clear()
    signal.set()
    await wait_all_tasks_blocked()
    assert not nursery.child_tasks


async def test_a_broadcast_wakes_exactly_the_tasks_that_wait(nursery: trio.Nursery) -> None:
    changed = Broadcast()
    changed.notify_all()
    nursery.start_soon(changed.wait)
    nursery.start_soon(changed.wait)
    await wait_all_tasks_blocked()
    assert len(nursery.child_tasks) == 2
    changed.notify_all()
    await wait_all_tasks_blocked()
    assert not nursery.child_tasks
