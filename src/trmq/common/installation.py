"""This installation of trmq: its version, and the command that adds an extra to it.

trmq is on no package index, so a command that names trmq could fetch a stranger's package. A command that names a folder fits only a
clone. So the command names the packages of the extra, which is right after an install from a clone, a wheel or a git URL.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from functools import cache

VERSION = "0.5.0"
"""The build reads it here. It is not read from the installed metadata, because that changes when pip upgrades under a running server."""


@cache
def needs_extra(extra: str) -> str:
    """The end of each error about a missing extra: what is missing, and what to run."""
    import shlex
    from importlib.metadata import PackageNotFoundError, distribution

    try:
        installed = distribution("trmq")
    except PackageNotFoundError:  # the sources are only on the path
        return _without_metadata(extra)
    if not (packages := requirements_of(extra, installed.requires or ())):
        return _without_metadata(extra)
    return f"needs the extra [{extra}]: run `{shlex.join([*_installer(installed.read_text('INSTALLER') or ''), *packages])}`"


def requirements_of(extra: str, requires: Iterable[str]) -> list[str]:
    """The requirements of one extra, from a wheel's `Requires-Dist` lines. A further condition, such as Python's version, stays."""
    found = []
    for line in requires:
        if parts := re.fullmatch(rf"""(.+?) *; *(?:(.+) and )?extra == ['"]{re.escape(extra)}['"]""", line):
            package, condition = parts.groups()
            found.append(f"{package}; {condition}".replace("'", '"') if condition else package)  # the shell gets single quotes
    return found


def _installer(installed_by: str) -> list[str]:
    """The start of a command that installs packages for the running interpreter. The environments of uv and pipx have no pip of
    their own."""
    from importlib.util import find_spec

    if find_spec("pip"):
        return [sys.executable, "-m", "pip", "install"]
    if installed_by.strip() == "uv":
        return ["uv", "pip", "install", "--python", sys.executable]
    return ["pip", "--python", sys.executable, "install"]


def _without_metadata(extra: str) -> str:
    """The text of `needs_extra` if the extra's packages are not known, as when trmq runs from a clone without an installation."""
    return f"needs the extra [{extra}]: run `pip install '.[{extra}]'` in trmq's clone"
