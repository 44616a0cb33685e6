"""Rounds of faults on real brokers, judged at Java's push, orderly and pop consumers, and at a Go consumer that fails each message once.

    PYTHONPATH=tests python -m interop.healing [--rounds 100] [--modes vote,controller,manual] [--faults kill,wipe] [--proxy] [--seed N]

kill, pause   SIGKILL or SIGSTOP for one broker, mostly the master
kill-all      SIGKILL for two or all brokers
servers       SIGKILL for the name server, the controller and one broker
cut           a broker loses everybody, or only the other brokers and the controller
rolling       each broker gets SIGTERM and starts again; every send must get SEND_OK
wipe          a broker is killed, and starts with an empty disk
full          another program fills one disk, to 88 or 100 %
retention     all disks fill while a slave is down, so the others delete what it needs next, and the files of pending timers
clock         the wrong clock moves to another running broker, and then the master is killed

One broker's clock is always eight hours ahead or behind. No timer may come early. Three brokers elect their master, and no round takes an
operator's step. A manual group is a synchronous pair: `kill`, `wipe` and `clock` promote the slave, and `NEED_ELECTIONS` are left out.

Retention may delete unread messages, so the producers pause before it until the consumers have caught up. Each tenth round replaces a
consumer. Brokers have the settings of `SETTINGS` and the rig's `SMALL`, and a tmpfs each. A failed run keeps its stores and logs.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from math import inf
from pathlib import Path

import trmq.sync
from process.rig.cluster import Cluster
from process.rig.nodes import Broker
from process.rig.probes import call
from support.waiting import now_ms, wait_until
from trmq.config import updates
from trmq.wire.codes import RequestCode

from . import jvm, network, wrong_clock
from .elections import POLL_MS
from .healing_judge import JAVA_GROUPS, Judge
from .healing_load import Load
from .unnoticed import proxy_of

FAULTS = ("kill", "pause", "cut", "rolling", "wipe", "full", "kill-all", "retention", "kill", "servers", "clock")
NEED_ELECTIONS = ("rolling", "full", "retention")
WRONG_S = 8 * 3600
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


def log_ends(broker: Broker) -> tuple[int, int]:
    """A broker does not answer while it changes its role."""
    table: dict[str, str] = {}

    def answered() -> bool:
        code, _, body = call(broker.port, RequestCode.GET_BROKER_RUNTIME_INFO, ip=broker.ip)
        table.update({} if code else json.loads(body)["table"])
        return not code

    wait_until(answered, f"{broker.folder.name} answers")
    return int(table["commitLogMinOffset"]), int(table["commitLogMaxOffset"])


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


@contextmanager
def filled(broker: Broker, share: float) -> Iterator[None]:
    with tempfile.TemporaryFile(dir=broker.store.parent) as ballast:
        while (more := int(share * DISK_BYTES) - shutil.disk_usage(broker.store).used) > 0:
            with suppress(OSError):  # the broker has taken some of it meanwhile
                os.posix_fallocate(ballast.fileno(), os.fstat(ballast.fileno()).st_size, min(more, 64 << 20))
        yield


def own_clock(broker: Broker) -> None:
    (file := broker.folder / "clock").write_bytes(wrong_clock.SECONDS.pack(0))
    broker.command[1:3] = "-P", wrong_clock.__file__, str(file)


def set_clock(broker: Broker, ahead_s: int) -> None:
    with (broker.folder / "clock").open("r+b") as file:
        file.write(wrong_clock.SECONDS.pack(ahead_s))


class Rounds:
    """Each fault is a method. It gets the broker to strike."""

    def __init__(self, group: Cluster, net: network.Network, load: Load, dice: random.Random) -> None:
        self.group, self.net, self.load, self.judge, self.dice = group, net, load, load.judge, dice

    def move_wrong_clock(self, victim: Broker) -> None:
        for broker in self.group.brokers:
            set_clock(broker, 0)
        set_clock(victim, self.dice.choice((WRONG_S, -WRONG_S)))

    def play(self, number: int, fault: str) -> None:
        if number % 3 == 1:  # not in each round, because Go may need 30 s to find a new master
            self._until_more("handled by go")
        master, began = self.group.wait_for_master(), now_ms()
        slaves = [broker for broker in self.group.brokers if broker is not master]
        victim = self.dice.choice(slaves if fault == "retention" else [master] * 4 + slaves)
        print(f"{began} round {number}: {fault}, {'master' if victim is master else 'slave'} {victim.folder.name}", flush=True)
        getattr(self, fault.replace("-", "_"))(victim)
        self.until_healed()
        if not number % 10:
            self.until_consumed(0)  # first, because the restart could free a queue that is stuck
            self.load.tell("restart")
        assert self.judge.violations == [], self.judge.violations

    def until_healed(self) -> None:
        """All brokers have caught up, and all clients but Go's make progress."""
        _, end = log_ends(self.group.wait_for_master())
        wait_until(lambda: all(log_ends(broker)[1] >= end for broker in self.group.brokers), "all brokers have the log", HEAL_S)
        self._until_more("sent plain", "sent ordered", "sent trmq", "sent transaction", *(f"handled by {group}" for group in JAVA_GROUPS))

    def _until_more(self, *names: str) -> None:
        counts = self.judge.counts
        for name, before in [(name, counts[name]) for name in names]:
            wait_until(lambda name=name, before=before: counts[name] > before + 5, f"more are {name}", HEAL_S)  # type: ignore[misc]

    def until_consumed(self, timers_within_ms: float) -> None:
        """The consumers have all that is acknowledged now."""
        owed = set(self.judge.missing(now_ms() + timers_within_ms))
        with suppress(AssertionError):
            wait_until(lambda: not owed & self.judge.owed, "the consumers have everything", HEAL_S)
        assert not (missing := sorted(owed & self.judge.owed)), f"{len(missing)} were missed: {missing[:20]}"

    def _last(self) -> None:
        """A long fault lasts until the rest of the group takes sends. A short one ends during the election."""
        time.sleep(seconds := self.dice.uniform(0, 5))
        if seconds > 1.5:
            self._until_more("sent plain")

    def kill(self, victim: Broker) -> None:
        victim.kill()
        self._last()
        victim.start_and_wait()

    def clock(self, victim: Broker) -> None:
        self.move_wrong_clock(victim)
        self._until_more("sent timer")
        self.kill(self.group.wait_for_master())

    def kill_all(self, victim: Broker) -> None:
        for broker in (victims := self.dice.sample(self.group.brokers, self.dice.randint(2, len(self.group.brokers)))):
            broker.kill()
        for broker in victims:
            broker.start()
        for broker in victims:
            broker.wait_until(broker.answers, "the broker", HEAL_S, pause=0.1)

    def servers(self, victim: Broker) -> None:
        for server in (*self.group.name_servers, *self.group.controllers, victim):
            server.kill()
        self.group.start_name_servers()
        victim.start_and_wait()

    def pause(self, victim: Broker) -> None:
        victim.pause()
        self._last()
        victim.resume()

    def cut(self, victim: Broker) -> None:
        if self.dice.random() < 0.5:
            self.net.isolate(victim)
        else:
            ports = [node.port for node in self.group.controllers]
            self.net.cut(victim, [broker for broker in self.group.brokers if broker is not victim], ports)
        self._last()
        self.net.heal()

    def rolling(self, victim: Broker) -> None:
        self._until_more("sent async", "sent timer", "sent delayed")  # no send from the last fault is under way
        before = len(self.judge.failures)
        for broker in self.dice.sample(self.group.brokers, 3):
            assert broker.stop(HEAL_S) == 0
            broker.start_and_wait()
            self.group.wait_for_master()
        self._until_more("sent plain", "sent ordered", "sent trmq", "sent transaction")
        self.judge.violations += [f"in a rolling restart: {failure}" for failure in self.judge.failures[before:]]

    def wipe(self, victim: Broker) -> None:
        victim.kill()
        shutil.rmtree(victim.store)
        self._last()
        victim.start_and_wait()

    def full(self, victim: Broker) -> None:
        with filled(victim, self.dice.choice((0.88, 1.0))):
            time.sleep(3 * CLEAN_S)
            self._last()

    def retention(self, victim: Broker) -> None:
        others, (_, end) = [broker for broker in self.group.brokers if broker is not victim], log_ends(victim)
        victim.kill()
        self._until_more("sent plain")
        self.load.tell("pause")
        with trmq.sync.connect(self.group.name_server) as mq, mq.producer() as producer:
            for _ in range(12):
                producer.send("ballast", self.dice.randbytes(FILE_BYTES // 4), timeout=30)
        self.until_consumed(0)
        with filled(others[0], 0.88), filled(others[1], 0.88):
            wait_until(lambda: all(log_ends(broker)[0] > end + FILE_BYTES for broker in others), "retention passes the slave", HEAL_S)
        self.load.tell("resume")
        victim.start_and_wait()


class ManualRounds(Rounds):
    def kill_all(self, victim: Broker) -> None:
        self.judge.locks_lost_ms = now_ms()
        super().kill_all(victim)

    def servers(self, victim: Broker) -> None:
        if not victim.settings["brokerId"]:
            self.judge.locks_lost_ms = now_ms()
        super().servers(victim)

    def _last(self) -> None:
        """An operator replaces a dead master. No send gets SEND_OK until both brokers are back."""
        master, slave = sorted(self.group.brokers, key=lambda broker: broker.settings["brokerId"])
        if not master.running:
            self.judge.locks_lost_ms = now_ms()
            promote = "ha", "promote", f"{slave.ip}:{slave.port}", "-n", self.group.name_server
            subprocess.run([sys.executable, "-m", "trmq", *promote], check=True, stdin=subprocess.DEVNULL)
            master.settings, slave.settings = slave.settings, master.settings
            for saved_role in master.store.glob(f"{updates.PATH}*"):  # of its own promotion
                saved_role.unlink()
        time.sleep(self.dice.uniform(0, 5))


def create_topics(group: Cluster, master: Broker) -> None:
    with trmq.sync.connect(group.name_server) as mq:
        for topic in ("work", "orders", "ballast"):
            mq.admin.create_topic(topic, queues=4)
        mq.admin.create_topic("%RETRY%go", queues=1)  # else Go finds it 30 s later
        mq.admin.create_group("go")
    for queue in range(4):  # Go's consumer may start after the first send
        start = {"consumerGroup": "go", "topic": "work", "queueId": str(queue), "commitOffset": "0"}
        assert call(master.port, RequestCode.UPDATE_CONSUMER_OFFSET, start, ip=master.ip)[0] == 0
    mode = json.dumps({"topic": "work", "consumerGroup": "pop", "mode": "POP", "popShareQueueNum": 0}).encode()
    assert call(master.port, RequestCode.SET_MESSAGE_REQUEST_MODE, body=mode, ip=master.ip)[0] == 0


def run(mode: str, faults: list[str], seed: int, poll_ms: int, *, proxy: bool) -> Judge:
    folder = Path(tempfile.mkdtemp(prefix=f"healing-{mode}-"))
    print(f"{mode}: --seed {seed}; stores and logs are in {folder}", flush=True)
    kind, drain_ms = ManualRounds if mode == "manual" else Rounds, poll_ms + min(5000, 2 * poll_ms)
    group = (
        Cluster("trmq", folder, "pair", **SETTINGS)
        if mode == "manual"
        else Cluster("trmq", folder, mode, handOverDrainMs=drain_ms, **SETTINGS)
    )
    for broker in group.brokers:
        own_clock(broker)
    with ExitStack() as stack:
        net = stack.enter_context(closing(network.Network(group.brokers)))
        for broker in group.brokers:
            stack.enter_context(own_disk(broker))
        stack.callback(group.stop)
        group.start()
        create_topics(group, group.wait_for_master())
        address = stack.enter_context(proxy_of(group))[1] if proxy else group.name_server
        rounds = kind(group, net, stack.enter_context(closing(Load(address, folder, poll_ms))), random.Random(seed))
        rounds.move_wrong_clock(rounds.dice.choice(group.brokers))
        rounds.until_healed()
        for number, fault in enumerate(faults, 1):
            rounds.play(number, fault)
        rounds.load.tell("pause")
        rounds.until_consumed(inf)
    assert rounds.judge.violations == [], rounds.judge.violations
    assert [broker.folder.name for broker in group.brokers if "Traceback" in broker.output()] == []
    shutil.rmtree(folder)
    return rounds.judge


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=100, help="in each mode")
    parser.add_argument("--modes", default="vote,controller,manual")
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
        dice, possible = random.Random(options.seed), [kind for kind in kinds if mode != "manual" or kind not in NEED_ELECTIONS]
        faults = [fault for _ in range(options.rounds) for fault in dice.sample(possible, len(possible))][: options.rounds]
        counts = run(mode, faults, options.seed, options.poll, proxy=options.proxy).counts
        print(f"{mode}: {len(faults)} rounds held: {', '.join(f'{name} {count}' for name, count in sorted(counts.items()))}")


if __name__ == "__main__":
    main()
