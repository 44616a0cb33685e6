"""The optional kernel: compiled code for the work that a broker does for each message (`kernel/` in the repository).

The Python code is the reference, and handles each case that the kernel does not. Callers read `kernel.compiled` at each use, so that a test
can run both paths in one process. The first read loads the library, so a program that only imports this module pays nothing.

`hatch_build.py` builds the library. It runs this file on its own, so the file imports nothing else of trmq at the top.
"""

from __future__ import annotations

import os
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

__all__ = ["compiled", "describe", "native"]

if TYPE_CHECKING:
    from trmq import _kernel as native

compiled: bool
"""Whether `native` exists and is to be used."""
_problem: str
"""Why the library is not used, or "". The name exists only after `_load`."""

BUILD_NOTE = "_kernel.txt"
"""The build leaves this file in the package: the digest of the library's sources or, without a library, the cause and the remedy."""


def describe() -> str:
    """Say whether the kernel or pure Python runs. For pure Python, also say why, and what to do."""
    _load()
    return "Rust extension" if globals()["compiled"] else f"pure Python ({globals()['_problem'] or 'the Rust extension is switched off'})"


def sources_digest(crate: Path) -> str:
    """Identifies the files from which cargo builds the library."""
    from hashlib import sha256

    digest = sha256()
    for path in sorted([*crate.glob("Cargo.*"), *crate.glob("*.rs"), *crate.glob("src/**/[!.]*.rs")]):
        digest.update(path.relative_to(crate).as_posix().encode() + sha256(path.read_bytes()).digest())
    return digest.hexdigest()


def _load() -> None:
    """Set `compiled`, and `native` if there is one. A value that a test has set stays."""
    names = globals()
    if "_problem" not in names:
        problem = _import_library()
        names.setdefault("compiled", not problem)
        names["_problem"] = problem
        names.pop("__getattr__", None)  # CPython reads the attributes of a module more slowly while it has this function


def _import_library() -> str:
    """Import the library as `native`. Returns why it is not used, or "" after a success."""
    if os.environ.get("TRMQ_PURE_PYTHON", "").lower() not in ("", "0", "false"):
        return "TRMQ_PURE_PYTHON is set: unset it to use the faster Rust extension"
    package = Path(__file__).parent
    crate = package.parent.parent / "kernel"
    if package.parent.name == "src" and (crate / "Cargo.toml").exists():  # a checkout, where the sources can change after the build
        note = _build_note(package)
        # The note is no digest: it is missing, or it says why the build has made no library.
        if not note.isalnum():
            return note or "the Rust extension is not built: run `pip install -e .` with cargo on PATH"
        if note != sources_digest(crate):
            return "the Rust extension was built from other sources: run `pip install -e .` again"
    try:
        globals()["native"] = import_module("trmq._kernel")
    except ImportError as error:
        note = _build_note(package)
        return note if " " in note else f"the Rust extension does not load, {error}: install trmq again"
    return ""


def _build_note(package: Path) -> str:
    try:
        return (package / BUILD_NOTE).read_text(encoding="utf-8").strip()
    except OSError:
        return ""


if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name in ("compiled", "native"):
            _load()
        if name not in globals():
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return globals()[name]
