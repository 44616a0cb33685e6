"""Asks pytest which tests a command line would run."""

import os
import subprocess
import sys

from support.source_tree import ROOT


def collected(*words):
    """Each call has another hash seed."""
    command = [sys.executable, "-m", "pytest", *words, "-n0", "--collect-only"]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | {"PYTHONHASHSEED": "random"}, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr
    return sorted(line for line in done.stdout.splitlines() if "::" in line)
