"""Types the pages for whole machines, and makes mistakes: `python -m interop.machine_pages STORY`. `year.py` has the other tasks.

It leaves out the installation of trmq and of the unit, which `deploy/compose/check` runs.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from uuid import uuid4

import trmq.sync
from process.rig.processes import ServerProcess
from process.server import trmq as command
from support.waiting import wait_until
from trmq.config.client_file import load_client

from . import jvm, network
from .logins import STATE
from .whole_machines import READY, Machine, WholeMachines, play

DOCS = Path(__file__).parents[2] / "docs"
FIRST, LATER = "tasks/three-machines.md", "tasks/maintain-machines.md"
SEND_EVERY_S = 0.1
BACKUPS = "/var/backups/trmq"
SSH_THAT_BREAKS_AFTER_THE_COPY = """
script=$(cat)
echo "$script" | ssh "root@$1" sh -s
case $script in *"store restore"*) exit 255 ;; esac
"""
BREAKING_SSH = """
script=$(cat)
case $script in *"systemctl stop"*) echo >>stops; [ "$(wc -l <stops)" != 5 ] || { ssh root@$1 systemctl stop trmq; exit 255; } ;; esac
echo "$script" | ssh "root@$1" sh -s
"""
"""An ssh whose connection breaks in the fifth restart, when that machine has stopped."""


def blocks(page: str, heading: str) -> list[str]:
    section = (DOCS / page).read_text().split(f"# {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"(?ms)^```\w+\n(.*?)^```", section)


def is_refused(cluster: WholeMachines, user: trmq.Credentials | None) -> bool:
    """Whether each broker group refuses this user's password."""
    with trmq.sync.connect(config=cluster.applications_file, credentials=user) as mq, mq.producer() as producer:
        errors = []
        for _ in range(16):  # each queue gets its turn
            try:
                producer.send("orders", b"probe")
            except trmq.TrmqError as error:
                errors.append(str(error))
    return len(errors) == 16 and all("authentication failed" in error for error in errors)


def shown_certificate(cluster: WholeMachines, machine: Machine, port: int) -> bytes | None:
    context = ssl.create_default_context(cafile=cluster.folder / "applications/ca.pem")
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    with context.wrap_socket(socket.create_connection((machine.name, port), 20), server_hostname=machine.name) as secured:
        return secured.getpeercert(binary_form=True)


def close_other_ports(cluster: WholeMachines, printed: str) -> None:
    """A firewall that lets only the printed ports through. The applications get none of the machines' proxies."""
    for machine in cluster:
        rules = ["priority 5 iif lo lookup local", "priority 1000 lookup local", "priority 20 iif eth0 ipproto 6 dport 1-32767 blackhole"]
        for who, sources in ("the other machines", [one.ip for one in cluster]), ("applications and operators", ["all"]):
            for ports in re.findall(rf"{who} +(.*)", printed)[0].split(", "):
                rules += [f"priority {10 + len(sources)} from {source} ipproto 6 dport {ports} lookup local" for source in sources]
        network.ip(*(f"rule add {rule}" for rule in rules), "rule delete priority 0", prefix=machine.there)


def first_message(cluster: WholeMachines) -> None:
    close_other_ports(cluster, cluster.type(blocks(FIRST, "2. Write the files")[0]))
    for machine in cluster:
        shutil.copytree(cluster.folder / machine.name, machine.path("mq"))
        machine.name_itself_as_debian_does()
        machine.start(blocks(FIRST, "Without systemd")[0])
    cluster["mq1"].server.line(READY)
    cluster.type(blocks(FIRST, "4. Send a message")[0])
    looked = cluster.type(blocks(FIRST, "Look at the cluster")[0])
    assert "hello" in looked.splitlines()
    assert cluster["mq2"].ip not in looked, "the status calls a machine by its name"
    cluster["mq1"].wait_for_log("mq1 resolves to loopback")
    with socket.socket() as probe:
        probe.settimeout(1)
        assert probe.connect_ex(("mq1", 10913)), "the firewall has no effect"

    assert "only TLS" in command("topic", "list", "-n", "mq1:9876").err
    assert is_refused(cluster, trmq.Credentials("app", "guessed"))
    assert "has no permission" in command("user", "list", "-c", cluster.applications_file).err
    assert "app" in command("user", "list", "-c", cluster["mq2"].path("mq/trmq.conf")).out

    program, proxy = blocks(FIRST, "Connect applications")
    shutil.copytree(cluster.folder / "applications", cluster.home / "applications")
    assert cluster.type(f"{sys.executable} - <<'END'\n{program}END") == "SEND_OK\n"
    cluster.start_proxy(proxy)
    user = load_client(cluster.applications_file, {}).config.client_user
    with trmq.sync.connect("127.0.0.1:9900", credentials=user) as mq, mq.producer() as producer:
        assert producer.send("orders", b"through the proxy").status.name == "SEND_OK"

    for machine in cluster:
        machine.stop()
        machine.path("mq").rename(machine.path(STATE))
    cluster.type(blocks(FIRST, "3. Start")[0])
    read = cluster.type(f"trmq consume orders --group audit --from first --count 3 -c {cluster.applications_file}", 60)
    assert {"hello", "paid", "through the proxy"} <= {*read.splitlines()}


