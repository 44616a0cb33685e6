"""The cores that this process may use, and how it shares them."""

from __future__ import annotations

import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import trio

SAMPLE_S = 1.0
SAMPLES = 5
BUSY_SAMPLES = 3
"""The process is busy if so many of its last `SAMPLES` reach `BUSY_SHARE`. A start, an election or one large request is over sooner."""
BUSY_SHARE = 0.1
"""A share of one core. A slave needs more at full load, and a master far less for 100 messages a second."""


def usable_cores(root: Path = Path("/")) -> int:
    """Count the cores of the process's affinity mask, or fewer if a container or systemd gives it a quota of CPU time."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return min([cores, *_quotas(root)])


async def use_batch_scheduling() -> None:
    """Choose Linux's SCHED_BATCH while this process is busy, unless the operator has chosen a policy. Run this as a task.

    Input then wakes a thread on a free core, but does not let it displace a running one. Where servers share busy cores, each would else
    interrupt the other for the first message of a burst, and pay for a whole round of its event loop. At a low load there is no burst to
    wait for, and each request would only wait for the time slice of a busy neighbour.
    """
    if sys.platform == "linux":
        with suppress(OSError):  # a sandbox may forbid it, and musl lacks it
            policy = os.SCHED_OTHER
            shares = deque[float](maxlen=SAMPLES)
            while os.sched_getscheduler(0) == policy:
                began = trio.current_time()
                used = time.process_time()
                await trio.sleep(SAMPLE_S)
                shares.append((time.process_time() - used) / (trio.current_time() - began))
                wanted = os.SCHED_BATCH if is_busy(shares, was_busy=policy == os.SCHED_BATCH) else os.SCHED_OTHER
                if wanted != policy and os.sched_getscheduler(0) == policy:
                    policy = wanted
                    for thread in threading.enumerate():
                        with suppress(ProcessLookupError):  # it has just ended
                            os.sched_setscheduler(thread.native_id or 0, policy, os.sched_param(0))


def is_busy(shares: Sequence[float], *, was_busy: bool) -> bool:
    """Whether the process counts as busy. `shares` are the latest samples of the share of a core that it has used.

    SCHED_BATCH itself lowers that share. So a busy time ends only when all samples are below half of `BUSY_SHARE`. It thus also outlasts
    the gap between two bursts.
    """
    return max(shares) >= BUSY_SHARE / 2 if was_busy else sum(share >= BUSY_SHARE for share in shares) >= BUSY_SAMPLES


def _own_cgroups(root: Path, controller: str) -> list[Path]:
    """Return the relative paths of the process's cgroup and its parents, up to the mount, where a container sees its own cgroup.

    `controller` is "" for version 2 of cgroups, which names none.
    """
    with suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, group = line.split(":", 2)
            if controller in controllers.split(","):
                own = Path(group.lstrip("/"))
                return [own, *own.parents]
    return [Path()]


def _quotas(root: Path) -> Iterator[int]:
    """The limits of the process's cgroup and of those above it, in whole cores. "max" and -1 mean no limit."""
    cgroups = root / "sys/fs/cgroup"
    version_2 = [[cgroups / group / "cpu.max"] for group in _own_cgroups(root, "")]
    version_1 = [[cgroups / "cpu" / group / f"cpu.cfs_{name}_us" for name in ("quota", "period")] for group in _own_cgroups(root, "cpu")]
    for files in (*version_2, *version_1):
        try:
            quota, period = (int(word) for file in files for word in file.read_text().split())
        except (OSError, ValueError):
            continue
        if quota > 0:
            yield math.ceil(quota / period)
