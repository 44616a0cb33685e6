"""Each kind of file is flipped, zeroed, truncated and removed: at a master and at a slave, running, stopped and killed, in each mode."""

from __future__ import annotations

import pytest

from simulated.damage.rows import cases
from simulated.damage.scene import check

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("case", cases(), ids=str)
def test_the_group_mends_the_damage(case, seed):
    check(case, seed)
