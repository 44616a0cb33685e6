"""A year with three machines, typed from the manual, while Java and Python send and consume: `python -m interop.year year`."""

from __future__ import annotations

import re
import shutil
from contextlib import ExitStack

from support.manual_pages import section
from support.waiting import now_ms
from trmq.config.client_file import load_client

from .applications import program
from .lost_machine import Shop
from .machine_pages import BACKUPS, blocks, is_refused, later, refused, shown_certificate
from .protected_machines import install_old_release, open_shop, scrapes, seen_since, wait_until_working
from .whole_machines import WholeMachines, play

TASKS = {
    "1. Install": "three-machines",
    "2. Write the files": "three-machines",
    "3. Start": "three-machines",
    "Add an application": "users",
    "Upgrade the machines": "upgrade",
    "Add machines": "change-voters",
    "Remove machines": "change-voters",
    "Replace a machine": "maintain-machines",
    "A new password for an application": "passwords",
    "Back up the cluster": "backup",
    "A new password for the operator": "passwords",
    "A new secret for the brokers": "passwords",
    "Renew the certificates": "maintain-machines",
    "Add a site to three machines": "standby-site",
    "Switch the machines": "switch-site",
    "Restore the cluster": "backup",
}
"""The page of each heading."""
CLIENTS = ("java", "beside"), ("python", "names")
WEST = "west1", "west2", "west3"


def commands_of(task: str) -> list[str]:
    return blocks(f"tasks/{TASKS[task]}.md", task)


class Year:
    """The operator, and the applications that run meanwhile."""

    def __init__(self, cluster: WholeMachines, applications: ExitStack) -> None:
        self.cluster, self._applications = cluster, applications
        self.shops: list[Shop] = []
        self.since = 0

    def start_applications(self, label: str) -> None:
        """Stop those that run, and start new ones with the present password."""
        self._applications.close()
        self.shops = [open_shop(self.cluster, self._applications, *client, label=label) for client in CLIENTS]
        self.since = now_ms()

    def type(self, task: str, commands: str | None = None) -> str:
        """Type a task's commands. No send may fail, no acknowledged message may be lost, and the cluster must be healthy afterwards."""
        print(f"== {task}", flush=True)
        print(output := self.cluster.type(commands or "".join(commands_of(task))), flush=True)
        seen = seen_since(self.shops, self.since)
        failures = [send for shop in self.shops for way in shop.ways for send in shop.failed(way, self.since)]
        assert not any(one.failed for one in seen.values()), failures
        self.cluster.wait_until_healthy()
        return output

    def voters(self) -> set[str]:
        return set(re.findall(r"n\d-(\w+):", later(self.cluster, "trmq ha voters a")))


def year(cluster: WholeMachines) -> None:
    install_old_release(cluster)
    cluster.start_proxy()
    with ExitStack() as applications:
        this = Year(cluster, applications)
        this.start_applications("-spring")
        add_an_application(this)
        upgrade(this)
        grow_and_shrink(this)
        change_an_applications_password(this)
        cluster.type(f"seq 20 | trmq produce invoices -c {cluster.folder}/billing/trmq.conf")
        this.type("Back up the cluster")
        change_secrets_and_certificates(this)
        add_a_site_and_switch(this)
        restore(this)


def add_an_application(this: Year) -> None:
    this.type("Add an application")
    billing = f"-c {this.cluster.folder}/billing/trmq.conf"
    this.cluster.type(f"echo paid | trmq produce orders -c {this.cluster.applications_file}")
    assert "paid" in this.cluster.type(f"trmq consume orders --group billing --from first --count 1 {billing}")
    assert "has no permission" in refused(this.cluster, f"echo forged | trmq produce orders {billing}")


def upgrade(this: Year) -> None:
    (backup,) = re.findall(r"`(ssh [^`]* start trmq-backup)`", section("tasks/upgrade.md"))
    this.type("the backup before an upgrade", backup)
    (taken,) = this.cluster["mq1"].path(BACKUPS).glob("mq1-*")
    shutil.rmtree(taken)  # the restore takes the later one
    this.type("Upgrade the machines")
    assert [machine.source for machine in this.cluster] == [None] * 3


def grow_and_shrink(this: Year) -> None:
    """A machine that leaves is the master, and so is the one that is replaced."""
    cluster = this.cluster
    cluster.add("mq4", "mq5")
    this.type("Add machines")
    assert this.voters() == {"mq1", "mq2", "mq3", "mq4", "mq5"}
    if cluster.master_of("a") != "mq4":
        later(cluster, "trmq ha transfer mq4")
    this.type("Remove machines")
    assert this.voters() == {"mq1", "mq2", "mq3"}
    assert [machine.name for machine in cluster if machine.server.running] == ["mq1", "mq2", "mq3"]
    cluster.discard("mq4", "mq5")
    cluster.replace(cluster.master_of("a"))
    this.type("Replace a machine")


def change_an_applications_password(this: Year) -> None:
    task = "A new password for an application"
    old = load_client(this.cluster.applications_file, {}).config.client_user
    begin, end = commands_of(task)
    this.type(task, begin)
    this.start_applications("-autumn")
    this.type(task, end)
    assert is_refused(this.cluster, old)


def change_secrets_and_certificates(this: Year) -> None:
    cluster = this.cluster
    old = load_client(cluster.folder / "mq1/trmq.conf", {}).config
    this.type("A new password for the operator")
    assert is_refused(cluster, old.first_user)
    assert not is_refused(cluster, old.inner_credentials)
    this.type("A new secret for the brokers")
    assert is_refused(cluster, old.inner_credentials)
    assert scrapes(cluster, old.metrics_token) == {200}
    before = shown_certificate(cluster, cluster["mq3"], 9876)
    assert "restarting" not in this.type("Renew the certificates")
    assert before not in {shown_certificate(cluster, cluster["mq3"], port) for port in (8081, 9876, 9900, 9910, 10911, 10913)}


def add_a_site_and_switch(this: Year) -> None:
    this.cluster.add(*WEST)
    this.type("Add a site to three machines")
    this.type("Switch the machines")
    this.type("a roll leaves the vote in the west", "trmq cluster roll")
    assert this.voters() == {*WEST}


def restore(this: Year) -> None:
    """All six machines are destroyed. The backup is older than the secret, the operator's password and the standby site."""
    cluster = this.cluster
    (backup,) = cluster["mq1"].path(BACKUPS).glob("mq1-*")
    for name in [machine.name for machine in cluster]:
        cluster.replace(name)
    shutil.copytree(backup, cluster["mq1"].path(BACKUPS) / backup.name)
    print(cluster.type(commands_of("Restore the cluster")[0].replace("BACKUP", backup.name)))
    cluster.wait_until_healthy()
    invoices = later(cluster, "trmq consume invoices --peek 2>/dev/null").split()
    assert sorted(invoices) == sorted(["test", *map(str, range(1, 21))])
    assert "formerInner" not in cluster["west3"].path("/var/lib/trmq/trmq.conf").read_text()
    wait_until_working(this.shops)
    this.since = now_ms()
    this.type("after the restore", f"echo late | trmq produce invoices -c {cluster.folder}/billing/trmq.conf")


if __name__ == "__main__":
    program("java")  # it needs the machine's network
    play([year])
