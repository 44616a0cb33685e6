"""The Compose files under Docker Engine."""

import json
import os
import signal
from pathlib import Path

from client import create_topic, find_master, read, send
from steps import DEPLOY, ELECTION_TIMEOUT_MS, IMAGE_FILE, IMAGE_IN_FILE, eventually, run, say, show, step

NAMESRV, PROXY = "127.0.0.1:9876", "127.0.0.1:9900"
STORE, BACKUP = "/var/lib/trmq/.trmq/store", "/var/backups/trmq/monday"
BACKED_UP = ("first", "proxied", "after the kill")
OVERRIDE = Path("/root/emulation.yaml")
HEALTH_CHECK = {"interval": "30s", "timeout": "60s", "start_interval": "30s", "start_period": "10m"}
"""Each check starts runc and Python. At the image's pace, they would take the emulated core from the servers."""


def load() -> None:
    with step("Docker loads the image"):
        show("dpkg-query", "--show", "docker.io", "docker-compose", "containerd", "runc")
        run("docker", "load", "--input", IMAGE_FILE)
        run("sync")


def show_engine_logs() -> None:
    show("journalctl", "--boot", "--lines=40", "--unit=docker", "--unit=containerd")


class Project:
    def __init__(self, file: str, probes: dict[str, str], store_volumes: list[str]) -> None:
        self.plain_command = ("docker", "compose", "-f", DEPLOY / "compose" / file)
        self.command = (*self.plain_command, "-f", OVERRIDE)
        self.probes, self.store_volumes = probes, store_volumes
        self.has_voters = len(probes) > 1

    def compose(self, *words: str) -> str:
        return run(*self.command, *words)

    def before_reboot(self) -> None:
        with step("Compose reads the file"):
            self.prepare()
        with step("`up --wait` succeeds"):
            self.compose("up", "--wait")
        with step(f"a client outside the containers sends and reads, at {NAMESRV} and at {PROXY}"):
            eventually(create_topic, NAMESRV)
            eventually(send, NAMESRV, "first")
            eventually(send, PROXY, "proxied")
            for entrance in (NAMESRV, PROXY):
                eventually(read, entrance, "first", "proxied")
        if self.has_voters:
            self.fail_over()
        else:
            self.crash()
        with step("the master writes a backup into the volume"):
            say("   " + self.compose("exec", "-T", eventually(find_master, self.probes), "trmq", "store", "backup", STORE, BACKUP))

    def prepare(self) -> None:
        services = json.loads(run(*self.plain_command, "config", "--format=json"))["services"]
        (image,) = {service["image"] for service in services.values()}
        run("docker", "tag", IMAGE_IN_FILE, image)
        changes = {name: {"healthcheck": HEALTH_CHECK} for name in services}
        say(f"   override for emulation: healthcheck {HEALTH_CHECK}")
        if self.has_voters:
            for name in self.probes:
                changes[name]["environment"] = {"TRMQ_VOTER_ELECTION_TIMEOUT_MS": str(ELECTION_TIMEOUT_MS)}
            say(f"   override for emulation: voterElectionTimeoutMs={ELECTION_TIMEOUT_MS}")
        OVERRIDE.write_text(json.dumps({"services": changes}))

    def fail_over(self) -> None:
        with step("the master is killed, and another voter serves all messages"):
            self.compose("kill", killed := eventually(find_master, self.probes))
            others = {name: address for name, address in self.probes.items() if name != killed}
            say(f"   {eventually(find_master, others)} replaces {killed}")
            eventually(send, PROXY, "after the kill")
            eventually(read, PROXY, *BACKED_UP)
        with step("the killed voter joins again"):
            self.compose("start", killed)
            self.wait_for_health()

    def crash(self) -> None:
        with step("the broker is killed, and Docker starts it again with all messages"):
            # After `docker kill`, the restart policy would not apply.
            pid = int(run("docker", "inspect", "--format={{.State.Pid}}", self.compose("ps", "--quiet")))
            assert pid, "the broker does not run"
            os.kill(pid, signal.SIGKILL)
            eventually(send, NAMESRV, "after the kill")
            eventually(read, NAMESRV, *BACKED_UP)
            self.wait_for_health()

    def after_reboot(self) -> None:
        with step("all containers return by themselves"):
            self.wait_for_health()
        with step("the messages are there, and new ones are accepted"):
            eventually(send, PROXY, "after the reboot")
            eventually(read, NAMESRV, *BACKED_UP, "after the reboot")
        with step("the containers and the brokers' stores are removed"):
            self.compose("down")
            run("docker", "volume", "rm", *self.store_volumes)
        with step("the backup brings the messages back"):
            self.compose("run", "-T", "--rm", "--no-deps", min(self.probes), "store", "restore", BACKUP, STORE)
            self.compose("up", "--wait")
            eventually(read, NAMESRV, *BACKED_UP)

    def wait_for_health(self) -> None:
        def all_healthy() -> None:
            healthy = run("docker", "ps", "--filter=status=running", "--filter=health=healthy", '--format={{.Label "' + label + '"}}')
            assert set(healthy.split()) == services, f"not healthy: {sorted(services - set(healthy.split()))}"

        label, services = "com.docker.compose.service", set(json.loads(OVERRIDE.read_text())["services"])
        eventually(all_healthy)

    def show_logs(self) -> None:
        show_engine_logs()
        show("docker", "inspect", "--format={{.Name}} {{.RestartCount}} {{json .State}}", *run("docker", "ps", "--all", "--quiet").split())
        show(*self.plain_command, "logs", "--no-color", "--tail=60")


SINGLE = Project("single.yaml", {"trmq": "127.0.0.1:5557"}, ["trmq_data"])
VOTERS = Project("voters.yaml", {f"n{n}": f"127.0.0.1:{5557 + n}" for n in range(3)}, [f"trmq-voters_n{n}" for n in range(3)])
