"""Distributes the test files to pytest's worker processes, so that no core is idle while a test waits.

Each core has one worker for files that compute. Two more workers take the files that mostly wait for other processes.
"""

from __future__ import annotations

import os

from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController

CORES_MAX, WAITING_WORKERS = 6, 2
WAITING = (
    "process/metrics/test_alerts.py",
    "process/deploy/",
    "interop/",
    "process/servers/",
    "process/rounds/",
    "process/verify/",
    "process/integrations/",
    "process/cli/servers/test_demo.py",
    "process/cli/servers/test_dev.py",
    "process/cli/servers/test_serve.py",
    "process/cli/servers/test_serve_groups.py",
    "process/cli/test_switch.py",
)
"""Folders and files whose tests mostly wait."""
LONG = (
    "interop/servers/test_moving.py",
    "interop/oracle/",
    "interop/grpc_clients/test_default_topic.py",
    "property/test_two_properties.py",
    "property/",
    "chaos/features/test_clauses.py",
    "chaos/test_past_bugs.py",
    "chaos/test_machine_kills.py",
    "chaos/test_scenarios.py",
    "chaos/test_outages.py",
    "chaos/store_faults/test_scenarios.py",
    "chaos/store_faults/test_crash_points.py",
    "process/cli/test_verbs.py",
    "chaos/test_cluster_sim.py",
    "simulated/log/test_follower.py",
    "simulated/broker/replication/test_role_change.py",
    "tree/test_tidy.py",
    "tree/test_static.py",
    "tree/test_packaging.py",
    "models/",
    "chaos/",
    "interop/",
    "process/rounds/",
    "process/verify/",
    "process/servers/",
    "simulated/failover/",
    "tree/",
)
"""These start first. A long file that starts last would keep one core busy alone."""


def worker_count(*, fast_subset: bool) -> int:
    """The fast subset hardly waits, and each further worker would collect all tests again."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return min(cores, CORES_MAX) + (0 if fast_subset else WAITING_WORKERS)


def rank(path: str, waiting_worker: bool) -> tuple[bool, int]:
    """A worker takes the file with the lowest rank: its own kind first, and long files before short ones."""
    name = path.removeprefix("tests/")
    return name.startswith(WAITING) != waiting_worker, next((at for at, long in enumerate(LONG) if name.startswith(long)), len(LONG))


class Scheduler(LoadFileScheduling):
    """Like `--dist loadfile`, but `rank` chooses each worker's next file."""

    def _assign_work_unit(self, node: WorkerController) -> None:
        waiting_worker = node in self.nodes[worker_count(fast_subset=True) :]
        self.workqueue.move_to_end(min(self.workqueue, key=lambda path: rank(path, waiting_worker)), last=False)
        super()._assign_work_unit(node)
