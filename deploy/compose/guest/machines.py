"""The commands of docs/tasks/three-machines.md and its next pages, under systemd and through sshd."""

import re
import shutil
import ssl
import textwrap
import time
from pathlib import Path
from urllib.request import Request, urlopen

import application
import rack
from client import TOPIC, find_master
from rack import MACHINES, ssh
from steps import eventually, run, say, step

CLUSTER = Path("/root/trmq-cluster")
INSTALL = "/root/trmq/deploy/systemd/install /root/wheel/*.whl"
"""pip installs only trmq again. ../machines.sh has installed the other packages."""
FEWER_PARTS = ("machineConsolePort=-1", "remotingListenPort=-1", "grpcServerPort=-1")
"""Without the console and the proxies, each later start takes half as long."""
SERVER_PORTS = {9876, 10911}
OTHER_PORTS = {8080, 8081, 9900}
BACKUPS = "/var/backups/trmq"
BACKUP_METRIC = "trmq_backup_last_success_timestamp_seconds"
BACKED_UP = Path("/root/backed-up")
SOON = "[Timer]\nOnActiveSec=5\nRandomizedDelaySec=0\nAccuracySec=1\n"
TROUBLE = r"Failed with result|Killing process|Traceback|Permission denied|not permitted|Read-only file system|notification message from"


def before_reboot() -> None:
    for part in (install, configure, renew, upgrade, back_up, reboot_master):
        part()
    with step("all machines shut down at once, and no service has had trouble"):
        rack.shut_down()
        assert_no_trouble()


def after_reboot() -> None:
    with step("the cluster returns by itself, with all acknowledged messages"):
        rack.switch_on()
        eventually(assert_healthy)
        application.send_one()
        application.read()
    with step("the timer is active again, and the metric still has the last backup"):
        ssh("mq1", "systemctl is-active trmq-backup.timer")
        assert eventually(last_backup, "mq1") > 0
    restore()
    with step("no service has had trouble"):
        rack.shut_down()
        assert_no_trouble()


def install() -> None:
    with step("three machines boot"):
        rack.build()
        rack.switch_on()
        say("   " + ssh("mq1", "systemctl --version | head -n 1; ssh -V 2>&1; /opt/trmq/bin/trmq --version").replace("\n", "; "))
    with step("the install, and the first roll"):
        for machine in MACHINES:
            ssh(machine, INSTALL)
        operator(f"trmq cluster init {' '.join(MACHINES)}")
        operator("trmq cluster roll")
        assert_healthy()
        for machine in MACHINES:
            eventually(assert_ports, machine, SERVER_PORTS | OTHER_PORTS)
    with step("a send"):
        operator(f"echo hello | trmq produce {TOPIC} -c trmq-cluster/applications/trmq.conf")
        application.ACKNOWLEDGED.write_text("hello\n")
        application.read()


def configure() -> None:
    with step("a roll restarts each machine with a changed file, and no send fails"), application.sending():
        before = invocations()
        operator(f"trmq cluster configure {' '.join(FEWER_PARTS)}")
        operator("trmq cluster roll")
        assert before.isdisjoint(invocations())
        for machine in MACHINES:
            assert_ports(machine, SERVER_PORTS)


def renew() -> None:
    with step("the services show the certificates that a roll has copied"), application.sending():
        (CLUSTER / "mq1/server.key").unlink()  # only its owner can read the new key
        operator("trmq cluster renew")
        operator("trmq cluster roll")
        for machine in MACHINES:
            for port in SERVER_PORTS:
                eventually(assert_certificate, machine, port)


def upgrade() -> None:
    with step("a roll runs the installer on each stopped machine, and no send fails"), application.sending():
        before = invocations()
        began = time.time()
        operator(f"trmq cluster roll --run '{INSTALL}'")
        assert before.isdisjoint(invocations())
        for machine in MACHINES:
            assert Path(f"/opt/{machine}/trmq/bin/trmq").stat().st_mtime > began, f"{machine} has its former program"


