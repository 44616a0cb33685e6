"""The two sites of docs/tasks/standby-site.md as real processes, from the manual's own files and commands.

Each site has a network namespace. The applications, their proxies and the operator are beside east, so west is far from them too.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from process.rig.ports import LOOPBACK
from process.rig.probes import CLUSTER_INFO, call
from process.server import CLEAN_ENV, SMALL_STORE_ENV, Command, trmq
from support.manual_pages import section
from support.waiting import COMMAND_PAUSE_S, NotInTime, wait_until
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.sites import SiteState
from trmq.wire.codes import RequestCode

from .network import Network
from .unnoticed import SQL92
from .unnoticed_secure import ROOT

GROUPS = ("a", "b")
DELAY_MS = 30
NAMES_PORT, PROXY_PORTS = 9876, (9900, 9700)
SITE_STATE = int(RequestCode.TRMQ_GET_SITE_STATE)
WAIT_S = 90
KEYS = SQL92 | {
    "authenticationEnabled": "true",
    "authorizationEnabled": "true",
    "innerClientAuthenticationCredentials": json.dumps({"accessKey": ROOT[0], "secretKey": ROOT[1]}),
    "authenticationWhitelist": str(SITE_STATE),
    "authorizationWhitelist": str(SITE_STATE),
    "transactionCheckInterval": "1000",
    "transactionCheckMax": "1000",
}
"""What the brokers get besides the page's files, and besides small stores. The rig's probe has no user."""
PAGES = ("tasks/standby-site.md", "tasks/switch-site.md", "tasks/lost-site.md")


def block(title: str) -> str:
    found = re.search(rf'```\w+ title="{re.escape(title)}"\n(.*?)```', "".join(map(section, PAGES)), re.DOTALL)
    assert found, f"none of {PAGES} has a block with the title {title}"
    return found[1]


def commands(title: str, program: str = "trmq") -> list[list[str]]:
    """The arguments of each line that runs this program."""
    lines = (shlex.split(line, comments=True) for line in block(title).splitlines())
    return [[word for word in words[1:] if word != "&"] for words in lines if words[:1] == [program]]


def option(words: Sequence[str], name: str) -> str:
    return words[words.index(name) + 1]


class Server(Command):
    """It runs in the folder with the page's files, and ends with this process. `source` is the folder `src` of another release."""

    def __init__(self, home: Path, name: str, words: Sequence[str], env: Mapping[str, str], source: Path | None = None) -> None:
        own = {"HOME": str(home), "PYTHONPATH": str(source or os.pathsep.join(sys.path))}
        super().__init__(home / "logs" / name, *words, "--end-with", "stdin", env={**env, **own})
        self.home, self.name = home, name

    def launch(self) -> None:
        self.start(cwd=self.home, stdin=subprocess.PIPE)


class Member(Server):
    def __init__(self, home: Path, words: Sequence[str]) -> None:
        self.store, self.ip, self.id = home / option(words, "--store"), option(words, "--bind"), option(words, "--voter")
        super().__init__(home, self.store.name, words, SMALL_STORE_ENV | {f"TRMQ_{key}": value for key, value in KEYS.items()})
        conf = block(option(words, "-c"))
        (home / option(words, "-c")).write_text(conf, encoding="utf-8")
        self._settings = dict(re.findall(r"^(\w+)=(.*)", conf, re.MULTILINE))
        self.group, self.port = self.setting("brokerName"), int(self.setting("listenPort"))
        self.address = f"{self.ip}:{self.port}"

    def setting(self, key: str) -> str:
        return self._settings[key]

    def state(self) -> SiteState:
        code, _, body = call(self.port, SITE_STATE, ip=self.ip)
        if code:
            raise ConnectionError(f"{self.name} answers with code {code}")
        return decode_body(body, SiteState)


class Site:
    def __init__(self, name: str, home: Path, net: Network, delay_ms: int) -> None:
        names, *brokers = commands(f"{name}.sh")
        self.name, self.names_ip = name, option(names, "--bind")
        self.brokers = [Member(home, words) for words in brokers]
        self.servers = [Server(home, f"names-{name}", names, CLEAN_ENV), *self.brokers]
        self.ips = sorted({self.names_ip, *(broker.ip for broker in self.brokers)})
        self.voters = sorted({broker.id for broker in self.brokers})
        there = net.add_host(self.ips, name, delay_ms)
        for server in self.servers:
            server.command[:0] = there

    def start(self) -> None:
        for server in self.servers:
            server.launch()


