"""Background work appends nothing after its master was deposed."""

from __future__ import annotations

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from trmq.broker.base.master_work import with_room, write_all
from trmq.host import WouldBlock


@pytest.mark.parametrize("helper", ["write_all", "with_room"])
async def test_a_wait_that_ends_in_the_step_of_the_cancellation_is_followed_by_no_append(helper):
    resumed, tries = trio.Event(), []

    def append():
        tries.append(resumed.is_set())
        if not resumed.is_set():
            raise WouldBlock(resumed.wait)

    async def attempt():
        append()

    async def commit(): ...

    async with trio.open_nursery() as nursery:
        nursery.start_soon(*((write_all, [append], commit) if helper == "write_all" else (with_room, attempt)))
        await wait_all_tasks_blocked()
        resumed.set()
        nursery.cancel_scope.cancel()
    assert tries == [False]
