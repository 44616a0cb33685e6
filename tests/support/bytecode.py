"""In a fresh clone, all workers would compile the same files at the same time. Instead each compiles its share, and reads the others'."""

from __future__ import annotations

import compileall
from contextlib import suppress
from pathlib import Path

import pytest
from _pytest.assertion import rewrite  # private: pytest has no call that compiles a test file without importing it

from support import parts


def compile_share(config: pytest.Config) -> None:
    """Only in a worker, and only for a whole part: a few named files need few modules."""
    worker = getattr(config, "workerinput", None)
    if worker is None or config.args_source is not pytest.Config.ArgsSource.TESTPATHS:
        return
    root = config.rootpath
    share = slice(int(worker["workerid"].removeprefix("gw")), None, worker["workercount"])
    for folder in "src", "specs", "lab":
        for module in sorted((root / folder).rglob("*.py"))[share]:
            compileall.compile_file(module, quiet=2)
    tests = [file for file in sorted((root / "tests").rglob("test_*.py")) if parts.is_wanted(file, config)]
    for file in tests[share]:
        with suppress(SyntaxError, Warning):  # the collection reports it
            compile_test(file, config)


def compile_test(file: Path, config: pytest.Config) -> None:
    cached = rewrite.get_cache_dir(file) / (file.stem + rewrite.PYC_TAIL)
    if not cached.exists() and rewrite.try_makedirs(cached.parent):
        stamp, code = rewrite._rewrite_test(file, config)
        rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, stamp, cached)
