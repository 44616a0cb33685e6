"""The README's commands, as they stand and in their order, end with a synchronous pair that the official Java client uses.

They name fixed ports, so they run in a private network. All their processes end with its namespace of processes.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sysconfig
from pathlib import Path

from interop import jvm, network
from process.server import SMALL_STORE_ENV
from support.crate import missing
from support.source_tree import ROOT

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
{proxy} &
proxy=$!
disown
until trmq cluster list -n {proxy_names}; do sleep 1; done
trmq consume orders -n {proxy_names} --group by_proxy --from first --count 5 >proxy.txt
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
    """The environment of the tests stands for the one that the README installs and activates."""
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    blocks = [re.sub(r"(?m)^.*\.venv.*\n", "", code) for kind, code in re.findall(r"(?ms)^```(\w*)\n(.*?)^```", text) if not kind]
    serve, try_out, proxy, pair = (block.strip() for block in blocks if block)
    ((names, stop),) = re.findall(r"Clients connect to `(.*?)`, and `(.*?)` stops", text)
    (proxy_names,) = re.findall(r"applications `(.*?)` as their name server", text)
    return {"serve": serve, "try_out": try_out, "proxy": proxy, "proxy_names": proxy_names, "pair": pair, "names": names, "stop": stop}


def test_a_java_producer_and_consumer_with_default_settings_use_the_pair_of_the_readme(tmp_path: Path) -> None:
    if not network.available():
        missing(network.MISSING)
    java = shlex.join(jvm.driver("Defaults", tmp_path))
    script = SCRIPT.format(**commands_of_the_readme(), java=java, count=COUNT)
    environment = SMALL_STORE_ENV | {"PATH": os.pathsep.join([sysconfig.get_path("scripts"), network.ENV["PATH"]])}
    done = subprocess.run([*PRIVATE, "bash", "-exc", script], cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr

    assert sorted((tmp_path / "proxy.txt").read_text().split()) == list("12345")
    bodies = [f"order-{number}" for number in range(COUNT)]
    said = (tmp_path / "java.txt").read_text().splitlines()
    assert [line for line in said if line.startswith("sent ")] == [f"sent SEND_OK {body}" for body in bodies]
    assert {line.split()[1] for line in said if line.startswith("consumed ")} == set(bodies)
    (group,) = json.loads((tmp_path / "status.json").read_text())
    assert [(member["role"], member["need"]) for member in group["members"]] == [("SYNC_MASTER", 2), ("SLAVE", None)]
    assert set((tmp_path / "slave.txt").read_text().splitlines()) == set(bodies)
