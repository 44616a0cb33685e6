"""`at_exit`: like `atexit`, but also in a child of `multiprocessing`, which ends with `os._exit`."""

from __future__ import annotations

import atexit
import os
import sys
import threading
import weakref
from collections.abc import Callable


def at_exit(function: Callable[[], object]) -> Callable[[], None]:
    """Call `function` when the process ends, after its threads. Returns a function that cancels this; the caller must keep it."""
    return _AtExit(function).cancel


class _AtExit:
    """One function that is registered with `atexit` and, in a child of `multiprocessing`, as a finalizer too."""

    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function
        self._pid = os.getpid()
        self._cancel_finalizer: Callable[[], None] = lambda: None
        atexit.register(function)
        # If the main thread has ended, `atexit` may be running already.
        self._late = None if threading.main_thread().is_alive() else _after_atexit(function)
        if "multiprocessing.util" in sys.modules:  # each child has imported it
            from multiprocessing import parent_process, util

            util.register_after_fork(self, _AtExit._add_finalizer)  # a forkserver's child imports the program before it knows its parent
            if parent_process() is not None:
                self._add_finalizer()

    def _add_finalizer(self) -> None:
        """Register with `multiprocessing`. A process that has only inherited this object by a fork registers nothing."""
        from multiprocessing.util import Finalize

        if os.getpid() == self._pid:
            self._cancel_finalizer = Finalize(None, _after_threads, (self._function,), exitpriority=0).cancel

    def cancel(self) -> None:
        atexit.unregister(self._function)
        self._cancel_finalizer()
        marker = None if self._late is None else self._late()
        self._late = None
        if marker is not None:
            atexit.unregister(marker)


def _after_atexit(function: Callable[[], object]) -> weakref.ref[Callable[[], None]]:
    """Have `function` called when `atexit` has finished. The caller must keep the returned weak reference.

    `atexit` does not call a function that is registered while it runs. But it drops that function at its end, while threads still run. So a
    marker is registered, and its destruction calls `function`.
    """

    def marker() -> None:
        pass

    atexit.register(marker)
    return weakref.ref(marker, lambda _: function())


class _Last(threading.Thread):
    """Runs after the program's own threads. Python waits for it as for them."""


def _after_threads(function: Callable[[], object]) -> None:
    """Call `function` when the other non-daemon threads have ended, if need be in a new thread.

    `multiprocessing` runs its finalizers before it waits for the threads, and those may still use the client.
    """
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
