"""`at_exit`: like `atexit`, but also in a child of `multiprocessing`, which ends with `os._exit`."""

from __future__ import annotations

import atexit
import sys
import threading
from collections.abc import Callable


def at_exit(function: Callable[[], object]) -> Callable[[], None]:
    """Call `function` when the process ends, after its threads. Returns a function that takes this back."""
    atexit.register(function)
    finalizer = None
    if "multiprocessing" in sys.modules and sys.modules["multiprocessing"].parent_process() is not None:
        from multiprocessing.util import Finalize

        finalizer = Finalize(None, _after_threads, (function,), exitpriority=0)

    def cancel() -> None:
        atexit.unregister(function)
        if finalizer is not None:
            finalizer.cancel()

    return cancel


class _Last(threading.Thread):
    """Runs after the program's own threads. Python waits for it as for them."""


def _after_threads(function: Callable[[], object]) -> None:
    """`multiprocessing` calls this before it waits for the threads, and they may still use the client."""
    here = threading.current_thread()

    def others() -> list[threading.Thread]:
        return [each for each in threading.enumerate() if each.is_alive() and not (each.daemon or each is here or isinstance(each, _Last))]

    def wait_and_call() -> None:
        while threads := others():
            threads[0].join()
        function()

    if others():
        _Last(target=wait_and_call, name="trmq exit", daemon=False).start()
    else:
        function()
