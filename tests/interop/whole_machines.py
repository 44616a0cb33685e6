"""Machines that each run one `trmq serve -c FILE`, in network namespaces, with host names and 1,024 descriptors.

Each has its own loopback, and an address on one bridge. This process is the operator's computer, and that of the applications.
`network.enter("--mount")` must have returned. There is no systemd: a service is the command of the unit's `ExecStart`.
`logins.py` stands in for ssh and systemctl.

    with WholeMachines(home) as cluster:
        cluster.set_up("--groups=2")
        cluster["mq1"].power_off()   # or kill(), stop(), or cluster.replace("mq1")
        cluster["mq1"].start()
        cluster.wait_until_healthy()
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Self

import pytest

from process.server import CLEAN_ENV, SMALL_STORE_ENV, trmq
from support.waiting import COMMAND_PAUSE_S, wait_until
from trmq.sync import connect

from . import network
from .logins import STATE, UNIT, Logins
from .machines import children_of, kill_with_children
from .network import ip
from .sites import Server

SUBNET, BRIDGE = "192.0.2", "lan"
FEW_FILES = "prlimit", "--nofile=1024"
"""Also the hard limit, or trmq would raise the soft one."""
READY = "The cluster is ready"


class Machine:
    """`there` are the words that run a command in its network. Its files are below `root`, which is also the working folder."""

    def __init__(self, home: Path, name: str, number: int) -> None:
        self.name, self.ip, self.root, self._link = name, f"{SUBNET}.{number}", home / f"{name}-at-{number}", f"to{number}"
        self.path(STATE).parent.mkdir(parents=True)
        hold = ["unshare", "--net", "sh", "-c", "echo && exec cat"]
        self._holder = subprocess.Popen(hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=network.ENV)
        assert self._holder.stdout is not None
        assert self._holder.stdout.readline()
        self.there = ["nsenter", f"--target={self._holder.pid}", "--net"]
        ip(f"link add name {self._link} up type veth peer name eth0 netns {self._holder.pid}", f"link set {self._link} master {BRIDGE}")
        ip("link set lo up", f"address add {self.ip}/24 dev eth0", "link set eth0 up", prefix=self.there)
        self.source: Path | None = None
        """The folder `src` of another release, which runs from the next start on."""
        self.environment: Mapping[str, str] = SMALL_STORE_ENV
        self.server = self._server([])

    def path(self, text: str) -> Path:
        return self.root / text.lstrip("/")

    def name_itself_as_debian_does(self) -> None:
        """From its next start on, its own name leads to 127.0.1.1. It no longer learns of replaced machines."""
        hosts = self.path("hosts")
        hosts.write_text(Path("/etc/hosts").read_text().replace(f"{self.ip} ", "127.0.1.1 "))
        self.there += ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(hosts)]

    def _server(self, words: Sequence[str]) -> Server:
        server = Server(self.root, "trmq", words, self.environment, self.source)
        server.command[:0] = [*self.there, *FEW_FILES]
        return server

    def start(self, command: str = UNIT["ExecStart"]) -> None:
        """Also after `power_off`. It does not wait."""
        assert not self.server.running
        ip(f"link set {self._link} master {BRIDGE}")
        self.server = self._server([word.replace(STATE, str(self.path(STATE))) for word in shlex.split(command)[1:]])
        self.server.launch()

    def wait_until_started(self) -> None:
        """As `systemctl start` does."""
        self.server.line("remoting proxy boot success")

    def stop(self) -> None:
        """As `systemctl stop` does."""
        assert self.server.end(seconds=int(UNIT["TimeoutStopSec"])) == 0

    def kill(self) -> None:
        """All its processes die at once, and their connections are reset."""
        kill_with_children([self.server])

    def power_off(self) -> None:
        """The same, but no packet tells of it. Unlike a real machine, it keeps what its disk had not synced."""
        ip(f"link set {self._link} nomaster")
        self.kill()

    @contextmanager
    def cut_off(self) -> Iterator[None]:
        """It runs on, but no packet passes."""
        ip(f"link set {self._link} nomaster")
        yield
        ip(f"link set {self._link} master {BRIDGE}")

    @contextmanager
    def paused(self) -> Iterator[None]:
        """All its processes stand still, as in a paused virtual machine. Unlike there, its system still acknowledges packets."""
        pids = [self.server.pid, *children_of({self.server.pid})]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
        for pid in pids:
            os.kill(pid, signal.SIGCONT)

    def pid_of(self, part: str, start: int = 1) -> int:
        """Wait until a broker group's process, or "machine's proxy", is up for the `start`th time."""
        line = rf"\[{part}\] the .* is up, process (\d+)"
        return int(wait_until(lambda: re.findall(line, self.server.errors())[start - 1 :], f"{part} is up")[0])

    def wait_for_log(self, pattern: str) -> None:
        wait_until(lambda: re.search(pattern, self.server.errors()), f"{self.name} logs {pattern!r}")

    def close(self) -> None:
        self.power_off()
        ip(f"link delete {self._link}")
        self._holder.communicate()