class Sites:
    """`main` has the voters. `network.enter` must have returned. Each command and its output go to the file `transcript`."""

    def __init__(self, home: Path, net: Network) -> None:
        self.net, self.transcript = net, home / "transcript"
        self.transcript.touch()
        self.main, self.standby = Site("east", home, net, 0), Site("west", home, net, DELAY_MS)
        self.brokers = self.main.brokers + self.standby.brokers
        self._list_of_the_page = ",".join(self.standby.voters)
        self._env = dict(word.split("=", 1) for words in commands("clients.sh", "export") for word in words)
        proxy, self._first_check = commands("clients.sh")
        self.proxies = [
            Server(home, f"proxy-{port}", [word.replace(str(PROXY_PORTS[0]), str(port)) for word in proxy], CLEAN_ENV | self._env)
            for port in PROXY_PORTS
        ]
        self.servers = [*self.main.servers, *self.standby.servers, *self.proxies]

    @property
    def name_server(self) -> str:
        return f"{self.main.names_ip}:{NAMES_PORT}"

    def start(self) -> None:
        for server in self.servers:
            server.launch()
        self.wait_until_whole()
        for proxy, port in zip(self.proxies, PROXY_PORTS, strict=True):
            proxy.wait_until(lambda port=port: call(port, CLUSTER_INFO)[0] == 0, proxy.name, WAIT_S)
        self.run(self._first_check)

    def close(self) -> None:
        for server in self.servers:
            server.kill()

    # --- faults

    def cut_link(self) -> None:
        """The applications still reach both sites."""
        self.net.separate(self.main.ips, self.standby.ips)
        self.note("the link is cut")

    def lose_main(self) -> None:
        """Machines without power reset no connection. So the site stays silent until `bring_back`."""
        self.net.separate(self.main.ips, [LOOPBACK])
        for server in self.main.servers:
            server.kill()
        self.note(f"{self.main.name} is dead")

    def bring_back(self) -> None:
        self.note(f"{self.standby.name} returns")
        self.net.heal()
        self.standby.start()
        self.wait_until_whole()

    # --- the operator

    def swap(self) -> None:
        self.main, self.standby = self.standby, self.main

    def steps(self, title: str) -> list[list[str]]:
        """The commands of a block, with the present standby site as their goal."""
        return [[word.replace(self._list_of_the_page, ",".join(self.standby.voters)) for word in words] for words in commands(title)]

    def run(self, words: Sequence[str]) -> str:
        """Returns the output. A check is repeated until it succeeds, and any other command must succeed at once."""

        def attempt() -> list[str]:
            self.note(f"$ trmq {shlex.join(words)}")
            done = trmq(*words, env=self._env | {"TRMQ_ACCESS_KEY": ROOT[0], "TRMQ_SECRET_KEY": ROOT[1]}, seconds=WAIT_S)
            self.note(f"exit code {done.code}\n{done.out}{done.err}")
            assert done.code == 0 or "--check" in words, f"trmq {shlex.join(words)}: {done}"
            return [] if done.code else [done.out]

        return wait_until(attempt, f"trmq {shlex.join(words)} succeeds", pause=COMMAND_PAUSE_S)[0]

    def note(self, text: str) -> None:
        with open(self.transcript, "a", encoding="utf-8") as file:
            print(f"{time.strftime('%X')} ({time.time():.3f}) {text}", file=file)

    # --- what the servers say

    def wait_for_master(self, group: str) -> Member:
        def routed() -> Member | None:
            masters = re.findall(r'[{,]"?0"?:"([\d.:]+)"', call(NAMES_PORT, CLUSTER_INFO, ip=self.main.names_ip)[2].decode())
            return next((broker for broker in self.main.brokers if broker.group == group and broker.address in masters), None)

        return wait_until(routed, f"the name server of {self.main.name} has a master of {group} in that site")

    def wait_until_whole(self) -> None:
        def whole() -> bool:
            assert not (ended := [server.name for server in self.servers if not server.running]), f"{ended} have ended"
            for group in GROUPS:
                states = [broker.state() for broker in self.brokers if broker.group == group]
                follow = all(state.master and state.last_epoch and state.voters == self.main.voters for state in states)
                if not follow or len({state.last_epoch for state in states}) > 1:
                    raise NotInTime(f"the brokers of {group} differ")
            return True

        wait_until(whole, f"all brokers copy from masters in {self.main.name}", WAIT_S, 0.3, despite=(OSError, NotInTime))

    def describe(self) -> str:
        """For a failure: the last commands, and each server's state and last lines."""
        lines = ["--- the operator", *self.transcript.read_text(encoding="utf-8").splitlines()[-70:]]
        for server in self.servers:
            lines.append(f"--- {server.name} {'runs' if server.running else 'does not run'}")
            if isinstance(server, Member) and server.running:
                try:
                    lines.append(str(server.state()))
                except OSError as error:
                    lines.append(repr(error))
            if server.process is not None:
                lines += [line[:300] for line in server.errors().splitlines()[-10:]]
        return "\n".join(lines)
