"""Programs that some slow tests run, such as Prometheus or a browser. `.ci/programs` installs them."""

import shutil

import pytest


def need(*names):
    """The path of the first of these programs that is on PATH. Without one the test is skipped, and in CI it fails."""
    return next(filter(None, map(shutil.which, names)), None) or pytest.skip(f"`{names[0]}` is not on PATH: .ci/programs installs it")