class WholeMachines:
    """Empty machines. A failure in the `with` block prints the end of their logs."""

    def __init__(self, home: Path, names: Sequence[str] = ("mq1", "mq2", "mq3")) -> None:
        self.home, self.folder, self._numbers = home, home / "trmq-cluster", count(11)
        self.applications_file, self.operator_file = (self.folder / name / "trmq.conf" for name in ("applications", "operator"))
        # Without an address of its own, a bridge takes that of a link, and changes it when that machine is lost.
        ip(f"link add name {BRIDGE} address 02:00:00:00:00:01 up type bridge", f"address add {SUBNET}.1/24 dev {BRIDGE}")
        self._machines = {name: Machine(home, name, next(self._numbers)) for name in names}
        self._proxies: list[Server] = []
        self._logins = Logins(home / "logins", self._machines)
        self._name_them()

    def __getitem__(self, name: str) -> Machine:
        return self._machines[name]

    def __iter__(self) -> Iterator[Machine]:
        return iter(self._machines.values())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        self._logins.close()
        kill_with_children(self._proxies)
        for machine in self:
            machine.close()
        ip(f"link delete {BRIDGE}")
        for server in (*self._proxies, *(machine.server for machine in self)):
            if failure and server.process is not None:
                print(f"--- {server.folder}", *server.errors().splitlines()[-30:], sep="\n", file=sys.stderr)

    def _name_them(self) -> None:
        """A new file each time, so that no lookup finds a half-written one."""
        network.cover_hosts(self.home / f"hosts-{max(one.ip for one in self)}", {one.name: one.ip for one in self})

    def install(self, *options: str) -> None:
        """`options` are for `trmq cluster init`."""
        done = trmq("cluster", "init", *self._machines, "--folder", self.folder, *options)
        assert done.code == 0, done.err
        for machine in self:
            self.give_folder(machine)

    def give_folder(self, machine: Machine) -> None:
        shutil.copytree(self.folder / machine.name, machine.path(STATE), dirs_exist_ok=True)

    def set_up(self, *options: str) -> None:
        self.install(*options)
        for machine in self:
            machine.start()
        for machine in self:
            machine.server.line(READY)
        self.wait_until_healthy()

    def replace(self, name: str) -> Machine:
        """The machine is lost silently. Its name then leads to an empty one with a new address, which needs `give_folder` and `start`."""
        self[name].close()
        self._machines[name] = Machine(self.home, name, next(self._numbers))
        self._name_them()
        return self[name]

    def start_proxy(self, command: str = "trmq proxy -c trmq-cluster/applications/trmq.conf", source: Path | None = None) -> Server:
        """The proxy beside the applications."""
        self._proxies.append(proxy := Server(self.home, "proxy", shlex.split(command)[1:], SMALL_STORE_ENV, source))
        proxy.command[:0] = FEW_FILES
        proxy.launch()
        proxy.line("remoting proxy boot success")
        return proxy

    def wait_until_healthy(self) -> None:
        def is_healthy() -> bool:
            done = trmq("ha", "status", "--check", "-c", self.operator_file)
            assert done.code == 0, done.out + done.err
            return True

        wait_until(is_healthy, "the cluster is healthy", 120, COMMAND_PAUSE_S, despite=(AssertionError,))

    def master_of(self, group: str) -> str:
        """The name of its machine."""
        with connect(config=self.operator_file) as mq:
            (address,) = (one.address for one in mq.admin.masters() if one.broker_name == group)
        return address.partition(":")[0]

    # --- the operator's terminal

    def type(self, commands: str, seconds: int = 600) -> str:
        """Run them in Bash, and return their output. Each must succeed."""
        script = f'trmq() {{ {shlex.quote(sys.executable)} -m trmq "$@"; }}\n{commands}'
        words = ["timeout", str(seconds), *FEW_FILES, "bash", "-eo", "pipefail", "-c", script]
        env = SMALL_STORE_ENV | {"HOME": str(self.home), "PYTHONPATH": os.pathsep.join(sys.path), "PATH": self._logins.path}
        done = subprocess.run(words, cwd=self.home, env=env, input="", stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        assert done.returncode == 0, "\n".join([commands, *done.stdout.splitlines()[-60:]])
        return done.stdout

    def add(self, *names: str) -> None:
        """Further empty machines."""
        self._machines.update({name: Machine(self.home, name, next(self._numbers)) for name in names})
        self._name_them()

    def discard(self, *names: str) -> None:
        """These machines are gone, and ssh no longer reaches them."""
        for name in names:
            self._machines.pop(name).close()


Story = Callable[[WholeMachines], None]


def play(stories: Sequence[Story], counts: Mapping[Story, int] | None = None) -> None:
    """Play the story that the command line names, on three new machines or on as many as `counts` says."""
    network.enter("--mount")
    story = {one.__name__: one for one in stories}[sys.argv[1]]
    names = [f"mq{number + 1}" for number in range((counts or {}).get(story, 3))]
    home = Path(tempfile.mkdtemp())
    with WholeMachines(home, names) as machines:
        story(machines)
    shutil.rmtree(home, ignore_errors=True)  # a file of hosts may be mounted; a failed story leaves its logs


def play_in_a_process(module: str, story: str, folder: Path) -> None:
    """For a test. Each story runs in a process of its own, because it needs a network namespace."""
    if not network.available():
        pytest.skip(network.MISSING)
    environment = CLEAN_ENV | {"PYTHONPATH": os.pathsep.join(sys.path), "TMPDIR": str(folder)}
    assert subprocess.call([sys.executable, "-m", module, story], env=environment) == 0