def deaths(cluster: WholeMachines) -> None:
    """Parts die or hang, and then all machines. One finds a port of its proxy taken. The deleted user `app` must not return."""
    for machine in cluster:
        machine.name_itself_as_debian_does()
    cluster.set_up("--groups=2")
    machine, root = cluster["mq1"], f"export TRMQ_CONFIG={cluster.operator_file}\n"
    cluster.type(f"{root}trmq topic create orders; seq 16 | trmq produce orders -c {cluster.applications_file}")
    proxy = machine.pid_of("machine's proxy")
    with socket.create_connection(("mq1", 8081)) as grpc:
        for group in "a", "a-g2":
            os.kill(machine.pid_of(group), signal.SIGKILL)
        machine.wait_for_log(r"(?s)(the broker has exited.*){2}")
        context = ssl.create_default_context(cafile=cluster.folder / "applications/ca.pem")
        context.wrap_socket(grpc, server_hostname="mq1").close()  # the connection has outlived both brokers
    os.kill(proxy, signal.SIGKILL)
    for part in "a", "a-g2", "machine's proxy":
        machine.pid_of(part, start=2)
    os.kill(cluster["mq2"].pid_of("machine's proxy"), signal.SIGSTOP)
    cluster["mq2"].pid_of("machine's proxy", start=2)
    cluster.wait_until_healthy()
    cluster.type(f"{root}echo back | trmq produce orders -c $TRMQ_CONFIG -n mq1:9900; trmq user delete app --yes")
    for machine in cluster:
        machine.power_off()
    squat = "import socket; port = socket.create_server(('', 8081)); print(flush=True); open(0).read()"
    with subprocess.Popen([*cluster["mq3"].there, sys.executable, "-c", squat], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None
        assert other.stdout.readline(), "the other program has got the port"
        for machine in cluster:
            machine.start()
        cluster["mq3"].wait_for_log("8081.* is being restarted")
        cluster["mq3"].server.line("The broker.* boot success")
        cluster.wait_until_healthy()
    cluster["mq3"].pid_of("machine's proxy")
    cluster["mq1"].server.line(READY)
    cluster.wait_until_healthy()
    assert is_refused(cluster, None)


def mistakes(cluster: WholeMachines) -> None:
    """mq2 has another secret. mq3 is off at first, and its port for slaves is filtered."""
    cluster.install()
    mq1, mq2, mq3 = cluster
    file = mq2.path(STATE) / "trmq.conf"
    file.write_text(file.read_text().replace('"secretKey":"', '"secretKey":"other'))
    rule = "priority 20 ipproto 6 sport 10912 blackhole"
    network.ip(f"rule add {rule}", prefix=mq3.there)
    mq1.start()
    mq2.start()
    mq1.wait_for_log("mq2 cannot be used at port 10913, because that machine refuses this machine's secret")
    mq1.wait_for_log("mq3 cannot be used at port 9876, 10911, 10913, because that machine refuses connections")
    assert READY not in mq1.server.output()
    mq3.start()
    mq1.wait_for_log("mq3 cannot be used at port 10912, because that machine does not answer")
    network.ip(f"rule delete {rule}", prefix=mq3.there)
    mq2.stop()
    cluster.give_folder(mq2)
    mq2.start()
    for name in "mq2", "mq3":
        mq1.wait_for_log(f"{name} can now be used at all its ports")
    mq1.server.line(READY)


def five_without_protection(cluster: WholeMachines) -> None:
    """They are known by their IP addresses, and two are lost."""
    cluster.type(f"trmq cluster init {' '.join(one.ip for one in cluster)} --no-users --no-tls")
    for machine in cluster:
        shutil.copytree(cluster.folder / machine.ip, machine.path(STATE))
        machine.start()
    cluster["mq1"].server.line(READY)
    cluster.wait_until_healthy()
    with Applications(cluster).sending():
        cluster["mq1"].kill()
        cluster["mq2"].kill()


class Applications:
    """Python's client with its defaults. It sends a plain and an ordered message in turn."""

    def __init__(self, cluster: WholeMachines) -> None:
        self._file = cluster.applications_file
        self.acked: set[bytes] = set()
        self.failures: list[Exception] = []

    @contextmanager
    def sending(self) -> Iterator[None]:
        """An application that reads its file now. It sends before, during and after the block."""

        def keep_sending() -> None:
            while not ended.wait(SEND_EVERY_S):
                try:
                    body = uuid4().hex.encode()
                    result = producer.send("orders", body, sharding_key=body.decode() if len(self.acked) % 2 else None)
                    assert result.status.name == "SEND_OK", result
                    self.acked.add(body)
                except Exception as error:
                    self.failures.append(error)

        with trmq.sync.connect(config=self._file) as mq, mq.producer() as producer:
            ended, thread = threading.Event(), threading.Thread(target=keep_sending)
            thread.start()
            try:
                self._send_some()
                yield
                self._send_some()
            finally:
                ended.set()
                thread.join()
        assert not self.failures, self.failures

    def _send_some(self) -> None:
        goal = len(self.acked) + 20
        wait_until(lambda: self.failures or len(self.acked) >= goal, "more messages are sent")
        assert not self.failures, self.failures


@contextmanager
def under_load(cluster: WholeMachines) -> Iterator[Applications]:
    """Each acknowledged message must be there after the block."""
    cluster.set_up()
    yield (applications := Applications(cluster))
    missing = set(applications.acked)
    with trmq.sync.connect(config=cluster.applications_file) as mq, mq.consumer("orders", group="audit", from_where="first") as consumer:
        signal.alarm(120)
        while missing:
            with next(consumer) as message:
                missing.discard(message.body)
    print(f"{len(applications.acked)} sends: none failed, and all arrived")


def later(cluster: WholeMachines, *commands: str) -> str:
    """Type these commands as the operator."""
    return cluster.type("\n".join([f"export TRMQ_CONFIG={cluster.operator_file}", *commands]))


def refused(cluster: WholeMachines, command: str) -> str:
    """Type a command that must fail, and return its output."""
    return cluster.type(f"if {command}; then exit 1; fi")


def growth(cluster: WholeMachines) -> None:
    """The password changes first, so the new machine and the new group have a former one in their file. Then mq4 replaces mq1."""
    with under_load(cluster) as applications, ExitStack() as restarted:
        old = load_client(cluster.applications_file, {}).config.client_user
        begin, end = blocks("tasks/passwords.md", "A new password for an application")
        with applications.sending():
            cluster.type(begin)
            assert "Nothing was changed" in cluster.type(begin), "a third password would end the one that is in use"
        restarted.enter_context(applications.sending())
        cluster.type(end)
        cluster.type(blocks("tasks/add-broker-group.md", "On three machines")[0])
        assert " a-g2 " in cluster.type(f"seq 32 | trmq produce orders -c {cluster.applications_file}")
        cluster.discard("mq1")
        cluster.add("mq4")
        assert "trmq cluster roll mq2 mq3" in refused(cluster, "trmq cluster roll")
        assert "keep it switched off" in cluster.type("trmq cluster add-machine mq4; trmq cluster remove-machine mq1; trmq cluster roll")
        cluster.wait_until_healthy()
        assert is_refused(cluster, old)


def rolls_that_stop(cluster: WholeMachines) -> None:
    """No failed or interrupted roll stops the sends, and the next one goes on."""
    with under_load(cluster) as applications, applications.sending():
        pids = [machine.server.pid for machine in cluster]
        cluster.type("trmq cluster init mq1 mq2 mq3 --folder other")
        assert "a secret that this cluster directory lacks" in refused(cluster, "trmq cluster roll --folder other")
        assert "lost.pem" in refused(cluster, "trmq cluster configure tls.server.certPath=lost.pem && trmq cluster roll")
        cluster.type("trmq cluster configure tls.server.certPath=server.pem")
        assert "without its messages" in refused(cluster, "trmq cluster configure storePathRootDir=new && trmq cluster roll")
        cluster.type("trmq cluster configure storePathRootDir=store && cp -r trmq-cluster stale && trmq cluster renew && trmq cluster roll")
        assert "another copy" in refused(cluster, "trmq cluster roll --folder stale")
        assert "does not contain mq2" in refused(cluster, "cp stale/mq1/server.* stale/mq2 && trmq cluster roll --folder stale --overwrite")
        assert [machine.server.pid for machine in cluster] == pids

        assert "no such release" in refused(cluster, "trmq cluster roll --run 'echo no such release; false'")
        assert all(machine.server.running for machine in cluster)
        assert sum(machine.server.pid not in pids for machine in cluster) == 1

        cluster.wait_until_healthy()
        cluster["mq3"].stop()
        waiting = cluster.type(f"timeout 20 {sys.executable} -m trmq cluster roll mq1 --restart || true")
        assert "waiting until the cluster can work without mq1" in waiting
        assert "restarting" not in waiting

        old = load_client(cluster.folder / "mq1/trmq.conf", {}).config
        cluster.type("trmq cluster change-secret; trmq cluster change-password root")
        breaks = cluster.home / "breaking-ssh"
        breaks.write_text(BREAKING_SSH)
        assert "could not start" in refused(cluster, f"trmq cluster roll --ssh 'sh {breaks} {{machine}}'")
        cluster.type("trmq cluster change-secret; trmq cluster roll")
        assert is_refused(cluster, old.first_user)
        assert is_refused(cluster, old.inner_credentials)


def disasters(cluster: WholeMachines) -> None:
    """Two machines are destroyed, and later all. The backup has two broker groups, is from a slave, and knows the forced switch."""
    cluster.set_up("--groups=2")
    send = f"trmq produce orders -c {cluster.applications_file}"
    later(cluster, "trmq topic create orders", f"seq 32 | {send}")
    cluster.type("trmq cluster roll")  # it waits until mq1 has all messages
    for name in "mq2", "mq3":
        cluster.replace(name)
    force, roll = blocks("tasks/lost-voters.md", "One surviving machine")
    cluster.type(f"{force.strip()} --yes; {roll}")
    cluster.wait_until_healthy()
    cluster.type(f"seq 33 64 | {send}; ssh root@mq3 systemctl start trmq-backup; seq 65 70 | {send}")
    cluster.type("trmq cluster change-password app; trmq cluster add-application late --send orders")
    (backup,) = cluster["mq3"].path(BACKUPS).glob("mq3-*")
    restore = f"trmq cluster restore mq2:{BACKUPS}/{backup.name}"
    shutil.copytree(backup, cluster["mq2"].path(BACKUPS) / backup.name)
    assert "stopped, empty machines" in refused(cluster, restore)
    for machine in cluster:
        machine.kill()
    assert "is not empty" in refused(cluster, restore)
    for machine in cluster:
        shutil.rmtree(machine.path(STATE) / "store")
    assert "--start-empty" in refused(cluster, "trmq cluster roll")
    assert "--start-empty" in refused(cluster, "trmq cluster roll mq1 mq2")
    (cluster.home / "late-ssh").write_text(SSH_THAT_BREAKS_AFTER_THE_COPY)
    refused(cluster, f"{restore} --ssh 'sh late-ssh {{machine}}'")
    assert "repeat `trmq cluster restore" in refused(cluster, "trmq cluster roll")
    assert "lacks the user late" in cluster.type(restore)
    cluster.wait_until_healthy()
    assert sorted(map(int, later(cluster, "trmq consume orders --peek 2>/dev/null").split())) == list(range(1, 65))
    cluster.type(f"seq 8 | {send}; trmq cluster add-application late --send orders")
    cluster.type(f"seq 8 | trmq produce orders -c {cluster.folder}/late/trmq.conf")


@contextmanager
def java_sending(cluster: WholeMachines, name_servers: str, *options: str) -> Iterator[None]:
    """Java's client sends and consumes in every way, as the user `app`. `options` are the JVM's."""
    topics = "for kind in plain ordered; do trmq topic create java-$kind; done\n"
    later(cluster, topics, "trmq config set enablePropertyFilter=true")
    file = load_client(cluster.applications_file, {}).config
    words = [*jvm.driver("EveryWay", cluster.home, *options), name_servers, "java", 500, "usual", file.access_key, file.secret_key]
    with ServerProcess(words, cluster.home / "java").start(stdin=subprocess.PIPE) as java:
        for consumer in "push", "orderly", "sql", "broadcast":
            java.line(f"^received .* {consumer}$")
        yield
        sent = sum(line.startswith("sent ") for line in java.new_lines())
        java.line("^received ")
        assert not (failed := re.findall(r"(?m)^sent \S+ \d+ \d+ (?!ok ).*", java.output())), failed
        print(f"{sent} sends of Java: none failed")


def java_with_tls(cluster: WholeMachines) -> None:
    cluster.set_up()
    keys = "enable=true", "test.mode.enable=false", "client.authServer=true", f"client.trustCertPath={cluster.folder}/applications/ca.pem"
    with java_sending(cluster, "mq1:9876;mq2:9876;mq3:9876", *(f"-Dtls.{key}" for key in keys)):
        later(cluster, *blocks(LATER, "Renew the certificates"))


STORIES = first_message, deaths, mistakes, five_without_protection, growth, rolls_that_stop, disasters, java_with_tls

if __name__ == "__main__":
    play(STORIES, {five_without_protection: 5})
