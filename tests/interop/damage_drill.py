"""Files of the cluster of `trmq cluster init` are damaged, among kills, under Java, Go and Python applications with default settings.

    PYTHONPATH=tests python -m interop.damage_drill [--rounds 30] [--seed N]

Each round flips a bit of one file, zeroes a sector, truncates the file or removes it, at the master or at a slave, which runs, is killed or
is stopped. Some rounds then make that member the master, or kill another one when it is whole. The drill only starts what it has ended.

Consumers that keep up read from memory. So after each damage, each application also reads its whole topic with a new consumer group, and
resumes a group that has been away. Each consumer must get each acknowledged message, with its body, tag, key and property.
A member with a damaged key index always becomes the master, and queries must find the keys of the damaged entries.

A round ends when the files show the repair, and `trmq ha status --check` passes. At the end, the logs must be equal, and `trmq store check`
must pass on each store.

Users and TLS are on. Java and Go use the proxy beside them, and Python the name servers. `KEYS` differ from the defaults: the files are
small, so that there are many, and the scrubber pauses briefly. The seed fixes the plan, but the files depend on the timing too.
After a failure, the run keeps its stores and logs.
"""

from __future__ import annotations

import argparse
import logging
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from itertools import combinations, islice
from pathlib import Path
from random import Random, SystemRandom
from typing import NamedTuple

import trmq.sync
from process.server import trmq as command
from support.waiting import COMMAND_PAUSE_S, now_ms, wait_until
from trmq import Received
from trmq.config.client_file import load_client
from trmq.errors import TrmqError

from . import jvm, network
from .applications import Application, program
from .damage_files import HARMS, Damage, assert_repaired, do_damage, indexed_offsets
from .logins import STATE, UNIT
from .stores import Log, check_equal
from .whole_machines import READY, Machine, WholeMachines

KEYS = {
    "mappedFileSizeCommitLog": 128 << 10,
    "mappedFileSizeConsumeQueue": 300 * 20,
    "maxHashSlotNum": 500,
    "maxIndexNum": 2000,
    "scrubPauseMs": 4000,
}
SERVE = " ".join([UNIT["ExecStart"], *(f"--set={key}={value}" for key, value in KEYS.items())])
KINDS = ("log", "log", "log", "log", "checksums", "queue", "queue", "index", "table", "table", "vote", "epochs", "names", "other", "other")
"""The kinds of file, each as often as it occurs in 15 rounds."""
CLIENTS = ("java", "go", "python")
GROUP, BROKER_PORT = "a", 10911
QUEUES, PAUSE_MS = 2, 200
PATIENCE_S, LOOK_S = 90, 0.3
QUERIED_MAX = 50


class Plan(NamedTuple):
    """One round. `sequel` is "lead" if the damaged member becomes the master, and "kill" if another one is killed after the repair."""

    kind: str
    harm: str
    role: str
    state: str
    sequel: str


def in_shuffled_turns(choices: Sequence[str], rng: Random) -> Iterator[str]:
    """Unlike independent draws, this leaves out no choice."""
    while True:
        yield from rng.sample(choices, len(choices))


def plans(kinds: Sequence[str], rng: Random) -> Iterator[Plan]:
    harms = in_shuffled_turns(HARMS, rng)
    roles = in_shuffled_turns(("master", "slave"), rng)
    states = in_shuffled_turns(("running", "killed", "stopped"), rng)
    sequels = in_shuffled_turns(("lead", "lead", "kill", "", ""), rng)
    return map(Plan, in_shuffled_turns(kinds, rng), harms, roles, states, sequels)