def back_up() -> None:
    with step("the timer fires a backup, into a new folder on mq1 and into a mount point on mq2"):
        shutil.copy(application.ACKNOWLEDGED, BACKED_UP)
        ssh("mq2", f"mkdir {BACKUPS} && mount -t tmpfs -o mode=755 disk {BACKUPS} && mkdir -m 700 {BACKUPS}/lost+found")
        for machine in ("mq1", "mq2"):
            began = time.time()
            drop_in = "/run/systemd/system/trmq-backup.timer.d"
            ssh(machine, f"mkdir {drop_in} && echo '{SOON}' >{drop_in}/soon.conf && systemctl enable --now trmq-backup.timer")
            ssh(machine, "until systemctl show trmq-backup -P InactiveEnterTimestamp | grep -q .; do sleep 2; done")
            assert ssh(machine, "systemctl show trmq-backup -P Result") == "success"
            assert ssh(machine, f"stat -c '%U %a' {BACKUPS}") == "trmq 700"
            say(f"   {machine}: {newest_backup(machine)}")
            assert began - 1 <= eventually(last_backup, machine) <= time.time()


def reboot_master() -> None:
    with step("the master's machine reboots, no send fails, and all messages are there"):
        master = find_master({machine: f"{machine}:5557" for machine in MACHINES})
        boot = ssh(master, "cat /proc/sys/kernel/random/boot_id")
        with application.sending():
            ssh(master, "systemd-run --on-active=1 --timer-property=AccuracySec=1 systemctl reboot")
            eventually(ssh, master, f"! grep -q {boot} /proc/sys/kernel/random/boot_id && systemctl is-active trmq")
            eventually(assert_healthy)
        application.read()


def restore() -> None:
    with step("the timer's backup is restored on three empty machines"):
        for machine in MACHINES:
            ssh(machine, "systemctl stop trmq && rm -r /var/lib/trmq")
        operator(f"trmq cluster restore mq1:{newest_backup('mq1')}")
        assert_healthy()
        application.read(BACKED_UP)
        application.send_one()


def operator(command: str) -> None:
    """Type a command on the operator's computer."""
    say(f"   $ {command}")
    say(textwrap.indent(run("bash", "-o", "pipefail", "-c", f"cd && PATH=/opt/trmq/bin:$PATH && exec 2>&1 && {command}"), "     "))


def assert_healthy() -> None:
    for machine in MACHINES:
        ssh(machine, "systemctl is-enabled trmq && systemctl is-active trmq")
    run("/opt/trmq/bin/trmq", "ha", "status", "--check", "-c", CLUSTER / "operator/trmq.conf")


def invocations() -> set[str]:
    """systemd gives each start of a service a new id."""
    return {ssh(machine, "systemctl show trmq -P InvocationID") for machine in MACHINES}


def assert_ports(machine: str, wanted: set[int]) -> None:
    listening = {int(port) for port in re.findall(r":(\d+) ", ssh(machine, "ss --listening --tcp --numeric"))}
    assert listening & (SERVER_PORTS | OTHER_PORTS) == wanted, f"{machine} listens at {sorted(listening)}"


def assert_certificate(machine: str, port: int) -> None:
    shown = ssl.get_server_certificate((machine, port), timeout=30)
    assert shown == (CLUSTER / machine / "server.pem").read_text(), f"{machine}:{port} shows the former certificate"


def newest_backup(machine: str) -> str:
    folders = ssh(machine, f"find {BACKUPS} -mindepth 1 -maxdepth 1 -type d -user trmq").split()
    assert folders, f"{machine} has no backup"
    return max(folders)


def last_backup(machine: str) -> float:
    token = (CLUSTER / "operator/metrics-token").read_text().strip()
    with urlopen(Request(f"http://{machine}:5557/metrics", headers={"Authorization": f"Bearer {token}"}), timeout=30) as answer:
        values = re.findall(rf"(?m)^{BACKUP_METRIC}\b.* (\S+)$", answer.read().decode())
    assert values, f"{machine} lacks {BACKUP_METRIC}"
    return float(values[0])


def assert_no_trouble() -> None:
    """A call that the sandbox refuses, or a stop that systemd ends by force, may show only in the journal."""
    for machine in MACHINES:
        journal = run(*rack.journal_command(machine))
        assert "Stopped trmq.service" in journal, f"the journal of {machine} lacks the stop"
        trouble = re.findall(rf"(?m)^.*(?:{TROUBLE}).*", journal)
        assert not trouble, "\n".join(trouble)
