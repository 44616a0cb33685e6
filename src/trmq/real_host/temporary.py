"""A temporary folder that costs nothing unless it is used."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def unmade_folder(prefix: str) -> Iterator[str]:
    """The path of a folder that does not exist yet. If somebody creates it, the end of the block removes it."""
    folder = os.path.join(tempfile.gettempdir(), prefix + os.urandom(8).hex())
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)
