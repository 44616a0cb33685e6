"""A soak: all features at once on real processes, while consumers come and go and brokers are killed.

    python benchmarks/soak.py [--minutes 30] [--warm 5] [--seed N] [--json soak.json]

A name server, three voting brokers and a client run on loopback, with access control and TLS. In each minute the broker n0 hands its role
over, the new master is killed, and n0 takes the role back; often a slave is killed too. n0 is never killed. The processes are measured
at the end of each minute, in the same state: n0 is the master, and each group has one member. The seed chooses the faults and the load,
but not the timing. The exit code is 1 after a violation; the stores, the logs and the client's journal are then kept. It needs Linux.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import trio
import trustme

ROOT = Path(__file__).resolve().parent.parent
PATHS = [str(ROOT / name) for name in ("benchmarks", "tests", "src", "specs", "lab")]
sys.path[:0] = PATHS

from compare import resident  # noqa: E402
from soak_judge import Judge, Sample, growth  # noqa: E402
from soak_load import LIMITED, LITE, RATES, SPECIAL, STATIC, TOPICS, USER  # noqa: E402

import trmq.sync  # noqa: E402
from process.rig.cluster import Cluster  # noqa: E402
from process.rig.nodes import Broker  # noqa: E402
from process.rig.processes import ServerProcess  # noqa: E402
from process.rig.rounds import Load, Rounds, Strike  # noqa: E402
from process.rig.stage import Stage  # noqa: E402
from support.waiting import NotInTime, wait_until  # noqa: E402
from trmq.wire.bodies import encode_body  # noqa: E402
from trmq.wire.bodies.mapping import Part, QueueMapping  # noqa: E402
from trmq.wire.codes import RequestCode  # noqa: E402

WATCHED = """
import collections, importlib, json, os, signal, sys, trio
module, path, limit = sys.argv[1:4]
del sys.argv[1:4]
def names(task):
    yield task.name
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield from names(child)
def count():
    with open(path + ".part", "w") as file:
        json.dump(collections.Counter(names(trio.lowlevel.current_root_task())), file)
    os.rename(path + ".part", path)
signal.signal(signal.SIGUSR1, lambda *_: trio.lowlevel.current_trio_token().run_sync_soon(count))
signal.alarm(int(limit))
importlib.import_module(module).main()
"""
"""Runs a program that lists its tasks at a signal. The alarm ends it even if the soak itself is killed."""
SETTINGS = {
    "authenticationEnabled": "true",
    "authorizationEnabled": "true",
    "initAuthenticationUser": '{"username":"root","password":"the secret of root"}',
    "innerClientAuthenticationCredentials": '{"accessKey":"brokers","secretKey":"the secret of the brokers"}',
    "enablePropertyFilter": "true",
    "duplicateWindowKeys": 10_000,  # full before the warm-up ends
    "transactionTimeOut": 2000,
    "transactionCheckInterval": 5000,
}
LOG_FOLDERS = ("store/commitlog/", "store/trmq/checksums/")
CALM_S, PATIENCE_S, DRAIN_S, SPARE_S = 15, 90, 120, 480


class SecuredStage(Stage):
    def launch(self, brokers: Sequence[Broker]) -> None:
        """They refuse the rig's requests, which have no TLS. The soak waits for them as their admin."""
        for broker in brokers:
            broker.start()


