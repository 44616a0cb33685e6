"""The optional kernel: compiled code for the work that a broker does for each message (`kernel/` in the repository).

The Python code is the meaning, and takes whatever the kernel does not know. Callers read `kernel.compiled` at each use, so that a test can
run both paths in one process.
"""

from __future__ import annotations

import os

__all__ = ["compiled", "native"]

compiled = False
"""Whether `native` exists and is to be used."""
if os.environ.get("TRMQ_PURE_PYTHON", "") in ("", "0"):
    try:
        from trmq import _kernel as native

        compiled = True
    except ImportError:
        pass
