"""Rounds of faults on real brokers, judged at Java's push, orderly and pop consumers, and at a Go consumer that fails each message once.

    PYTHONPATH=tests python -m interop.healing [--rounds 100] [--modes vote,controller,manual] [--groups 2] [--faults kill,wipe] [--proxy]

kill, pause   SIGKILL or SIGSTOP for one broker, mostly the master
kill-all      SIGKILL for two or all brokers
servers       SIGKILL for the name server, the controller and one broker
cut           a broker loses everybody, or only the other brokers and the controller
rolling       each broker gets SIGTERM and starts again; every send must get SEND_OK
wipe          a broker is killed, and starts with an empty disk
full          another program fills one disk, to 88 or 100 %
retention     all disks fill while a slave is down, so the others delete what it needs next, and the files of pending timers
clock         the wrong clock moves to another running broker, and then the master is killed
switch        an operator demotes a manual master and promotes its slave; mostly one of them is cut off meanwhile
replace       a manual master loses everybody; an operator promotes its slave, and demotes it when it is back

One broker's clock is always eight hours ahead or behind. No timer may come early. Three brokers elect their master, and no round takes an
operator's step. A manual group is a synchronous pair: `kill`, `wipe` and `clock` promote the slave, and `NEED_ELECTIONS` are left out.
Only such a pair plays `switch` and `replace`.

The clauses that `healing_history` names judge the run at its end.

Retention may delete unread messages, so the producers pause before it until the consumers have caught up. Each tenth round replaces a
consumer. Brokers have the settings of `SETTINGS` and the rig's `SMALL`, and a tmpfs each. A failed run keeps its stores, its logs, the
clients' events, and a file `failure` with all violations.
"""

from __future__ import annotations

import argparse
import json
import logging
import random
import shutil
import subprocess
import tempfile
import time
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import trmq.sync
from process.rig.cluster import Cluster
from process.rig.nodes import Broker
from process.rig.probes import call, log_ends
from process.rig.rounds import Load, Rounds, Strike
from process.rig.stage import Stage, own_clock
from support.waiting import NotInTime, now_ms, wait_until
from trmq.wire.codes import RequestCode
from trmq_specs.features.applications import FINISH_S
from trmq_specs.history import History

from . import jvm, network
from .elections import POLL_MS
from .healing_history import BROKER_GROUP, JAVA_GROUPS, Recorder
from .healing_load import Clients
from .unnoticed import proxy_of

FAULTS = ("kill", "pause", "cut", "rolling", "wipe", "full", "kill-all", "retention", "kill", "servers", "clock", "switch", "replace")
VARIANTS = {
    "cut": ("cut", "cut-peers"),
    "full": ("nearly-full", "disk-full"),
    "switch": ("switch", "switch-cut", "switch-cut", "switch-cut"),
    "replace": ("replace-cut-master",),
}
NEED_ELECTIONS = ("rolling", "full", "retention")
NEED_AN_OPERATOR = ("switch", "replace")
FILE_BYTES, DISK_BYTES, CLEAN_S = 1 << 20, 1 << 30, 1
SETTINGS = {
    "mappedFileSizeCommitLog": FILE_BYTES,
    "maxMessageSize": FILE_BYTES // 2,
    "cleanResourceInterval": CLEAN_S * 1000,
    "transactionCheckInterval": 5000,
    # The defaults, which `SMALL` changes:
    "cleanFileForciblyEnable": "true",
    "diskMaxUsedSpaceRatio": 75,
    "diskSpaceWarningLevelRatio": 90,
}
HEAL_S = 180


@contextmanager
def own_disk(broker: Broker) -> Iterator[None]:
    """The mount exists only in the namespace of `network.enter`."""
    (disk := broker.folder / "disk").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", disk], check=True)
    broker.store = disk / "store"
    try:
        yield
    finally:
        subprocess.run(["cp", "-a", broker.store, broker.folder])
        subprocess.run(["umount", disk], check=True)


