"""The clock of the simulated tests."""

import pytest
from trio.testing import MockClock

from trmq.sim.clock import JumpClock


@pytest.fixture
def autojump_clock(request):
    """Replaces pytest-trio's fixture with a clock that gives the same times in fewer turns of the loop."""
    if request.node.get_closest_marker("repeat"):  # the bridges to asyncio and to threads do their work in those idle turns
        return MockClock(autojump_threshold=0)
    return JumpClock()
