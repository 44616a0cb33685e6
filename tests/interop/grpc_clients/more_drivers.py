"""Drivers beside those of `drivers.LANGUAGES`: older releases of the Java client, a Spring application, and the Rust client.

None of these clients asks the network for its own address. Rust's needs an interface with a hardware address for its message ids.
"""

from __future__ import annotations

import shutil
from functools import cache
from pathlib import Path

import pytest

from interop import jvm

from . import drivers

RUST_BUILD = Path.home() / ".cache" / "trmq-grpc-rust"
"""All clones share it, like Go's cache of builds: the client's dependencies take minutes to compile."""


@cache
def program(name: str) -> list[str]:
    """`name` is rust, spring, java-VERSION, or one of `drivers.LANGUAGES`. The client comes from its registry once."""
    if name == "spring":
        return ["java", "-Xmx512m", *jvm.QUICK, "-Duser.home=.", "-cp", jvm.spring_class_path(), "Shop"]
    if name.startswith("java-"):
        return jvm.grpc_driver("Commands", Path(), name.removeprefix("java-"))
    if name != "rust":
        return drivers.program(name)
    if shutil.which("cargo") is None:
        pytest.skip("Cargo is needed for this test")
    manifest, target = drivers.HERE / "rust" / "Cargo.toml", RUST_BUILD
    jvm.run("cargo", "build", "--quiet", "--locked", "--manifest-path", str(manifest), "--target-dir", str(target))
    return [str(target / "debug" / "grpc-driver")]


def start(name: str, home: Path, *arguments: str) -> drivers.Driver:
    return drivers.Driver(name, home, [*program(name), *arguments])
