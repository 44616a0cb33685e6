"""Earlier releases, from git's history."""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest

from support.source_tree import ROOT

COMMITS = {"0.2.0": "d965ec71", "0.3.0": "b0b39ae6", "0.4.0": "e7b79d42", "0.5.0": "0706541f"}
"""Version -> its commit, the oldest first. Several commits call themselves 0.1.0, so tests name those directly."""
LAST_RELEASE = list(COMMITS.values())[-1]


def unpack(commit: str, folder: Path, *paths: str) -> Path:
    """Write these paths of that commit below `folder`, and return `folder`."""
    done = shutil.which("git") and subprocess.run(["git", "archive", commit, *paths], cwd=ROOT, capture_output=True)
    if not done or done.returncode:
        pytest.skip(f"git's history lacks the release {commit}: use a clone, and in a shallow one run `git fetch --unshallow`")
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        archive.extractall(folder, filter="data")
    return folder


def source_of(commit: str, folder: Path) -> Path:
    """The folder `src` of a release, which is written below `folder`."""
    if commit == LAST_RELEASE and (checkout := os.environ.get("TRMQTEST_LAST_RELEASE")):
        return Path(checkout, "src").resolve(strict=True)  # unlike git's archive, a checkout can have its kernel
    return unpack(commit, folder / "old", "src") / "src"
