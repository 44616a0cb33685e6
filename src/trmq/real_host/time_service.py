"""Asks the system whether a time service has synchronised its clock."""

from __future__ import annotations

import subprocess
import sys
from contextlib import suppress
from functools import cache

# What `ntp_adjtime` returns for a clock that is not synchronised, and room for the `struct timex` of any system.
TIME_ERROR = 5
TIMEX_BYTES = 512

TRIAL = f"import ctypes; ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer({TIMEX_BYTES}))"
TRIAL_S = 5


def is_synchronised() -> bool:
    """Whether the system says that its clock is synchronised. False also if it cannot be asked."""
    if sys.platform == "linux" and not _call_is_harmless():
        return False
    with suppress(ImportError, AttributeError, OSError, TypeError):  # Windows has no such call
        import ctypes  # imported late: clients do not need it

        ask = ctypes.CDLL(None)["adjtimex" if sys.platform == "linux" else "ntp_adjtime"]
        state: int = ask(ctypes.create_string_buffer(TIMEX_BYTES))  # its `modes` is 0, so the call only reads
        return 0 <= state < TIME_ERROR
    return False


@cache
def _call_is_harmless() -> bool:
    """Whether this process may call `adjtimex`. A child process tries it first.

    A systemd unit with `SystemCallFilter=@system-service` kills the process that makes this call.
    """
    try:
        return subprocess.run([sys.executable, "-I", "-S", "-c", TRIAL], capture_output=True, timeout=TRIAL_S).returncode == 0
    except (OSError, subprocess.TimeoutExpired):
        return False
