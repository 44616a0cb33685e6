"""The README's commands, as they stand, end with a synchronous pair that the official Java client uses.

They name fixed ports, so they run in a private network. All their processes end with its namespace of processes.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from interop import jvm, network
from process.server import SMALL_STORE_ENV
from support.crate import CRATE, need_cargo
from support.source_tree import ROOT
from trmq.common.installation import VERSION

COUNT = 100
PRIVATE = (*network.UNSHARE, "--pid", "--fork", "--kill-child", "--mount-proc")
SCRIPT = """
ip link set lo up
mkfifo first-terminal
{serve} >first-terminal &
first=$!
disown
exec 3<first-terminal
grep -q -m 1 "The broker.*boot success" <&3

{try_out}
python -c {program} >python.txt
{demo}
{proxy} &
proxy=$!
disown
until trmq cluster list -n {proxy_names}; do sleep 1; done
trmq consume orders -n {proxy_names} --group by_proxy --from first --count 6 >proxy.txt
kill $proxy

{pair}
{java} {names} orders {count} >java.txt
trmq ha status -n {names} -o json >status.json

# Without the master, a consumer can get the messages only from the slave.
kill -KILL %?sync_master
wait %?sync_master || true
trmq consume orders -n {names} --group from_slave --from first --count {count} >slave.txt

{stop}
wait
kill $first
"""


def commands_of_the_readme() -> dict[str, str]:
    """Without the lines that install and activate an environment: the tests bring their own."""
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    blocks = [re.sub(r"(?m)^.*\.venv.*\n", "", code) for kind, code in re.findall(r"(?ms)^```(\w*)\n(.*?)^```", text) if not kind]
    serve, try_out, pair, proxy = (block.strip() for block in blocks if block)
    ((names, stop),) = re.findall(r"Clients connect to `(.*?)`, and `(.*?)` stops", text)
    (proxy_names,) = re.findall(r"applications `(.*?)` as their name server", text)
    (program,) = re.findall(r"(?ms)^```python\n(.*?)^```", text)
    (demo,) = re.findall(r"`(trmq demo .*?)`", text)
    commands = {"serve": serve, "try_out": try_out, "demo": demo, "proxy": proxy, "pair": pair, "stop": stop}
    return commands | {"program": shlex.quote(program), "proxy_names": proxy_names, "names": names}


def install(source: str, folder: Path) -> Path:
    """Install trmq with pip into a new environment of `TRMQTEST_PYTHON`, or of this Python. Returns the folder of its commands."""
    need_cargo()
    environment = os.environ | {"PYTHONPATH": "", "TRMQ_BUILD_KERNEL": "always", "CARGO_TARGET_DIR": str(CRATE / "target")}

    def run(*command: str | Path) -> None:
        subprocess.run(command, cwd=folder, env=environment, check=True)

    scripts = folder / "venv" / "bin"
    run(os.environ.get("TRMQTEST_PYTHON", sys.executable), "-m", "venv", scripts.parent)
    if source == "wheel":
        run(sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", ROOT)
        (wheel,) = folder.glob("*.whl")
        requirement = f"./{wheel.name}[all]"
    else:
        requirement = f"trmq[all] @ git+file://localhost{ROOT}"  # pip takes the last commit, without the changes since
    run(scripts / "python", "-m", "pip", "install", "-q", "--no-compile", requirement)
    return scripts


def follow_the_readme(tmp_path: Path, scripts: Path, variables: dict[str, str], **other_commands: str) -> None:
    if not network.available():
        pytest.skip(network.MISSING)
    java = shlex.join(jvm.driver("Defaults", tmp_path))
    script = SCRIPT.format(**(commands_of_the_readme() | other_commands), java=java, count=COUNT)
    environment = SMALL_STORE_ENV | variables | {"PATH": os.pathsep.join([str(scripts), network.ENV["PATH"]])}
    done = subprocess.run([*PRIVATE, "bash", "-exc", script], cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr

    assert sorted((tmp_path / "proxy.txt").read_text().split()) == [*"12345", "hello"]
    sent, received = (tmp_path / "python.txt").read_text().splitlines()
    assert sent.startswith("SEND_OK ")
    assert received == "b'hello'"
    bodies = [f"order-{number}" for number in range(COUNT)]
    said = (tmp_path / "java.txt").read_text().splitlines()
    assert [line for line in said if line.startswith("sent ")] == [f"sent SEND_OK {body}" for body in bodies]
    assert {line.split()[1] for line in said if line.startswith("consumed ")} == set(bodies)
    (group,) = json.loads((tmp_path / "status.json").read_text())
    assert [(member["role"], member["need"]) for member in group["members"]] == [("SYNC_MASTER", 2), ("SLAVE", None)]
    assert set((tmp_path / "slave.txt").read_text().splitlines()) == set(bodies)


def test_a_java_producer_and_consumer_with_default_settings_use_the_pair_of_the_readme(tmp_path: Path) -> None:
    follow_the_readme(tmp_path, Path(sysconfig.get_path("scripts")), {}, demo="")  # the demo is slow, and has its own tests


@pytest.mark.long
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_the_commands_work_when_trmq_is_installed_outside_the_clone(tmp_path: Path, source: str) -> None:
    scripts = install(source, tmp_path)
    variables = {"PYTHONPATH": "", "TRMQ_PURE_PYTHON": ""}
    version = subprocess.check_output([scripts / "trmq", "--version"], env=SMALL_STORE_ENV | variables, text=True)
    assert version.strip() == f"trmq {VERSION}, Rust extension"
    follow_the_readme(tmp_path, scripts, variables)
