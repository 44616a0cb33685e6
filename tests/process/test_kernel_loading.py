"""The rules for the kernel's crate, and how a process gets the kernel. `test_packaging.py` builds it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib

import pytest

from process.server import CLEAN_ENV
from support.crate import CRATE
from trmq import kernel
from trmq.config import load_broker, load_controller, load_namesrv


def test_the_tests_run_with_the_kernel_unless_it_is_switched_off() -> None:
    if os.environ.get("TRMQ_PURE_PYTHON", "") not in ("", "0"):
        assert not kernel.compiled
    elif not kernel.compiled:
        pytest.skip(f"all tests ran only on {kernel.describe()}")


@pytest.mark.slow
def test_a_process_under_test_runs_on_the_same_path_and_loads_the_kernel_at_its_first_use() -> None:
    program = "import sys; from trmq import kernel; print('trmq._kernel' in sys.modules, kernel.compiled, 'trmq._kernel' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], cwd=CRATE.parent / "src", env=CLEAN_ENV, capture_output=True, text=True)
    assert done.stdout == f"False {kernel.compiled} {kernel.compiled}\n", done.stderr


@pytest.mark.parametrize("load", [load_broker, load_namesrv, load_controller])
def test_the_variables_of_the_kernel_are_no_configuration_keys(load) -> None:
    assert load(environment={"TRMQ_PURE_PYTHON": "1", "TRMQ_BUILD_KERNEL": "always"}) == load()


def test_the_kernel_has_no_unsafe_code() -> None:
    assert tomllib.loads((CRATE / "Cargo.toml").read_text())["lints"]["rust"]["unsafe_code"] == "forbid"
    code = {path: re.sub("//.*", "", path.read_text()) for path in CRATE.glob("src/**/*.rs")}
    assert code
    assert [name for name, text in code.items() if re.search(r"\bunsafe", text)] == []


def test_all_crates_come_from_crates_io() -> None:
    packages = tomllib.loads((CRATE / "Cargo.lock").read_text())["package"]
    assert {each["source"] for each in packages if "source" in each} == {"registry+https://github.com/rust-lang/crates.io-index"}