class Healing(Load):
    def __init__(self, stage: Stage, clients: Clients) -> None:
        self.stage, self.group, self.dice = stage, stage.cluster, stage.rng
        self.clients, self.recorder = clients, clients.recorder

    def plan(self, faults: list[str]) -> Iterator[tuple[str, Broker]]:
        for number, fault in enumerate(faults, 1):
            if number % 3 == 1:  # not in each round, because Go may need 30 s to find a new master
                self._until_more("handled by go")
            master = self.dice.choice(masters_of(self.group))
            slaves = self.group.peers_of(master)
            victim = self.dice.choice(slaves if fault == "retention" else [master] * 4 + slaves)
            print(f"{now_ms()} round {number}: {fault}, {'master' if victim is master else 'slave'} {victim.name}", flush=True)
            yield self.dice.choice(VARIANTS[fault]) if fault in VARIANTS else fault, victim

    def before(self, strike: Strike) -> None:
        if strike.fault == "rolling":
            self._until_more("sent async", "sent timer", "sent delayed")  # no send from the last fault is under way
        self._failures_before = len(self.recorder.failures)

    def during(self, strike: Strike, state: str) -> None:
        match state:
            case "wrong clock":
                self._until_more("sent timer")
            case "behind":
                self._write_ballast_and_rest()
            case "passed":
                self.clients.tell("resume")
            case "full":
                time.sleep(3 * CLEAN_S)
                self._last()
            case _:
                self._last()

    def after(self, strike: Strike) -> None:
        if strike.fault == "rolling":
            self._until_more("sent plain", "sent ordered", "sent trmq", "sent transaction")
            failures = self.recorder.failures[self._failures_before :]
            assert not failures, f"in a rolling restart: {failures}"
        self.until_healed()
        if not strike.number % 10:
            self.until_consumed()  # first, because the restart could free a queue that is stuck
            self.clients.tell("restart")

    def check(self) -> None:
        self.clients.tell("pause")
        with suppress(NotInTime):  # P-APP-1 names the missing messages
            wait_until(lambda: not self.recorder.owed, "the consumers have everything", FINISH_S)

    def histories(self) -> Iterator[tuple[History, tuple[str, ...]]]:
        return self.recorder.histories(time.time())

    def _write_ballast_and_rest(self) -> None:
        self._until_more("sent plain")
        self.clients.tell("pause")
        with trmq.sync.connect(self.group.name_server) as mq, mq.producer() as producer:
            for _ in range(12):
                producer.send("ballast", self.dice.randbytes(FILE_BYTES // 4), timeout=30)
        self.until_consumed()

    def until_healed(self) -> None:
        """All brokers have caught up, and all clients but Go's make progress."""
        masters = masters_of(self.group)
        ends = {slave: log_ends(master.port, master.ip)[1] for master in masters for slave in self.group.peers_of(master)}
        wait_until(lambda: all(log_ends(slave.port, slave.ip)[1] >= end for slave, end in ends.items()), "all slaves have the log", HEAL_S)
        self._until_more("sent plain", "sent ordered", "sent trmq", "sent transaction", *(f"handled by {group}" for group in JAVA_GROUPS))

    def _until_more(self, *names: str) -> None:
        counts = self.recorder.counts
        for name, before in [(name, counts[name]) for name in names]:
            wait_until(lambda name=name, before=before: counts[name] > before + 5, f"more are {name}", HEAL_S)  # type: ignore[misc]

    def until_consumed(self) -> None:
        """The consumers have all that is acknowledged and due now."""
        owed = set(self.recorder.missing(now_ms()))
        with suppress(NotInTime):
            wait_until(lambda: not owed & self.recorder.owed, "the consumers have everything", FINISH_S)
        assert not (missing := sorted(owed & self.recorder.owed)), f"{len(missing)} were missed: {missing[:20]}"

    def _last(self) -> None:
        """A long fault lasts until the rest of the group takes sends. A short one ends during the election."""
        time.sleep(seconds := self.dice.uniform(0, 5))
        if seconds > 1.5:
            self._until_more("sent plain")


class ManualHealing(Healing):
    def before(self, strike: Strike) -> None:
        super().before(strike)
        self.recorder.has_two_masters = strike.fault == "replace-cut-master"
        if strike.fault == "kill-all":
            self.recorder.locks_lost(time.time())
        elif strike.fault == "servers" and not strike.victim.settings["brokerId"]:
            self._note_lost_locks(strike.victim)

    def during(self, strike: Strike, state: str) -> None:
        if state == "switching":
            self._note_lost_locks(strike.victim)
        else:
            super().during(strike, state)

    def after(self, strike: Strike) -> None:
        super().after(strike)
        self.recorder.has_two_masters = False

    def _note_lost_locks(self, broker: Broker) -> None:
        if broker.setting("brokerName") == BROKER_GROUP:
            self.recorder.locks_lost(time.time())

    def _last(self) -> None:
        """An operator replaces a dead master. No send gets SEND_OK until both brokers are back."""
        for master, slave in map(self.stage.pair_of, self.group.brokers):
            if not master.running:
                self._note_lost_locks(master)
                assert self.stage.promote(slave)
        time.sleep(self.dice.uniform(0, 5))


def masters_of(cluster: Cluster) -> list[Broker]:
    """When all groups are complete."""
    return [cluster.wait_for_master(name) for name in dict.fromkeys(broker.setting("brokerName") for broker in cluster.brokers)]


def create_topics(cluster: Cluster) -> None:
    masters = masters_of(cluster)
    with trmq.sync.connect(cluster.name_server) as mq:
        for topic in ("work", "ballast"):
            mq.admin.create_topic(topic, queues=4)
        mq.admin.create_topic("orders", queues=4, broker=masters[0].address)
        mq.admin.create_topic("%RETRY%go", queues=1)  # else Go finds it 30 s later
        mq.admin.create_group("go")
    mode = json.dumps({"topic": "work", "consumerGroup": "pop", "mode": "POP", "popShareQueueNum": 0}).encode()
    for master in masters:
        for queue in range(4):  # Go's consumer may start after the first send
            start = {"consumerGroup": "go", "topic": "work", "queueId": str(queue), "commitOffset": "0"}
            assert call(master.port, RequestCode.UPDATE_CONSUMER_OFFSET, start, ip=master.ip)[0] == 0
        assert call(master.port, RequestCode.SET_MESSAGE_REQUEST_MODE, body=mode, ip=master.ip)[0] == 0


@contextmanager
def reporting(load: Healing, file: Path) -> Iterator[None]:
    """Writes down why a run has failed. If it ended early, P-APP-1 also names the messages that were still on their way."""
    try:
        yield
    except Exception:
        file.write_text("\n".join([f"{now_ms()} {traceback.format_exc()}", *map(str, load.verdict().violations)]))
        raise


def run(mode: str, faults: list[str], seed: int, poll_ms: int, *, groups: int, proxy: bool) -> Recorder:
    folder = Path(tempfile.mkdtemp(prefix=f"healing-{mode}-"))
    print(f"{mode}: --seed {seed}; stores and logs are in {folder}", flush=True)
    kind, drain_ms = ManualHealing if mode == "manual" else Healing, poll_ms + min(5000, 2 * poll_ms)
    group = (
        Cluster("trmq", folder, "pair", groups=groups, **SETTINGS)
        if mode == "manual"
        else Cluster("trmq", folder, mode, groups=groups, handOverDrainMs=drain_ms, **SETTINGS)
    )
    for broker in group.brokers:
        own_clock(broker)
    with ExitStack() as stack:
        net = stack.enter_context(closing(network.Network(group.brokers)))
        for broker in group.brokers:
            stack.enter_context(own_disk(broker))
        stack.callback(group.stop)
        group.start()
        create_topics(group)
        address = stack.enter_context(proxy_of(group))[1] if proxy else group.name_server
        stage = Stage(group, net, random.Random(seed), stop_s=HEAL_S)
        load = kind(stage, stack.enter_context(closing(Clients(address, folder, poll_ms))))
        stage.move_wrong_clock(stage.rng.choice(group.brokers))
        with reporting(load, folder / "failure"):
            load.until_healed()
            rounds = Rounds(stage, load)
            rounds.play(load.plan(faults))
            rounds.check()
    assert [broker.folder.name for broker in group.brokers if "Traceback" in broker.output()] == []
    shutil.rmtree(folder)
    return load.recorder


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=100, help="in each mode")
    parser.add_argument("--modes", default="vote,controller,manual")
    parser.add_argument("--groups", type=int, default=1, help="broker groups; only the first has the ordered topic")
    parser.add_argument("--proxy", action="store_true", help="the clients go through `trmq proxy`; no rolling restarts")
    parser.add_argument("--faults", default=",".join(FAULTS), help="they are shuffled for each pass")
    parser.add_argument("--poll", type=int, default=POLL_MS, help="ms between Java's route requests and heartbeats; its default is 30000")
    parser.add_argument("--seed", type=int, default=random.getrandbits(31), help="chooses the faults, but not their timing")
    options = parser.parse_args()
    kinds = options.faults.split(",")
    if unknown := set(kinds) - set(FAULTS):
        parser.error(f"--faults has {', '.join(unknown)}: choose from {', '.join(dict.fromkeys(FAULTS))}")
    if options.proxy:  # it closes its connections when the master changes, which fails a send that has one try
        kinds = [kind for kind in kinds if kind != "rolling"]
    if not jvm.available() or not network.available():
        parser.error(network.MISSING if jvm.available() else jvm.MISSING)
    jvm.classes()  # Maven needs the machine's network
    jvm.go_program("retrying")
    network.enter("--mount")
    logging.getLogger("trmq").setLevel(logging.ERROR)  # the client warns of each lost broker
    for mode in options.modes.split(","):
        impossible = NEED_ELECTIONS if mode == "manual" else NEED_AN_OPERATOR
        dice, possible = random.Random(options.seed), [kind for kind in kinds if kind not in impossible]
        faults = [fault for _ in range(options.rounds) for fault in dice.sample(possible, len(possible))][: options.rounds]
        counts = run(mode, faults, options.seed, options.poll, groups=options.groups, proxy=options.proxy).counts
        print(f"{mode}: {len(faults)} rounds held: {', '.join(f'{name} {count}' for name, count in sorted(counts.items()))}")


if __name__ == "__main__":
    main()