class Soak(Load):
    def __init__(self, folder: Path, seed: int, limit_s: int) -> None:
        self.folder, self.random, self.judge = folder, random.Random(seed), Judge()
        authority = trustme.CA()
        authority.cert_pem.write_to_path(folder / "ca.pem")
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(folder / "server.pem")
        tls = {"tls.server.mode": "enforcing", "tls.server.certPath": folder / "server.pem", "tls.client.trustCertPath": folder / "ca.pem"}
        self.group = Cluster("trmq", folder, "vote", bindAddress="127.0.0.1", **SETTINGS, **tls)
        self.group.choose_ports()
        self.group.ns.settings = tls | {"bindAddress": "127.0.0.1"}
        self.survivor, *self.others = self.group.brokers
        self.client = ServerProcess([sys.executable, "-m", "", str(folder), self.group.name_server, str(seed)], folder / "client", {})
        self.watched = {"broker": self.survivor, "name server": self.group.name_servers[0], "client": self.client}
        self.nodes = [*self.watched.values(), *self.others]
        for node in self.nodes:
            module = "soak_load" if node is self.client else "trmq.cli"
            node.command[1:3] = ["-c", WATCHED, module, str(node.folder / "tasks"), str(limit_s)]
            node.env["PYTHONPATH"] = os.pathsep.join(PATHS)
        (folder / "journal").touch()
        self.read = 0
        self.began = time.monotonic()
        self.faults: list[tuple[float, str]] = []
        self.samples: list[Sample] = []
        self.details: list[dict[str, Any]] = []

    def run(self, minutes: int) -> None:
        for node in self.group.name_servers + self.group.brokers:
            node.start()
        with trmq.sync.connect(self.group.name_server, **self.as_root()) as mq:
            self.admin = mq.admin
            self.rounds = Rounds(SecuredStage(self.group), self)
            self.make_master(self.survivor)
            self.until("the topics and the user are created", self.create)
            self.enter("calm")
            self.client.start()
            self.until("the client sends", lambda: self.follow() or self.judge.counts["acknowledged"])
            self.began, self.faults = time.monotonic(), []
            while (left := 60 * minutes - self.now()) > 30:
                self.round(min(60, left))
        self.drain()

    def as_root(self) -> dict[str, Any]:
        return {"credentials": trmq.Credentials("root", "the secret of root"), "tls": trmq.Tls(trust=str(self.folder / "ca.pem"))}

    async def create_static_topic(self) -> None:
        """The request of `mqadmin updateStaticTopic`, which the library does not have."""
        async with trmq.connect(self.group.name_server, **self.as_root()) as mq:
            (master,) = await mq.admin.masters()
            parts = {number: [Part(master.broker_name, queue_id=1 - number)] for number in range(2)}
            body = encode_body(QueueMapping(STATIC, master.broker_name, total_queues=2, epoch=1, hosted_queues=parts))
            shape = {"readQueueNums": "2", "writeQueueNums": "2", "perm": "6", "topicFilterType": "SINGLE_TAG", "order": "false"}
            fields = {"topic": STATIC, "defaultTopic": "TBW102"} | shape
            await mq.admin._instance.ask(master.address, RequestCode.UPDATE_AND_CREATE_STATIC_TOPIC, fields, body)

    def create(self) -> bool:
        trio.run(self.create_static_topic)
        for name, attributes in SPECIAL.values():
            self.admin.create_topic(name, queues=2, attributes=attributes)
        for name in TOPICS:
            self.admin.create_topic(name, queues=2)
        for name, attributes in LITE.items():
            self.admin.create_topic(name, queues=2, attributes={"message.type": "LITE", "lite.topic.expiration": "15"})
            self.admin.create_group(name, attributes={"+lite.bind.topic": name, **attributes})
        for name in LIMITED:
            self.admin.create_group(name, retryMaxTimes=5, retry_delays=[0.5])
            self.admin.create_topic(f"%DLQ%{name}", queues=1)
        self.admin.access.create_user(*USER)
        self.admin.access.allow(USER[0], "Topic:*", "Pub", "Sub")
        self.admin.access.allow(USER[0], "Group:*", "Sub")
        return True

    # --- faults

    def round(self, seconds: float) -> None:
        end = self.now() + seconds
        self.enter("churn")
        time.sleep(self.random.uniform(2, 6))
        if self.random.random() < 0.6:
            self.kill(self.random.choice(self.others), "slave")
        self.make_master(master := self.random.choice(self.others))
        time.sleep(self.random.uniform(3, 10))
        self.kill(master, "master" if self.master() is master else "slave")
        time.sleep(self.random.uniform(0, 5))
        self.make_master(self.survivor)
        time.sleep(max(0, end - CALM_S - self.now()))
        self.enter("calm")
        time.sleep(CALM_S - 3)
        self.make_master(self.survivor)  # a busy machine can cause an election
        self.measure()
        time.sleep(max(0, end - self.now()))
        self.print_line()

    def kill(self, broker: Broker, role: str) -> None:
        self.check_alive()
        self.faults.append((round(self.now(), 1), f"kill {role} {broker.folder.name}"))
        self.rounds.play([("kill", broker)])

    def during(self, strike: Strike, state: str) -> None:
        time.sleep(self.random.uniform(0.5, 6))

    def after(self, strike: Strike) -> None:
        self.master()

    def master(self) -> Broker:
        """Waits until a master has both slaves in sync."""

        def complete() -> Broker | None:
            at = self.admin.masters()[0].address
            if self.admin.broker_runtime(at).get("haInSync") != "3":
                return None
            return next(broker for broker in self.group.brokers if broker.address == at)

        return self.until("the group is complete", complete)

    def make_master(self, broker: Broker) -> None:
        def serves() -> bool:
            if (master := self.master()) is not broker:
                self.faults.append((round(self.now(), 1), f"transfer to {broker.folder.name}"))
                try:
                    self.admin.elections.transfer(master.address, broker.address)
                except trmq.TrmqError:
                    self.judge.error("transfer")
                    raise
            return master is broker

        self.until(f"{broker.folder.name} is the master", serves)

    def until(self, what: str, ready: Callable[[], Any], pause: float = 0.5) -> Any:
        return wait_until(lambda: self.check_alive() or ready(), what, PATIENCE_S, pause, despite=(trmq.TrmqError,))

    def check_alive(self) -> None:
        for node in self.nodes:
            if node.process is not None and not node.running:
                raise RuntimeError(f"{node.folder.name} has ended with code {node.process.returncode}: {node.output()[-2000:]}")

    # --- the client

    def now(self) -> float:
        return time.monotonic() - self.began

    def enter(self, phase: str) -> None:
        (self.folder / "phase.part").write_text(phase)
        (self.folder / "phase.part").rename(self.folder / "phase")

    def follow(self) -> None:
        """Give the journal's new lines to the judge."""
        with (self.folder / "journal").open("rb") as journal:
            journal.seek(self.read)
            for line in journal:
                if line.endswith(b"\n"):
                    self.read += len(line)
                    event, *values = json.loads(line)
                    getattr(self.judge, event)(*values)
                else:
                    break

    def drain(self) -> None:
        """Wait for the missing messages, and beyond the time of each timer and check: a banned message gets its chance to come."""
        self.enter("drain")
        time.sleep(10)
        self.follow()
        last_due = max(sent.due for sent in self.judge.messages.values())

        def drained() -> bool:
            self.check_alive()
            self.follow()
            return not self.judge.missing() and time.time() >= last_due + 2

        with suppress(NotInTime):  # the judge names the missing messages
            wait_until(drained, "the consumers have everything", DRAIN_S, 1, despite=())
        self.enter("stop")
        assert self.client.process is not None
        if code := self.client.process.wait(30):
            raise RuntimeError(f"the client has ended with code {code}: {self.client.output()[-2000:]}")
        self.follow()

    # --- measuring

    def measure(self) -> None:
        """The lowest of five looks, because requests in flight have tasks too."""
        looks = defaultdict(list)
        for _ in range(5):
            for name, node in self.watched.items():
                looks[name].append(self.look(node))
            time.sleep(0.3)
        self.samples.append({name: {key: min(one[key] for one, _ in found) for key in found[0][0]} for name, found in looks.items()})
        self.details.append({name: found[-1][1] for name, found in looks.items()} | {"second": round(self.now())})

    def look(self, node: ServerProcess) -> tuple[dict[str, float], dict[str, Any]]:
        """The figures, and the names behind them. The log grows, so one descriptor for each of its files is not counted."""
        assert node.process is not None
        pid, path = node.process.pid, node.folder / "tasks"
        path.unlink(missing_ok=True)
        node.process.send_signal(signal.SIGUSR1)
        self.until(f"{node.folder.name} lists its tasks", path.exists, 0.02)
        tasks, targets = json.loads(path.read_text()), []
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                targets.append(os.readlink(link).removeprefix(f"{node.folder}/"))
        segments = {target for target in targets if target.startswith(LOG_FOLDERS) and (node.folder / target).exists()}
        figures = {
            "rss_mb": round(resident(pid, "VmRSS"), 2),
            "anonymous_mb": round(resident(pid, "RssAnon"), 2),
            "tasks": sum(tasks.values()),
            "descriptors": len(targets) - len(segments),
            "log_files": len(segments),
        }
        return figures, {"tasks": tasks, "descriptors": Counter(target.partition(":")[0] for target in targets)}

    def print_line(self) -> None:
        self.follow()
        counts, kills = self.judge.counts, sum(text.startswith("kill") for _, text in self.faults)
        figures = (f"{name} {one['rss_mb']:.1f} MB {one['tasks']} tasks {one['descriptors']} fds" for name, one in self.samples[-1].items())
        progress = f"acknowledged {counts['acknowledged']}, waiting {len(self.judge.missing())}, errors {self.judge.errors.total()}"
        print(f"{self.now() / 60:4.1f} min: {progress}, kills {kills}", *figures, sep=" | ", flush=True)

    def report(self, warm_minutes: int, failure: str) -> dict[str, Any]:
        """After a `failure` of the run itself, the consumers had no time for the rest. So nothing counts as lost."""
        self.follow()
        warm = sum(detail["second"] < 60 * warm_minutes + 30 for detail in self.details)
        found = [*self.judge.violations(RATES), *growth(self.samples[:warm], self.samples[warm:])]
        if failure:
            found = [("run failed", failure), *(one for one in found if one[0] != "lost")]
        for node in self.nodes:
            if node.process is not None and "Traceback (most recent call last)" in node.output():
                found.append(("traceback", f"in {node.folder / 'output'}"))
        violations = defaultdict(list)
        for rule, text in found:
            violations[rule].append(text)
        return {
            "violations": {rule: {"count": len(texts), "first": texts[:20]} for rule, texts in violations.items()},
            "growth_judged": 0 < warm < len(self.samples),
            "counts": self.judge.counts,
            "kinds": self.judge.by_kind(),
            "errors": self.judge.errors,
            "faults": self.faults,
            "samples": self.samples,
            "details": self.details,
        }


