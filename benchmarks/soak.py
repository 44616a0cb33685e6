"""A soak: all features at once on real processes, while clients, groups and topics come and go, the log rolls, and brokers fail.

    python benchmarks/soak.py [--minutes 90] [--faults kill,pause] [--seed N] [--json soak.json]

A name server, three voting brokers, a proxy and a client run on loopback, with access control and TLS. In each minute the broker n0 hands
its role over, the next fault strikes the new master, and n0 takes the role back; often a slave is killed too. A restart would hide a leak,
so n0, the name server, the proxy and the client never restart. They and all three stores are measured at the end of each minute, in the
same state: n0 is the master, and each group has one member. The second half must be level with the quarter before it.

The seed chooses the victims and the load, but not the timing. The exit code is 1 after a violation; the stores, the logs and the client's
journal are then kept. It needs Linux and a C compiler.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import random
import re
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import cycle
from pathlib import Path
from typing import Any

import trio
import trustme

ROOT = Path(__file__).resolve().parent.parent
PATHS = [str(ROOT / name) for name in ("benchmarks", "tests", "src", "specs", "lab")]
sys.path[:0] = PATHS

from shared.soak_judge import Judge, Sample, growth, levels  # noqa: E402
from shared.soak_load import ADMIN, LIMITED, LITE, PASSING, RATES, SPECIAL, STATIC, TOPICS, USER  # noqa: E402
from shared.soak_samples import descriptors, files, memory, series, tasks, watch  # noqa: E402

import trmq.sync  # noqa: E402
from interop.unnoticed import PROXY_PORTS, STOP_S  # noqa: E402
from process.rig.cluster import Cluster  # noqa: E402
from process.rig.nodes import EXPIRE_AT_ONCE, Broker  # noqa: E402
from process.rig.ports import free_port  # noqa: E402
from process.rig.processes import TRMQ, ServerProcess  # noqa: E402
from process.rig.rounds import Load, Rounds, Strike  # noqa: E402
from process.rig.slow_disk import own_disk  # noqa: E402
from process.rig.stage import Stage  # noqa: E402
from support.waiting import NotInTime, wait_until  # noqa: E402
from trmq.wire.bodies import encode_body  # noqa: E402
from trmq.wire.bodies.mapping import Part, QueueMapping  # noqa: E402
from trmq.wire.codes import RequestCode  # noqa: E402

KEPT_MINUTES = 4
"""fileReservedTime counts whole hours. So it is 0, and one busy topic holds the log for this time."""
WARM_MINUTES_MIN = 10
"""In a shorter first half, the log and the tables still fill."""
SETTINGS = {
    "authenticationEnabled": "true",
    "authorizationEnabled": "true",
    "initAuthenticationUser": json.dumps({"username": ADMIN[0], "password": ADMIN[1]}),
    "innerClientAuthenticationCredentials": '{"accessKey":"brokers","secretKey":"the secret of the brokers"}',
    "metricsTokenRequired": "false",
    "enablePropertyFilter": "true",
    "duplicateWindowKeys": 10_000,  # full before the warm-up ends
    "transactionTimeOut": 2000,
    "transactionCheckInterval": 5000,
    "transactionCheckMax": 60,  # without a fileReservedTime, it also limits the wait for a producer
    # Files, lite topics and groups come and go within minutes.
    **EXPIRE_AT_ONCE,
    "mappedFileSizeCommitLog": 8 << 20,
    "mappedFileSizeConsumeQueue": 20_000,
    "maxHashSlotNum": 5000,
    "maxIndexNum": 20_000,
    "minLiteTTl": 60_000,
    "autoCreateSubscriptionGroupMax": 50,
    "idleGroupExpirySec": 40,  # a master judges after half of it, and none serves for a minute here
}
FAULTS = ("kill", "pause", "stop", "hung-disk", "kill", "no-descriptors", "slow-disk")
NO_DESCRIPTOR = re.compile(r"accept returned EMFILE.*\nTraceback")
"""Trio logs this with a traceback, and goes on. The fault no-descriptors causes it."""
CALM_S, PATIENCE_S, DRAIN_S, SPARE_S = 15, 90, 120, 480


class SecuredStage(Stage):
    def launch(self, brokers: Sequence[Broker]) -> None:
        """They refuse the rig's requests, which have no TLS. The soak waits for them as their admin."""
        for broker in brokers:
            broker.start()


