"""How much of the disk files take."""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path

BLOCK_BYTES = 512
ALWAYS_SPARSE = sys.platform == "linux"
PROBE_BYTES = 32 << 20
"""APFS may fill a hole of less than 16 MiB."""


def bytes_on_disk(status: os.stat_result) -> int:
    """The bytes of a file without its holes. Windows tells only the size."""
    blocks: int | None = getattr(status, "st_blocks", None)
    return status.st_size if blocks is None else blocks * BLOCK_BYTES


def has_sparse_files(folder: Path) -> bool:
    """Whether a new file in `folder` takes only the space of what is written. The folder need not exist. On Linux this is assumed."""
    is_like_windows = not hasattr(os, "SEEK_DATA")  # there `os.ftruncate` writes the zeros
    return ALWAYS_SPARSE or (not is_like_windows and _keeps_a_hole(folder))


def _keeps_a_hole(folder: Path) -> bool:
    """Test whether a file stays sparse when it is extended. On macOS, that is so with APFS, and not with HFS+ or exFAT.

    Returns True if no file can be made. With False, a new store would get small files. It would then not open after the next test, which
    may succeed and so ask for large ones.
    """
    nearest = next(each for each in (folder, *folder.absolute().parents) if os.path.isdir(each))
    try:
        with tempfile.TemporaryFile(dir=nearest) as file:
            os.ftruncate(file.fileno(), PROBE_BYTES)
            return bytes_on_disk(os.fstat(file.fileno())) < PROBE_BYTES // 2
    except OSError:
        return True
