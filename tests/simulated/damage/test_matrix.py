"""Each kind of file is flipped, zeroed, truncated and removed: at a master and at a slave, running, stopped and killed, in each mode."""

from __future__ import annotations

import pytest

from simulated.damage.rows import ROWS, cases, packed_cases
from simulated.damage.scene import check

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("case", packed_cases(), ids=str)
def test_the_group_mends_the_damage(case, seed):
    check(case, seed)


@pytest.mark.long
@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.name)
def test_the_group_mends_one_kind_of_file_alone(row, seed):
    for case in cases():
        if case.rows == (row,):
            check(case, seed)
