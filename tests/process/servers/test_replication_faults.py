"""Faults of a real master and slave: every refusal has a clear message, and no answer promises too much."""

from __future__ import annotations

import os
import re
import shutil
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from interop.stores import Log, check_equal
from process.rig.cluster import Cluster
from process.rig.nodes import Broker
from process.rig.ports import free_port
from process.rig.probes import commit_log_end, slaves_at
from process.server import PULL, SEND, Answer, Peer, pull_fields, send_fields, trmq
from process.small_disk import KEEP
from support.waiting import wait_until
from trmq.common.record import decode_records

OK, UNAVAILABLE, NO_SLAVE, SLAVE_TIMEOUT = 0, 14, 11, 12
MIB = 1 << 20
QUICK = {"mappedFileSizeCommitLog": MIB, "slaveTimeout": 3_000}


@contextmanager
def pair(folder: Path, name_servers: int = 1, start_slave: bool = True, **settings: object) -> Iterator[tuple[Cluster, Broker, Broker]]:
    """A SYNC_MASTER and one slave that is connected. At the end no process may have printed a traceback."""
    group = Cluster("trmq", folder / "group", groups=0, name_servers=name_servers, **QUICK | settings)
    master = group.add("master", brokerRole="SYNC_MASTER")
    slave = group.add("slave", brokerRole="SLAVE", brokerId=1)
    try:
        group.start(*([master, slave] if start_slave else [master]))
        if start_slave:
            connected(master)
        yield group, master, slave
        for broker in group.brokers:
            assert "Traceback" not in broker.output(), broker.output()[-4000:]
    finally:
        group.stop()


def connected(master: Broker, slaves: int = 1) -> None:
    """The master has this many connected slaves. Zero means that it has noticed that its slave is gone."""

    def so() -> bool:
        try:
            return slaves_at(master.port) == slaves
        except OSError:
            return False  # it is not listening yet

    wait_until(so, f"{slaves} slaves are connected", 30)


def send(broker: Broker, body: bytes = b"x", properties: str = "", peer: Peer | None = None) -> Answer:
    if peer is not None:
        return peer.ask(SEND, send_fields("t", 0, properties), body)
    with Peer(broker.port) as own:
        return send(broker, body, properties, own)


def bodies(broker: Broker) -> list[bytes]:
    """Queue 0 from its beginning, as this broker serves it."""
    found: list[bytes] = []
    with Peer(broker.port) as peer:
        while (answer := peer.ask(PULL, pull_fields("t", 0, len(found)))).code == OK:
            found += [bytes(message.body) for message in decode_records(answer.body)]
    return found


def refused(broker: Broker, *words: str) -> str:
    """Expect the broker to exit with one line that contains `words`. Returns the line."""
    assert broker.process is not None
    assert broker.process.wait(30) in (1, 2), broker.output()
    line = broker.output().splitlines()[-1]
    assert all(word in line for word in words), broker.output()
    return line


def says(broker: Broker, *words: str) -> str:
    """Expect the broker to keep running and to log a line with `words`. Returns the line."""

    def said() -> str | None:
        return next((line for line in broker.output().splitlines() if all(word in line for word in words)), None)

    return str(wait_until(said, f"{broker.folder.name} says {words}: {broker.output()[-500:]}"))


def test_a_second_master_of_one_name_is_refused(tmp_path: Path) -> None:
    with pair(tmp_path) as (group, master, _):
        second = group.add("second", brokerRole="SYNC_MASTER", namesrvAddr=group.name_server)
        second.port = free_port()
        second.start()
        print(refused(second, f"127.0.0.1:{master.port}", "broker-a"))
        assert send(master).code == OK


def test_a_second_slave_of_one_id_is_refused(tmp_path: Path) -> None:
    with pair(tmp_path) as (group, master, slave):
        second = group.add("second", brokerRole="SLAVE", brokerId=1, namesrvAddr=group.name_server)
        second.port = free_port()
        second.start()
        print(refused(second, f"127.0.0.1:{slave.port}"))
        assert slaves_at(master.port) == 1
        assert send(master).code == OK


def test_a_slave_of_another_cluster_gets_nothing(tmp_path: Path) -> None:
    with pair(tmp_path, start_slave=False) as (_, master, slave):
        assert send(master).code == NO_SLAVE
        slave.settings["brokerClusterName"] = "elsewhere"
        slave.start()
        print(says(slave, "elsewhere", "DefaultCluster", f"127.0.0.1:{master.port}"))
        nothing_for(slave, master)


def test_a_slave_with_another_segment_size_gets_nothing(tmp_path: Path) -> None:
    with pair(tmp_path, start_slave=False) as (_, master, slave):
        assert send(master).code == NO_SLAVE
        slave.settings["mappedFileSizeCommitLog"] = 2 * MIB
        slave.start()
        print(says(slave, str(MIB), str(2 * MIB)))
        print(says(master, str(MIB), str(2 * MIB)))
        nothing_for(slave, master)


def nothing_for(slave: Broker, master: Broker) -> None:
    """The slave runs, but does not count as a replica, and its log is empty."""
    time.sleep(0.5)
    assert slave.running
    assert slaves_at(master.port) == 0
    assert send(master).code == NO_SLAVE
    assert Log(slave.store).end == 0


