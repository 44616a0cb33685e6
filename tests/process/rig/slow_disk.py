"""A disk that can be slowed: a preloaded library delays a broker's calls by the times in a file. It needs glibc and a C compiler."""

from __future__ import annotations

import struct
import subprocess
from pathlib import Path

from process.rig.processes import ServerProcess

DELAYS_MS = struct.Struct("2i")
VARIABLE = "TRMQTEST_DISK_DELAYS"


def own_disk(broker: ServerProcess) -> None:
    """Call this before the broker starts."""
    library, delays = broker.folder.parent / "slow_disk.so", broker.folder / "disk-delays"
    if not library.exists():
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_suffix(".c"), "-ldl"], check=True)
    delays.write_bytes(DELAYS_MS.pack(0, 0))
    broker.env |= {"LD_PRELOAD": str(library), VARIABLE: str(delays)}


def set_delays(broker: ServerProcess, write_s: float, flush_s: float) -> None:
    assert VARIABLE in broker.env, f"the broker in {broker.folder} needs `own_disk` before its start"
    with open(broker.env[VARIABLE], "r+b") as file:
        file.write(DELAYS_MS.pack(round(write_s * 1000), round(flush_s * 1000)))
