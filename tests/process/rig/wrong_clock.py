"""`python wrong_clock.py FILE WORDS...` runs `trmq WORDS...` with a wall clock that is ahead by the seconds in FILE. They may change."""

from __future__ import annotations

import mmap
import runpy
import struct
import sys
import time

SECONDS = struct.Struct("q")


def main() -> None:
    with open(sys.argv.pop(1), "rb") as file:
        ahead, true_ns = mmap.mmap(file.fileno(), SECONDS.size, access=mmap.ACCESS_READ), time.time_ns
    time.time_ns = lambda: true_ns() + SECONDS.unpack(ahead)[0] * 10**9  # the log's lines keep the true time
    runpy.run_module("trmq", run_name="__main__")


if __name__ == "__main__":
    main()
