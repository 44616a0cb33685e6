"""The cores that this process may use, and how it shares them."""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def usable_cores(root: Path = Path("/")) -> int:
    """The cores of its affinity mask, or fewer if a container or systemd gives it a quota of CPU time."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return min([cores, *_quotas(root)])


def use_batch_scheduling() -> None:
    """Choose Linux's SCHED_BATCH for this thread, unless the operator has chosen a policy. Its share of CPU time stays the same.

    Input then wakes the thread on a free core, but does not let it displace a running one. Where servers share busy cores, each would
    else interrupt the other for the first message of a burst, and pay for a whole round of its event loop. But at a low load, each
    request waits for the time slice of a busy neighbour. So it is not the default.
    """
    if sys.platform == "linux":
        with suppress(OSError):  # a sandbox may forbid it, and musl lacks it
            if os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def _quotas(root: Path) -> Iterator[int]:
    """The limits of the process's cgroup and of those above it, in whole cores. "max" and -1 mean no limit."""
    own = Path("/")
    with suppress(OSError, StopIteration):
        own = next(Path(line[3:]) for line in (root / "proc/self/cgroup").read_text().splitlines() if line.startswith("0::/"))
    cgroups = root / "sys/fs/cgroup"
    version_2 = [[cgroups / group.relative_to("/") / "cpu.max"] for group in (own, *own.parents)]
    for files in (*version_2, [cgroups / "cpu/cpu.cfs_quota_us", cgroups / "cpu/cpu.cfs_period_us"]):
        try:
            quota, period = (int(word) for file in files for word in file.read_text().split())
        except (OSError, ValueError):
            continue
        if quota > 0:
            yield math.ceil(quota / period)
