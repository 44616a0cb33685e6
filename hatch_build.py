"""Builds the optional kernel (`kernel/`) into the wheel, or into `src/trmq` for an editable install.

If that is not possible, trmq is installed as pure Python, and `trmq --version` says why. The variable TRMQ_BUILD_KERNEL changes this:
`always` makes a failed build an error, and `never` gives a pure wheel.

`python hatch_build.py` builds the kernel into `src/trmq` again, after a change of its sources.
"""

from __future__ import annotations

import json
import os
import re
import runpy
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

LIBRARY = "_kernel.pyd" if sys.platform == "win32" else "_kernel.abi3.so"
PYTHON_TAG = "cp311-abi3"
"""As the feature `abi3-py311` in Cargo.toml."""
LOAD = "import importlib.util as u, sys; u.module_from_spec(u.spec_from_file_location('_kernel', sys.argv[1]))"


class NotBuilt(Exception):
    """The text is one short clause with cause and remedy. Users read it in `trmq --version`."""


class KernelHook(BuildHookInterface[Any]):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        wish = os.environ.get("TRMQ_BUILD_KERNEL") or "auto"
        if wish not in ("auto", "always", "never"):
            raise ValueError(f"TRMQ_BUILD_KERNEL={wish} must be auto, always or never")
        root = Path(self.root)
        self._scratch = tempfile.TemporaryDirectory()
        folder = root / "src" / "trmq" if version == "editable" else Path(self._scratch.name)
        try:
            build(root, folder, wanted=wish != "never")
        except NotBuilt as error:
            if wish == "always":
                self._scratch.cleanup()
                raise NotBuilt(f"TRMQ_BUILD_KERNEL=always, but {error}") from None
            self.app.display_warning(f"trmq will run as pure Python ({error})")
        if version != "editable":
            build_data["force_include"] |= {str(path): f"trmq/{path.name}" for path in folder.iterdir()}
            if (folder / LIBRARY).exists():
                platform = self.build_config.builder.get_best_matching_tag().rpartition("-")[2]
                build_data.update(pure_python=False, tag=f"{PYTHON_TAG}-{platform}")

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._scratch.cleanup()


def build(root: Path, folder: Path, *, wanted: bool = True) -> None:
    """Put the library and the note for `trmq.kernel` into `folder`. Raises `NotBuilt`, and then leaves only the note."""
    loader = runpy.run_path(str(root / "src" / "trmq" / "kernel.py"))
    note, library = folder / loader["BUILD_NOTE"], folder / LIBRARY
    digest = loader["sources_digest"](root / "kernel")
    try:
        if not wanted:
            raise NotBuilt("this build has no Rust extension: install trmq from source with cargo on PATH")
        built = compile_crate(root / "kernel", digest)
        note.unlink(missing_ok=True)
        library.unlink(missing_ok=True)  # a running broker keeps the old file, and would crash if that were overwritten
        shutil.copy(built, library)
        if subprocess.run([sys.executable, "-I", "-c", LOAD, library]).returncode:
            raise NotBuilt("this Python cannot load what cargo built: install Rust for the same processor, then trmq again")
    except NotBuilt as error:
        library.unlink(missing_ok=True)
        note.write_text(f"{error}\n", encoding="utf-8")
        raise
    note.write_text(f"{digest}\n", encoding="utf-8")


def compile_crate(crate: Path, digest: str) -> Path:
    """Run cargo, and return the library's path. Raises `NotBuilt`."""
    if sys.implementation.name != "cpython" or sysconfig.get_config_var("Py_GIL_DISABLED"):
        raise NotBuilt("the Rust extension needs CPython with the GIL: install trmq there")
    check_cargo(crate)
    # Cargo compares only the times of files, and an sdist's never change. The digest among the flags makes it notice other sources.
    flags = [f"-Cmetadata={digest}"]
    if sys.platform == "darwin":  # the interpreter provides Python's symbols
        flags += ["-Clink-arg=-undefined", "-Clink-arg=dynamic_lookup"]
    # Only Windows links against Python. Elsewhere one build serves every interpreter.
    environment = os.environ | ({"PYO3_PYTHON": sys.executable} if sys.platform == "win32" else {"PYO3_NO_PYTHON": "1"})
    if "musl" in (sysconfig.get_config_var("HOST_GNU_TYPE") or ""):  # Rust links statically there, which allows no shared library
        environment["RUSTFLAGS"] = f"{environment.get('RUSTFLAGS', '')} -Ctarget-feature=-crt-static"
    command = ["cargo", "rustc", "--release", "--locked", "--lib", "--crate-type=cdylib", "--message-format=json-render-diagnostics"]
    done = subprocess.run([*command, "--", *flags], cwd=crate, env=environment, stdout=subprocess.PIPE)
    messages = [json.loads(line) for line in done.stdout.splitlines() if line.startswith(b"{")]
    files = [name for each in messages if each.get("target", {}).get("name") == "trmq_kernel" for name in each.get("filenames", ())]
    libraries = [Path(name) for name in files if name.endswith((".so", ".dylib", ".dll"))]
    if done.returncode or not libraries:
        raise NotBuilt("cargo could not build the Rust extension: install trmq again with `pip install -v` to see why")
    return libraries[0]


def check_cargo(crate: Path) -> None:
    needed = tomllib.loads((crate / "Cargo.toml").read_text(encoding="utf-8"))["package"]["rust-version"]
    remedy = f"install Rust {needed} or newer, then trmq again"
    try:
        said = subprocess.run(["cargo", "--version"], cwd=crate, stdout=subprocess.PIPE, text=True, errors="replace").stdout
    except OSError:
        said = ""
    if not (found := re.match(r"cargo (\d+)\.(\d+)", said)):  # rustup's cargo without a toolchain prints no version either
        raise NotBuilt(f"installed without cargo: {remedy}")
    if [int(part) for part in found.groups()] < [int(part) for part in needed.split(".")[:2]]:
        raise NotBuilt(f"installed with {found[0]}: {remedy}")


if __name__ == "__main__":
    here = Path(__file__).resolve().parent
    try:
        build(here, here / "src" / "trmq")
    except NotBuilt as failure:
        sys.exit(f"trmq will run as pure Python ({failure})")
