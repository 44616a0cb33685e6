"""`store_layout` has a row for each file and folder that a broker writes, so that backup, resync and forget have a rule for it."""

from __future__ import annotations

import ast
import re
import tarfile
from collections.abc import Iterable

import pytest
import trio

from simulated.client.lab import ClusterRig, pair
from simulated.failover.group import MODES, group
from support.source_tree import ROOT, read
from trmq.common.store_layout import CONFIG, PARTS, UNFINISHED_ENDING, Backup, Resync, part_of
from trmq.log.truncate import UNFINISHED as UNFINISHED_TAIL
from trmq.sim.disk import SimDisk


def without_row(paths: Iterable[str]) -> set[str]:
    """The paths that the layout does not know. An unfinished file counts as the file that it becomes."""
    return {path for path in paths if path != UNFINISHED_TAIL and part_of(path.removesuffix(UNFINISHED_ENDING)) is None}


@pytest.fixture
def written(monkeypatch: pytest.MonkeyPatch) -> list[tuple[SimDisk, str]]:
    """Each name that any simulated disk gets during the test, however briefly."""
    names = []
    open_file = SimDisk.open
    rename = SimDisk.rename

    def noting_open(disk, path, size=0):
        names.append((disk, path))
        return open_file(disk, path, size)

    def noting_rename(disk, old, new):
        names.append((disk, new))
        return rename(disk, old, new)

    monkeypatch.setattr(SimDisk, "open", noting_open)
    monkeypatch.setattr(SimDisk, "rename", noting_rename)
    return names


async def work(lab: ClusterRig) -> None:
    """Change each table, store several kinds of message, and wait until the brokers have saved it all."""
    async with lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_group("G")
        for topic in ("kept", "deleted"):
            await mq.admin.create_topic(topic, queues=1)
            await producer.send(topic, b"plain", keys="key")
        await producer.send("kept", b"delayed", delay_level=1)
        await producer.send("kept", b"timer", delay=3600)
        async with mq.simple_consumer("kept", group="G") as consumer:
            await producer.send("kept", b"popped")
            assert await consumer.receive()
        for master in await mq.admin.masters():
            await mq.admin.update_broker_config(master.address, {"defaultQueryMaxNum": "50"})
        await trio.sleep(11)
        await mq.admin.delete_topic("deleted")
        await trio.sleep(11)


def check_stores(lab: ClusterRig, written: list[tuple[SimDisk, str]], *expected: str) -> None:
    """Call this after the brokers have stopped. `expected` has files of the mode, which show that it has run."""
    others = [host.disk for name, host in lab.world.hosts.items() if not name.startswith("broker-")]
    paths = {path for disk, path in written if disk not in others}
    assert paths >= {"config/consumerOffset.json", "trmq/updated-config.json", "trmq/deleted-topics.json", "trmq/queue-ends", *expected}
    assert without_row(paths) == set(), "give each a row in trmq/common/store_layout.py"


async def stop_brokers(lab: ClusterRig) -> None:
    for broker in lab.brokers.values():
        broker.stop()
    await trio.sleep(60)


async def test_a_manual_group_writes_only_known_files(autojump_clock, written) -> None:
    async with pair(broker_role="SYNC_MASTER") as lab:
        await work(lab)
        await lab.brokers["a"].change_role("SLAVE", 2)
        await lab.brokers["a1"].change_role("SYNC_MASTER")
        await trio.sleep(11)
        await stop_brokers(lab)
    check_stores(lab, written, "trmq/group.json")


@pytest.mark.parametrize("mode", MODES)
async def test_an_electing_group_writes_only_known_files(autojump_clock, written, mode: str) -> None:
    async with group(mode) as cluster:
        old_master = await cluster.master()
        await work(cluster.lab)
        cluster.crash(old_master, "power")
        await cluster.master(but=old_master, within=30)
        await cluster.start(old_master)
        await cluster.settled()
        await stop_brokers(cluster.lab)
    check_stores(cluster.lab, written, "epochFileCheckpoint", "trmq/vote.json" if mode == "vote" else "brokerIdentity")


def test_the_stores_of_releases_have_only_known_files() -> None:
    """They have used every feature."""
    archives = list((ROOT / "tests/unit/golden/release").glob("format-*.tar.xz"))
    assert archives
    for archive in archives:
        with tarfile.open(archive) as stores:
            places = [name.partition("/") for name in stores.getnames()]
        assert without_row(path for store, _, path in places if path and store != "controller") == set()


def test_each_path_in_the_brokers_code_is_known() -> None:
    """This finds the files of rare events, such as a failed read."""
    paths = set()
    for source in read("src/trmq/log", "src/trmq/broker", "src/trmq/replica", "src/trmq/config"):
        texts = [node.value for node in source.nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]
        paths |= {text for text in texts if re.fullmatch(r"(trmq|config)/[\w.-]*\w", text)}
    assert "trmq/unreadable" in paths
    assert without_row(paths) == set()


def test_a_new_file_has_no_row() -> None:
    new = {"attic", "attic/box", "trmq/attic.json", "trmq/attic.new", "config/attic.json", "trmq/vote.json.bak", "groups/2/trmq/attic"}
    known = {"trmq", "trmq/role.json.bak", "trmq/vote.json.new", "consumequeue/T/0/0", "groups/2", "groups/2/trmq/checksums/0"}
    assert without_row(new | known) == new


def test_no_row_has_a_rule_that_its_tool_would_ignore() -> None:
    """A backup compares paths and not patterns. A resync does not look into a folder that it keeps."""
    assert {part.backup for part in PARTS if "*" in part.path} == {Backup.COPIES}
    assert {part.resync for part in PARTS if part.path.startswith(CONFIG)} == {Resync.KEEPS}


def test_no_row_hides_another() -> None:
    for part in PARTS:
        for path in part.paths:
            assert part_of(path) is part