class Rereading(Application):
    """An application that takes further consumers from its input. `python_application.py` describes it."""

    subject = "Rereading"

    def __init__(self, cluster: WholeMachines, client: str) -> None:
        user = load_client(cluster.applications_file, {}).config
        arguments = [str(PAUSE_MS), "sync", user.access_key, user.secret_key]
        address = "127.0.0.1:9900"
        if client == "python":
            address = ";".join(f"{machine.name}:9876" for machine in cluster)
            arguments.append(str(cluster.folder / "applications/ca.pem"))
        super().__init__(client, client, address, cluster.home / client, *arguments)
        self.ways = ("sync",)

    def run_consumers(self, *kinds: str) -> None:
        """These replace all consumers but "push"."""
        assert self._process.stdin is not None
        self._process.stdin.write(f"{' '.join(kinds)}\n".encode())
        self._process.stdin.flush()

    def wait_for_messages(self, *consumers: str) -> None:
        """Wait for a new ack, and until these consumers have each message that was acknowledged by then."""
        since = now_ms()
        wait_until(lambda: self.read().acked("sync", since), f"{self.name} gets an ack", PATIENCE_S, LOOK_S)
        owed = [send.key for send in self.acked("sync")]

        def have_all() -> bool:
            for consumer in consumers:
                lacking = [key for key in owed if key not in self.deliveries[consumer]]
                assert not lacking, f"{consumer} lacks {len(lacking)} of {len(owed)}: {lacking[:10]}"
            return True

        wait_until(
            lambda: self.read().altered or have_all(), f"{self.name} gets each message", PATIENCE_S, LOOK_S, despite=(AssertionError,)
        )
        assert not self.altered, f"{self.name} got altered messages: {self.altered[:10]}"


def in_tuple(query: Callable[[str, str], Sequence[Received]], topic: str, key: str) -> tuple[Sequence[Received]]:
    """A wait would take an empty answer for none."""
    return (query(topic, key),)


def store_of(machine: Machine) -> Path:
    return machine.path(STATE) / "store"


class Drill:
    def __init__(self, cluster: WholeMachines, applications: Sequence[Rereading], rng: Random) -> None:
        self.cluster = cluster
        self.applications = applications
        self.rng = rng

    def master(self) -> Machine:
        """It waits, because no name server lists a master during an election."""
        return self.cluster[wait_until(lambda: self.cluster.master_of(GROUP), "there is a master", despite=(TrmqError, ValueError))]

    def others(self, machine: Machine) -> list[Machine]:
        return [other for other in self.cluster if other is not machine]

    def play(self, number: int, plan: Plan) -> None:
        began = time.monotonic()
        master = self.master()
        victim = master if plan.role == "master" else self.rng.choice(self.others(master))
        if plan.state == "killed":
            victim.kill()
        elif plan.state == "stopped":
            victim.stop()
        logged = len(victim.server.errors())
        damage = wait_until(lambda: do_damage(store_of(victim), plan.kind, plan.harm, self.rng), f"a file is damaged: {plan}")
        print(f"{time.strftime('%T')} {number}. {damage}, at the {plan.state} {plan.role} {victim.name}", flush=True)
        if plan.state != "running":
            victim.start(SERVE)
            victim.wait_until_started()
        if plan.sequel == "lead" or plan.kind == "index":
            self.make_master(victim)
        sound_store = store_of(self.others(victim)[0])
        if plan.kind == "index":
            self.query_keys(damage, sound_store)
        self.read_again(f"again{number}")
        evidence = wait_until(
            lambda: assert_repaired(damage, store_of(victim), sound_store),
            f"{damage.path} is repaired",
            PATIENCE_S,
            COMMAND_PAUSE_S,
            despite=(AssertionError, OSError),
        )
        self.cluster.wait_until_healthy()
        repair_line = r"WARNING \S+ (?:\[a\] )?(.*(?:is repaired|repairs it during this start|starts without it)[^;\n]*)"
        repairs = re.findall(repair_line, victim.server.errors()[logged:])
        print(f"    whole after {time.monotonic() - began:.0f} s: {evidence}; the broker logs {repairs[:3] or 'no repair'}", flush=True)
        if plan.sequel == "kill":
            self.kill_another(victim)
        self.check_logs()

    def make_master(self, machine: Machine) -> None:
        """A member that knows of its damage refuses until it is whole."""

        def leads() -> bool:
            if (master := self.master()) is not machine:
                with trmq.sync.connect(config=self.cluster.operator_file) as mq:
                    mq.admin.elections.transfer(f"{master.name}:{BROKER_PORT}", f"{machine.name}:{BROKER_PORT}")
            return True

        wait_until(leads, f"{machine.name} is the master", PATIENCE_S, LOOK_S, despite=(TrmqError,))
        print(f"    {machine.name} is the master", flush=True)

    def query_keys(self, damage: Damage, sound_store: Path) -> None:
        """Only a query finds damage among the entries of an index file. The broker then opens its store again, and refuses meanwhile."""
        sent = {record.offset: record for record in Log(sound_store).records if record.topic.endswith("-plain")}
        records = [sent[offset] for offset in indexed_offsets(damage, KEYS["maxHashSlotNum"]) if offset in sent]
        with trmq.sync.connect(config=self.cluster.operator_file) as mq:
            for record in records[:QUERIED_MAX]:
                for query, key in (mq.admin.messages_by_key, record.keys), (mq.admin.message_by_unique_key, record.unique_key):
                    (found,) = wait_until(
                        partial(in_tuple, query, record.topic, key), f"a query for {key} is answered", despite=(TrmqError,)
                    )
                    assert record.offset in [message.phy_offset for message in found], f"a query for {key} misses {record}"

    def read_again(self, new_consumer: str) -> None:
        for application in self.applications:
            application.run_consumers(new_consumer, "resumed")
        for application in self.applications:
            application.wait_for_messages("push", new_consumer, "resumed")
            application.run_consumers()

    def kill_another(self, repaired: Machine) -> None:
        """No send succeeds meanwhile without the repaired member."""
        master = self.master()
        victim = self.rng.choice(self.others(repaired)) if master is repaired else master
        victim.kill()
        for application in self.applications:
            application.wait_for_messages("push")
        print(f"    {victim.name} is killed, and {self.master().name} is the master", flush=True)
        victim.start(SERVE)
        victim.wait_until_started()
        self.cluster.wait_until_healthy()

    def check_logs(self) -> None:
        """A machine starts a crashed broker again, which would hide the crash."""
        for machine in self.cluster:
            crash = re.search(r"(?s)(Traceback|[^\n]*is being restarted).{0,3000}", machine.server.errors())
            assert crash is None, f"{machine.name} logs: {crash[0]}"

    def finish(self) -> None:
        self.read_again("last")
        for application in self.applications:
            acked = len(application.acked("sync"))
            failed = len(application.failed("sync"))
            print(f"{application.name}: {acked} sends acknowledged, {failed} failed; no message is lost or altered", flush=True)
        end = Log(store_of(self.master())).end
        self.cluster.wait_until_healthy()
        for machine in self.cluster:
            machine.stop()
        self.check_logs()
        for one, other in combinations(self.cluster, 2):
            assert check_equal(store_of(one), store_of(other), at_least=end)[0] == 0
        for machine in self.cluster:
            done = command("store", "check", store_of(machine))
            assert done.code == 0, done.out + done.err
        print(f"the logs are equal for {end:,} bytes, and each store passes its check", flush=True)