def test_a_slave_that_is_longer_than_its_master_is_never_served(tmp_path: Path) -> None:
    """The master lost its disk. Both brokers log the two offsets, and `trmq store resync` repairs the slave."""
    with pair(tmp_path) as (_, master, slave):
        assert [send(master, b"%d" % n).code for n in range(20)] == [OK] * 20
        slave.stop()
        longer = Log(slave.store).end
        master.kill()
        shutil.rmtree(master.store)
        master.start_and_wait()
        assert send(master, b"new").code == NO_SLAVE
        shorter = commit_log_end(master.port)
        slave.start()
        print(says(slave, str(longer), str(shorter), "trmq store resync"))
        print(says(master, str(longer), str(shorter)))
        for n in range(30):
            assert send(master, b"new %d" % n).code == NO_SLAVE, "a slave with another history acknowledges nothing"
        assert commit_log_end(master.port) > longer, "longer than the slave by now, and still another history"
        time.sleep(1)
        assert send(master).code == NO_SLAVE
        slave.stop()
        before = Log(slave.store)
        assert before.end == longer
        done = trmq("store", "resync", slave.store, "--yes")
        assert done.code == 0, done.err
        slave.start_and_wait()
        connected(master)
        assert send(master).code == OK
        assert bodies(slave) == bodies(master)
        slave.stop()
        check_equal(master.store, slave.store)


def test_a_full_disk_on_the_slave(disk: Path, tmp_path: Path) -> None:
    """The master stores messages and answers that no slave has them. With free space the slave catches up by itself."""
    with pair(tmp_path, start_slave=False, **KEEP) as (_, master, slave):
        ballast = disk / "ballast"
        ballast.write_bytes(bytes(16 * MIB))
        slave.store = disk / "store"
        slave.start_and_wait()
        connected(master)
        with Peer(master.port) as peer:
            codes: Counter[int] = Counter()

            def short() -> bool:
                codes[send(master, b"m" * 200_000, peer=peer).code] += 1
                return bool(codes[NO_SLAVE] + codes[SLAVE_TIMEOUT])

            wait_until(short, "the slave's disk is full", 60, pause=0.01, despite=())
            assert set(codes) <= {OK, NO_SLAVE, SLAVE_TIMEOUT}
            for _ in range(5):
                assert send(master, b"m" * 200_000, peer=peer).code in (NO_SLAVE, SLAVE_TIMEOUT)
            print(codes, says(slave, "space"))
            assert slave.running
            assert bodies(slave) == bodies(master)[: codes[OK]]
            ballast.unlink()
            wait_until(lambda: send(master, b"again", peer=peer).code == OK, "it catches up and acknowledges", 60, despite=())
        assert bodies(slave) == bodies(master)
        slave.stop()
        check_equal(master.store, slave.store)
        slave.kill()


def test_a_full_disk_on_the_master(disk: Path, tmp_path: Path) -> None:
    """Sends are refused, but stored messages are served and replicated. With free space both brokers continue."""
    with pair(tmp_path, start_slave=False, **KEEP) as (_, master, slave):
        master.stop()
        ballast = disk / "ballast"
        ballast.write_bytes(bytes(16 * MIB))
        master.store = disk / "store"
        master.start_and_wait()
        slave.start_and_wait()
        connected(master)
        with Peer(master.port) as peer:
            codes: Counter[int] = Counter()

            def full() -> bool:
                codes[send(master, b"m" * 200_000, peer=peer).code] += 1
                return codes[UNAVAILABLE] > 3

            wait_until(full, "the master's disk is full", 60, pause=0.01, despite=())
            assert set(codes) <= {OK, UNAVAILABLE}
            assert len(bodies(master)) == len(bodies(slave)) == codes[OK]
            assert slaves_at(master.port, 0) == 1
            ballast.unlink()
            wait_until(lambda: send(master, b"again", peer=peer).code == OK, "it takes messages again", 60, despite=())
        assert bodies(slave) == bodies(master)
        master.kill()
        os.sync()


def test_name_servers_go_one_by_one(tmp_path: Path) -> None:
    """With one name server a slave can join. With none, connected peers continue, and a slave reconnects to its known master."""
    with pair(tmp_path, name_servers=2) as (group, master, slave):
        with Peer(master.port) as producer, Peer(slave.port) as consumer:
            assert send(master, b"0", peer=producer).code == OK
            group.name_servers[0].kill()
            slave.kill()
            connected(master, 0)
            assert send(master, b"1", peer=producer).code == NO_SLAVE
            slave.start()
            connected(master)
        with Peer(master.port) as producer:
            assert send(master, b"2", peer=producer).code == OK
            with Peer(slave.port) as consumer:
                group.name_servers[1].kill()
                for n in range(3, 20):
                    assert send(master, b"%d" % n, peer=producer).code == OK
                    wait_until(lambda n=n: consumer.ask(PULL, pull_fields("t", 0, n)).code == OK, "the slave has it", despite=())  # type: ignore[misc]
            master.kill()
        master.start()
        connected(master)
        assert send(master, b"20").code == OK, "the slave remembers where the master was"
        group.start_name_servers()
        for broker in (master, slave):
            wait_until(broker.answers, "registered again", 60)


