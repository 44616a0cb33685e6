"""A crash inside every single disk call of a workload: killed or out of power, in both flush modes, and the result is checked.

The log, its queues and the answers are compared with the producers' history: see `specs/`.
"""

from __future__ import annotations

import pytest

from chaos.store_faults.judging import EVERY, judge
from chaos.store_faults.sweep import RETENTION, WORKLOAD, crashes_in_recovery, sweep
from trmq_specs.clause import checks

pytestmark = pytest.mark.slow

WORKLOADS = {"work": WORKLOAD, "retention": RETENTION}


@checks(*EVERY, "P-FLUSH-1", "P-FLUSH-2", "P-FLUSH-3")
@pytest.mark.parametrize("sync_flush", [False, True], ids=["async", "sync"])
@pytest.mark.parametrize("workload", WORKLOADS)
def test_a_crash_in_every_disk_call(workload: str, sync_flush: bool, profile: str) -> None:
    for seed in range(20 if profile == "long" else 1):
        variants = 6 if profile == "long" else 1
        judge(sweep(f"{workload}/{seed}", WORKLOADS[workload], sync_flush=sync_flush, variants=variants), at_least=100)


@checks("P-REC-2", "P-REC-3", "P-REC-5", "P-REC-6", "P-REC-7")
@pytest.mark.parametrize("sync_flush", [False, True], ids=["async", "sync"])
@pytest.mark.parametrize("workload", WORKLOADS)
def test_a_crash_in_every_disk_call_of_a_recovery(workload: str, sync_flush: bool, profile: str) -> None:
    every = 1 if profile == "long" else 3
    for fuse in range(14, 200, 4 if profile == "long" else 61):
        judge(crashes_in_recovery(f"recovery/{fuse}", WORKLOADS[workload], fuse, sync_flush=sync_flush, step=every), at_least=0)