def interrupt(number: int, _: object) -> None:
    raise KeyboardInterrupt("the time limit has passed" if number == signal.SIGALRM else "terminated")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=int, default=30, help=f"of load; the run ends at most {SPARE_S // 60} minutes later")
    parser.add_argument("--warm", type=int, default=5, help="minutes after which nothing may grow")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--json", type=Path, default=Path("soak.json"))
    options = parser.parse_args()
    folder, limit_s, failure = Path(tempfile.mkdtemp(prefix="soak-")).resolve(), 60 * options.minutes + SPARE_S, ""
    print(f"seed {options.seed}, {options.minutes} min, files in {folder}", flush=True)
    logging.basicConfig(filename=folder / "admin.log", format="%(asctime)s %(message)s")
    soak = Soak(folder, options.seed, limit_s + 30)
    for number in (signal.SIGALRM, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, interrupt)
    signal.alarm(limit_s)
    try:
        soak.run(options.minutes)
    except (Exception, KeyboardInterrupt):
        failure = traceback.format_exc()
    finally:
        signal.alarm(0)
        for node in soak.nodes:
            node.kill()
    report = {"seed": options.seed, "minutes": options.minutes, "warm_minutes": options.warm} | soak.report(options.warm, failure)
    options.json.write_text(json.dumps(report, indent=1) + "\n")
    for rule, found in report["violations"].items():
        print(f"{rule} ({found['count']}):", *found["first"][:3], sep="\n    ")
    note = "" if report["growth_judged"] else "; too short to judge growth"
    print(f"{'FAILED' if report['violations'] else 'PASSED'}: {dict(report['counts'])}{note}; report in {options.json}")
    if report["violations"]:
        sys.exit(1)
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