def test_a_paused_slave(tmp_path: Path) -> None:
    """During SIGSTOP no send is acknowledged, other requests are served, and the master's memory stays flat. Then it catches up."""
    with pair(tmp_path, mappedFileSizeCommitLog=64 * MIB, slaveTimeout=5_000) as (_, master, slave):
        assert [send(master, b"%d" % n).code for n in range(100)] == [OK] * 100
        slave.pause()
        memory, end = private_bytes(master), commit_log_end(master.port)
        codes: Counter[int] = Counter()
        with sending(master, codes, 4, b"m" * 100_000), Peer(master.port) as other:
            wait_until(lambda: commit_log_end(master.port) > end + 4 * 100_000, "four messages are stored, and wait for the slave")
            for _ in range(20):
                assert send(master, b"w", "WAIT\1false", peer=other).code == OK
                assert other.ask(PULL, pull_fields("t", 0, 0)).code == OK
            assert not codes, "who does not wait for the slave was answered before those who do"
        assert codes == {SLAVE_TIMEOUT: 4}, "nothing can be acknowledged"
        with Peer(master.port) as fast:  # 200 MB that the slave does not take
            for _ in range(2_000):
                assert send(master, b"m" * 100_000, "WAIT\1false", peer=fast).code == OK
        grown = private_bytes(master) - memory
        print(f"{grown >> 20} MiB more memory after 200 MB")
        assert grown < 32 * MIB
        slave.resume()
        wait_until(lambda: send(master, b"again").code == OK, "it catches up and acknowledges", 60, despite=())
        slave.stop()
        check_equal(master.store, slave.store, 200 * 1_000_000)


def test_a_slow_slave(tmp_path: Path) -> None:
    """The slave is paused again and again: acknowledgements come late, but each is true."""
    with pair(tmp_path, slaveTimeout=30_000) as (_, master, slave):
        codes: Counter[int] = Counter()
        with sending(master, codes, 4, b"m" * 1_000), Peer(master.port) as other:
            for _ in range(20):
                slave.pause()
                acked = codes[OK]
                for _ in range(20):  # the master works on meanwhile
                    assert send(master, b"w", "WAIT\1false", peer=other).code == OK
                # sends in flight when it stopped, at most one per sender
                assert codes[OK] <= acked + 4, "acknowledged while the slave stood still"
                slave.resume()
                wait_until(lambda acked=acked: codes[OK] > acked + 8, "messages are acknowledged again")  # type: ignore[misc]
        assert set(codes) == {OK}
        assert codes[OK] > 100
        wait_until(lambda: slaves_at(master.port, 0) == 1, "it has everything")
        slave.stop()
        check_equal(master.store, slave.store)


def test_a_manual_switch_keeps_the_old_masters_surplus_in_a_file(tmp_path: Path) -> None:
    """The slave becomes master; the old master comes back as its slave, saves its diverged tail, and follows."""
    with pair(tmp_path) as (_, old, new):
        assert [send(old, b"both %d" % n).code for n in range(10)] == [OK] * 10
        new.kill()
        connected(old, 0)
        common = Log(new.store).end
        assert [send(old, b"only here %d" % n).code for n in range(5)] == [NO_SLAVE] * 5
        old.kill()
        surplus = Log(old.store).end
        tail = Log(old.store).read(common, surplus - common)
        new.settings |= {"brokerRole": "SYNC_MASTER", "brokerId": 0}
        old.settings |= {"brokerRole": "SLAVE", "brokerId": 1}
        new.start_and_wait()
        assert send(new, b"after").code == NO_SLAVE
        old.start_and_wait()
        connected(new)
        assert send(new, b"with both").code == OK
        (kept,) = (old.store / "trmq").glob("tail-*.log")
        assert re.fullmatch(rf"tail-0*{common}-0*{surplus}\.log", kept.name)
        assert kept.read_bytes() == tail
        print(says(old, kept.name))
        expected = [b"both %d" % n for n in range(10)] + [b"after", b"with both"]
        assert bodies(new) == expected
        wait_until(lambda: bodies(old) == expected, "the old master serves the new history", 10)
        old.stop()
        new.stop()
        check_equal(old.store, new.store)


def private_bytes(broker: Broker) -> int:
    assert broker.process is not None
    found = re.search(r"RssAnon:\s+(\d+) kB", Path(f"/proc/{broker.process.pid}/status").read_text())
    assert found
    return int(found[1]) * 1024


@contextmanager
def sending(broker: Broker, codes: Counter[int], senders: int, body: bytes) -> Iterator[None]:
    """Several clients each send one message after the other; `codes` counts the answers."""
    stopping = threading.Event()

    def run() -> None:
        with Peer(broker.port) as peer:
            while not stopping.is_set():
                codes[send(broker, body, peer=peer).code] += 1

    threads = [threading.Thread(target=run, daemon=True) for _ in range(senders)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stopping.set()
        for thread in threads:
            thread.join(20)
