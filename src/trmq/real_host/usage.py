"""What this process uses of the machine."""

from __future__ import annotations

import mmap
import time
from pathlib import Path


def process_usage() -> tuple[float, int]:
    """The seconds of processor time that this process has used, and its resident bytes. The bytes are 0 where they are unknown."""
    try:
        pages = int(Path("/proc/self/statm").read_text().split()[1])
    except OSError:
        pages = 0
    return time.process_time(), pages * mmap.PAGESIZE
