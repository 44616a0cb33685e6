"""The steps that faults are made of. Each acts on a real broker, and records its beginning and its end for the history."""

from __future__ import annotations

import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from interop.network import Network
from process.rig import wrong_clock
from process.rig.cluster import Cluster
from process.rig.links import Link
from process.rig.nodes import Broker, Node, start_together
from process.rig.slow_disk import set_delays
from trmq.config import updates
from trmq_specs.history import BrokerStarted, Event, FaultBegan, FaultEnded, NodePaused, NodeResumed, NodeStopped

WRONG_S = 8 * 3600


class Stage:
    """A cluster under faults. Cuts need `network`, and faults of single connections need `links`.

    `stop_s` is the time from SIGTERM to SIGKILL. `now` is the clock of `events`.
    """

    def __init__(
        self,
        cluster: Cluster,
        network: Network | None = None,
        rng: random.Random | None = None,
        *,
        stop_s: float = 30,
        now: Callable[[], float] = time.time,
    ) -> None:
        self.cluster, self.network, self.stop_s, self.now = cluster, network, stop_s, now
        self.rng = rng or random.Random(0)
        self.links: dict[Broker, dict[str, Link]] = {}
        self.events: list[Event] = []
        self._master: Broker | None = None
        self._wrong_clock: Broker | None = None
        for broker in cluster.brokers:
            if broker.running:
                self._note_role(broker)

    def _note_role(self, broker: Broker, *, elected: bool = False) -> None:
        """In a group that elects, a broker counts as a slave until `master` finds it."""
        group, id, role = map(broker.setting, ("brokerName", "brokerId", "brokerRole"))
        members = self.cluster.members(group)
        if self.cluster.elects:
            id, role = (0, "SYNC_MASTER") if elected else (1 + members.index(broker), "SLAVE")
        if id == 0:
            self._master = broker
        elif broker is self._master:
            self._master = None
        waits = self.cluster.elects or any(member.setting("brokerRole") == "SYNC_MASTER" for member in members)
        sync_flush = broker.setting("flushDiskType") == "SYNC_FLUSH"
        self.events.append(BrokerStarted(broker.name, group, id, role, sync_flush, 2 if waits else 1, at=self.now()))

    def master(self) -> Broker:
        """Of the first group, when that is complete."""
        master = self.cluster.wait_for_master()
        if master is not self._master:
            self._note_role(master, elected=True)
        return master

    def start(self, *brokers: Broker) -> None:
        self.launch(brokers)
        for broker in brokers:
            self._note_role(broker)

    def launch(self, brokers: Sequence[Broker]) -> None:
        start_together(brokers)

    def kill(self, broker: Broker, *, wipe: bool = False) -> None:
        broker.kill()
        if wipe:
            shutil.rmtree(broker.store)
        self.events.append(NodeStopped(broker.name, "disk" if wipe else "kill", self.now()))

    def stop(self, broker: Broker) -> int:
        code = broker.stop(self.stop_s)
        self.events.append(NodeStopped(broker.name, "kill" if code == -signal.SIGKILL else "close", self.now()))
        return code

    def close(self, broker: Broker) -> None:
        code = self.stop(broker)
        assert code == 0, f"{broker.name} ended with exit code {code} after SIGTERM: {broker.output()[-1000:]}"

    def pair_of(self, broker: Broker) -> tuple[Broker, Broker]:
        """The master and the slave of its manual group."""
        master, slave = sorted(self.cluster.members(broker.setting("brokerName")), key=lambda member: member.setting("brokerId"))
        return master, slave

    def demote(self, master: Broker) -> bool:
        """Returns whether the operator's command succeeded. The slave has the id 1 or 2, so this one takes the other."""
        (peer,) = self.cluster.peers_of(master)
        free_id = 2 if peer.setting("brokerId") == 1 else 1
        if done := self._operate("demote", master, "--broker-id", str(free_id)):
            master.settings |= {"brokerRole": "SLAVE", "brokerId": free_id}
        return done

    def promote(self, slave: Broker) -> bool:
        """Like `demote`. A master that is down will return as the slave."""
        (peer,) = self.cluster.peers_of(slave)
        if not self._operate("promote", slave):
            return False
        slave.settings |= {"brokerRole": "SYNC_MASTER", "brokerId": 0}
        if not peer.running:
            peer.settings |= {"brokerRole": "SLAVE", "brokerId": 1}
            for saved_role in peer.store.glob(f"{updates.PATH}*"):  # of its own promotion
                saved_role.unlink()
        return True

    def _operate(self, verb: str, broker: Broker, *options: str) -> bool:
        words = ["ha", verb, f"{broker.ip}:{broker.port}", *options, "-n", self.cluster.name_server]
        print(f"{self.now():.3f} trmq", *words, flush=True)
        return subprocess.run([sys.executable, "-m", "trmq", *words], stdin=subprocess.DEVNULL).returncode == 0

    @contextmanager
    def paused(self, broker: Broker) -> Iterator[None]:
        self.events.append(NodePaused(broker.name, self.now()))
        broker.pause()
        yield
        broker.resume()
        self.events.append(NodeResumed(broker.name, self.now()))

    @contextmanager
    def suffering(self, broker: Broker, why: str) -> Iterator[None]:
        """Records a lasting fault, which the broker must survive."""
        self.events.append(FaultBegan(broker.name, why, self.now()))
        yield
        self.events.append(FaultEnded(broker.name, why, self.now()))
        assert broker.running, f"{broker.name} ended in the fault {why!r}: {broker.output()[-1000:]}"

    @contextmanager
    def cutting(self, broker: Broker) -> Iterator[Network]:
        """The block makes the cuts, and its end heals them."""
        assert self.network is not None
        with self.suffering(broker, "cut"):
            yield self.network
            self.network.heal()

    @contextmanager
    def cut_off(self, broker: Broker, servers: Sequence[Node] | None = None) -> Iterator[None]:
        """From everybody, or else from its peers and these servers."""
        with self.cutting(broker) as network:
            if servers is None:
                network.isolate(broker)
            else:
                network.cut(broker, self.cluster.peers_of(broker), [server.port for server in servers])
            yield

    @contextmanager
    def slowed(self, broker: Broker, *, write_s: float = 0, flush_s: float) -> Iterator[None]:
        """Each call to its disk takes so much longer. It needs `own_disk` before its start."""
        with self.suffering(broker, "slow"):
            set_delays(broker, write_s, flush_s)
            yield
            set_delays(broker, 0, 0)

    @contextmanager
    def filled(self, broker: Broker, share: float) -> Iterator[Callable[[], None]]:
        """Yields a function that takes the space again which the broker has freed since."""
        disk = broker.store.parent
        assert disk.is_mount(), f"{broker.name} needs a file system of its own"
        goal = int(share * shutil.disk_usage(disk).total)
        with self.suffering(broker, "full"), tempfile.TemporaryFile(dir=disk) as ballast:

            def fill() -> None:
                while (more := goal - shutil.disk_usage(disk).used) > 0:
                    with suppress(OSError):  # the broker has taken some of it meanwhile
                        os.posix_fallocate(ballast.fileno(), os.fstat(ballast.fileno()).st_size, min(more, 64 << 20))

            fill()
            yield fill

    def move_wrong_clock(self, broker: Broker) -> None:
        """Only this broker's clock is wrong from now on. It needs `own_clock` before its start."""
        if self._wrong_clock is not None:
            set_clock(self._wrong_clock, 0)
            self.events.append(FaultEnded(self._wrong_clock.name, "jump", self.now()))
        self._wrong_clock = broker
        self.events.append(FaultBegan(broker.name, "jump", self.now()))
        set_clock(broker, self.rng.choice((WRONG_S, -WRONG_S)))


def own_clock(broker: Broker) -> None:
    (file := broker.folder / "clock").write_bytes(wrong_clock.SECONDS.pack(0))
    broker.command[1:3] = "-P", wrong_clock.__file__, str(file)


def set_clock(broker: Broker, ahead_s: int) -> None:
    with (broker.folder / "clock").open("r+b") as file:
        file.write(wrong_clock.SECONDS.pack(ahead_s))
