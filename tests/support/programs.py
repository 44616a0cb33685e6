"""Programs that some heavy tests run, such as Prometheus or a browser. `.ci/programs` installs them."""

import shutil

from support.crate import missing


def need(*names):
    """The path of the first of these programs that is on PATH. Without one the test is skipped, and in CI it fails."""
    return next(filter(None, map(shutil.which, names)), None) or missing(f"`{names[0]}` is not on PATH: .ci/programs installs it")