class Soak(Load):
    def __init__(self, folder: Path, seed: int, limit_s: int, faults: Sequence[str]) -> None:
        self.folder, self.random, self.judge = folder, random.Random(seed), Judge()
        authority = trustme.CA()
        authority.cert_pem.write_to_path(folder / "ca.pem")
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(folder / "server.pem")
        tls = {"tls.server.mode": "enforcing", "tls.server.certPath": folder / "server.pem", "tls.client.trustCertPath": folder / "ca.pem"}
        self.group = Cluster("trmq", folder, "vote", bindAddress="127.0.0.1", **SETTINGS, **tls)
        self.group.choose_ports()
        self.group.ns.settings = tls | {"bindAddress": "127.0.0.1"}
        self.survivor, *self.others = self.group.brokers
        self.plan = zip(cycle(faults), cycle(self.others))  # in turn, because a broker avoids the role for a while after a fault
        for broker in self.others:
            own_disk(broker)
        self.metrics_ports = {name: free_port() for name in ("n0", "name server", "proxy")}
        self.survivor.settings["metricsPort"] = self.metrics_ports["n0"]
        self.group.ns.settings["metricsPort"] = self.metrics_ports["name server"]
        port = free_port(above=PROXY_PORTS)
        keys = tls | {"bindAddress": "127.0.0.1", "remotingTlsEndsAtProxy": "true", "metricsPort": self.metrics_ports["proxy"]}
        words = ["--namesrv", self.group.name_server, "--remoting-port", port, *(f"--set={key}={value}" for key, value in keys.items())]
        self.proxy = ServerProcess([*TRMQ, "proxy", *words], folder / "proxy", {"HOME": str(folder / "proxy")})
        self.client = ServerProcess([sys.executable, "-m", "", folder, f"127.0.0.1:{port}", seed], folder / "client")
        self.watched = {"n0": self.survivor, "name server": self.group.ns, "proxy": self.proxy, "client": self.client}
        self.nodes = [*self.watched.values(), *self.others]
        for node in self.nodes:
            watch(node, "shared.soak_load" if node is self.client else "trmq.cli", limit_s)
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
            self.rounds = Rounds(SecuredStage(self.group, stop_s=STOP_S), self)
            self.make_master(self.survivor)
            self.until("the topics and the user are created", self.create)
            self.enter("calm")
            self.proxy.start().line("boot success")
            self.client.start()
            self.until("the client sends", lambda: self.follow() or self.judge.counts["acknowledged"])
            self.began, self.faults = time.monotonic(), []
            while (left := 60 * minutes - self.now()) > 30:
                self.round(min(60, left))
        self.drain()

    def as_root(self) -> dict[str, Any]:
        return {"credentials": trmq.Credentials(*ADMIN), "tls": trmq.Tls(trust=str(self.folder / "ca.pem"))}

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
            self.admin.create_topic(name, queues=2, attributes={"reserve.time": f"{KEPT_MINUTES / 60:.3f}"} if name == "plain" else None)
        for name, attributes in LITE.items():
            self.admin.create_topic(name, queues=2, attributes={"message.type": "LITE", "lite.topic.expiration": str(KEPT_MINUTES)})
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
            self.strike("kill", self.random.choice(self.others))
        fault, victim = next(self.plan)
        self.make_master(victim)
        time.sleep(self.random.uniform(3, 10))
        self.strike(fault, victim)
        time.sleep(self.random.uniform(0, 5))
        self.make_master(self.survivor)
        time.sleep(max(0, end - CALM_S - self.now()))
        self.enter("calm")
        time.sleep(CALM_S - 3)
        self.make_master(self.survivor)  # a busy machine can cause an election
        self.measure()
        time.sleep(max(0, end - self.now()))
        self.print_line()

    def strike(self, fault: str, broker: Broker) -> None:
        role = "master" if self.master() is broker else "slave"
        self.faults.append((round(self.now(), 1), f"{fault} {role} {broker.name}"))
        self.rounds.play([(fault, broker)])

    def during(self, strike: Strike, state: str) -> None:
        """A master that lives on needs longer to lose its role."""
        time.sleep(self.random.uniform(0.5, 6) if state in ("down", "paused") else self.random.uniform(6, 12))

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

    def until(self, what: str, ready: Callable[[], Any]) -> Any:
        return wait_until(lambda: self.check_alive() or ready(), what, PATIENCE_S, 0.5, despite=(trmq.TrmqError,))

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
        """Tasks and descriptors are the lowest of five looks, because requests in flight have some too."""
        counted: dict[str, dict[str, Counter[str]]] = defaultdict(dict)
        for _ in range(5):
            for name, node in self.watched.items():
                for figure, found in ("tasks", tasks(node)), ("descriptors", descriptors(node)):
                    counted[name][figure] = min(found, counted[name].get(figure, found), key=Counter.total)
            time.sleep(0.3)
        for name, port in self.metrics_ports.items():
            counted[name] |= series(port)
        for broker in self.group.brokers:
            counted[broker.name]["files"] = files(broker.store)
        sample: Sample = {name: {figure: found.total() for figure, found in own.items()} for name, own in counted.items()}
        for name, node in self.watched.items():
            sample[name] |= memory(node)
        log_start = min(int(path.name) for path in (self.survivor.store / "commitlog").glob("[0-9]" * 20))
        self.samples.append(sample)
        self.details.append(
            {**counted, "second": round(self.now()), "log_start": log_start, "deleted": self.judge.counts["deleted topics"]}
        )

    def print_line(self) -> None:
        self.follow()
        judge = self.judge
        figures = (f"{name}: " + ", ".join(f"{value:g} {key}" for key, value in own.items()) for name, own in self.samples[-1].items())
        progress = f"acknowledged {judge.counts['acknowledged']}, waiting {len(judge.missing())}, errors {judge.errors.total()}"
        print(f"{self.now() / 60:4.1f} min: {progress}, faults {self.rounds.played.total()}", *figures, sep=" | ", flush=True)

    def report(self, failure: str) -> dict[str, Any]:
        """After a `failure` of the run itself, the consumers had no time for the rest. So nothing counts as lost."""
        self.follow()
        found = list(self.judge.violations([*RATES, PASSING]))
        half = len(self.samples) // 2
        warm, later = self.samples[half // 2 : half], self.samples[half:]
        is_long_enough = half > 0 and self.details[half]["second"] >= 60 * WARM_MINUTES_MIN
        if is_long_enough:
            found += growth(warm, later)
            for key, what in ("log_start", "file of the log"), ("deleted", "topic"):
                if self.details[-1][key] == self.details[half][key]:
                    found.append(("not working", f"no {what} was deleted in the second half"))
        if failure:
            found = [("run failed", failure), *(one for one in found if one[0] != "lost")]
        for node in self.nodes:
            if node.process is not None and "Traceback (most recent call last)" in NO_DESCRIPTOR.sub("", node.output()):
                found.append(("traceback", f"in {node.folder / 'output'}"))
        violations = defaultdict(list)
        for rule, text in found:
            violations[rule].append(text)
        return {
            "violations": {rule: {"count": len(texts), "first": texts[:20]} for rule, texts in violations.items()},
            "growth_judged": is_long_enough,
            "levels": list(levels(warm, later)) if is_long_enough else [],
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
    parser.add_argument("--minutes", type=int, default=90, help=f"of load; the run ends at most {SPARE_S // 60} minutes later")
    parser.add_argument("--faults", default=",".join(FAULTS), help="they are played in turn; default: %(default)s")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--json", type=Path, default=Path("soak.json"))
    options = parser.parse_args()
    faults = options.faults.split(",")
    if unknown := set(faults) - set(FAULTS):
        parser.error(f"--faults has {', '.join(unknown)}: choose from {', '.join(dict.fromkeys(FAULTS))}")
    folder, limit_s, failure = Path(tempfile.mkdtemp(prefix="soak-")).resolve(), 60 * options.minutes + SPARE_S, ""
    print(f"seed {options.seed}, {options.minutes} min, files in {folder}", flush=True)
    logging.basicConfig(filename=folder / "admin.log", format="%(asctime)s %(message)s")
    soak = Soak(folder, options.seed, limit_s + 30, faults)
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
    report = {"seed": options.seed, "minutes": options.minutes} | soak.report(failure)
    options.json.write_text(json.dumps(report, indent=1) + "\n")
    for line in report["levels"]:
        print(line)
    for rule, found in report["violations"].items():
        print(f"{rule} ({found['count']}):", *found["first"][:3], sep="\n    ")
    note = "" if report["growth_judged"] else "; too short to judge growth"
    print(f"{'FAILED' if report['violations'] else 'PASSED'}: {dict(report['counts'])}{note}; report in {options.json}")
    if report["violations"]:
        sys.exit(1)
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
