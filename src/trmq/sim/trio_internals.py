"""The private names of Trio that the simulator needs.

No other module of trmq imports a private part of Trio. `real_host/forks.py` looks one up, and goes on if it is missing.

trmq sets no upper limit on Trio's version, so this import checks that the names still exist.
"""

from operator import attrgetter

import trio

__all__ = ["scheduler"]

NEWEST_TESTED = "0.35"
SEEDING = ("_ALLOW_DETERMINISTIC_SCHEDULING", "_r")
RUN_QUEUE = ("GLOBAL_RUN_CONTEXT", "Runner.reschedule", "Runner.runq", "Runner.waiting_for_idle", "Task._runner")

try:
    import trio._core._run as scheduler

    attrgetter(*SEEDING, *RUN_QUEUE)(scheduler)
except (ImportError, AttributeError) as error:
    raise ImportError(
        f"trmq.sim does not work with the scheduler of Trio {trio.__version__} ({error}): "
        f"run `pip install 'trio=={NEWEST_TESTED}.*'` for simulated tests, or upgrade trmq"
    ) from None