def set_up(cluster: WholeMachines, stack: ExitStack) -> list[Rereading]:
    cluster.install()
    for machine in cluster:
        machine.start(SERVE)
    for machine in cluster:
        machine.server.line(READY)
    cluster.start_proxy()
    applications = []
    for client in CLIENTS:
        with trmq.sync.connect(config=cluster.operator_file) as mq:
            mq.admin.create_topic(f"{client}-plain", queues=QUEUES)
        applications.append(stack.enter_context(closing(Rereading(cluster, client))))
        applications[-1].wait_for_messages("push")
    wait_until(
        lambda: all(Log(store_of(machine)).end > KEYS["mappedFileSizeCommitLog"] for machine in cluster), "a segment is full", pause=1
    )
    cluster.wait_until_healthy()
    return applications


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--seed", type=int, help="default: a fresh one")
    parser.add_argument("--kinds", nargs="+", choices=sorted(set(KINDS)), default=KINDS, help="of the damaged files")
    parser.add_argument("--keep", action="store_true", help="keep the stores and logs in any case")
    options = parser.parse_args()
    if not jvm.available() or not network.available():
        parser.error(network.MISSING if jvm.available() else jvm.MISSING)
    for client in CLIENTS:
        program(client, Rereading.subject)  # a build needs the machine's network
    network.enter("--mount")
    logging.getLogger("trmq").setLevel(logging.ERROR)  # the drill's own client warns of each fault
    seed = SystemRandom().randrange(1 << 31) if options.seed is None else options.seed
    home = Path(tempfile.mkdtemp(prefix="damage-"))
    print(f"the seed is {seed}; stores and logs are in {home}", flush=True)
    with WholeMachines(home) as cluster, ExitStack() as stack:
        drill = Drill(cluster, set_up(cluster, stack), Random(f"files {seed}"))
        for number, plan in enumerate(islice(plans(options.kinds, Random(seed)), options.rounds), 1):
            drill.play(number, plan)
        drill.finish()
    if not options.keep:
        shutil.rmtree(home, ignore_errors=True)  # the file of hosts is mounted


if __name__ == "__main__":
    main()
