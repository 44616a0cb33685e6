"""A backup of a damaged store, and a restore of a damaged backup."""

from __future__ import annotations

import json
import os
import shutil

import pytest
from msgspec.structs import replace

from process.server import Finished, Server
from trmq import cli
from trmq.cli.base.progress import Meter
from trmq.cluster_ops.upkeep.backups import Backups
from trmq.common.file_seal import seal_holds, sealed
from trmq.store_ops.backup.manifest import encode_manifest, read_manifest
from trmq.store_ops.backup.taking import take_backup
from trmq.store_ops.backup.verifying import DamagedStore
from trmq.sync import connect

pytestmark = pytest.mark.slow
SEGMENT = f"commitlog/{0:020d}"
SENT = [b"order %02d" % number for number in range(40)]


@pytest.fixture
def store(capsys):
    """Runs `trmq store` in this process."""
    return lambda *words: Finished(cli.run(["store", *map(str, words)]), *capsys.readouterr())


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """The folder of a stopped broker. Its `backup` was taken while it ran, after a restart that has saved the queue."""
    folder = tmp_path_factory.mktemp("original")
    for bodies in SENT[:20], SENT[20:]:
        server = Server(folder).start()
        try:
            with connect(server.name_server) as mq, mq.producer(timeout=60) as producer:
                mq.admin.create_topic("orders", queues=1)
                for body in bodies:
                    producer.send("orders", body, keys=["k"])
            if bodies[-1] == SENT[-1]:
                take_backup(server.store, folder / "backup", Meter(len))
        finally:
            server.end()
    return folder


@pytest.fixture
def backup(original, tmp_path):
    return shutil.copytree(original / "backup", tmp_path / "backup")


def flip(path, text=None):
    with path.open("r+b") as file:
        data = file.read(1 << 20)
        file.seek(at := data.index(text) if text else len(data.rstrip(b"\0")) // 2)
        file.write(bytes([data[at] ^ 1]))


def served(folder):
    """The messages of a broker on the store in `folder`."""
    server = Server(folder).start()
    try:
        with connect(server.name_server) as mq, mq.consumer("orders", group="audit", from_where="first") as consumer:
            found = [consumer.receive(timeout=60).body]
            while found[-1] != SENT[-1]:
                found.append(consumer.receive(timeout=60).body)
            return found
    finally:
        server.end()


def test_the_backup_of_a_damaged_store_says_so_and_costs_one_message(original, store, tmp_path):
    old = shutil.copytree(original / "store", tmp_path / "old")
    flip(old / SEGMENT, SENT[5])
    with pytest.raises(DamagedStore):
        take_backup(old, tmp_path / "backup", Meter(len), keeps_damaged=False)
    assert not (tmp_path / "backup").exists()
    done = store("backup", old, tmp_path / "backup")
    assert (done.code, f"{SEGMENT} is damaged at byte" in done.sentence) == (7, True)
    assert store("restore", tmp_path / "backup", tmp_path / "store").code == 7
    assert store("restore", tmp_path / "backup", tmp_path / "store", "--give-up").code == 0
    assert served(tmp_path) == SENT[:5] + SENT[6:]


def test_the_backup_of_a_member_checks_its_tables(original, store, tmp_path):
    old = shutil.copytree(original / "store", tmp_path / "old")
    flip(old / "config/topics.json", b"orders")
    assert store("backup", old, tmp_path / "edited").code == 0
    (old / "trmq/inventory.json").touch()
    assert "config/topics.json has changed" in store("backup", old, tmp_path / "backup").sentence


@pytest.mark.parametrize("number", [5, 38], ids=["an old record", "a record above the durable mark"])
def test_a_backup_that_was_damaged_later_loses_only_that_record_and_only_with_consent(backup, store, tmp_path, number):
    flip(backup / "files" / SEGMENT, SENT[number])
    refused = store("restore", backup, tmp_path / "store")
    assert (refused.code, os.listdir(tmp_path)) == (7, ["backup"])
    assert f"topic orders, queue 0, offset {number}" in refused.sentence
    assert f"topic orders, queue 0, offset {number}" in store("restore", backup, tmp_path / "store", "--give-up").out
    assert served(tmp_path) == SENT[:number] + SENT[number + 1 :]


@pytest.mark.parametrize("damage", [flip, os.remove])
@pytest.mark.parametrize(
    "patterns",
    [
        ["files/consumequeue/orders/0/*", "files/index/*", "files/trmq/checksums/*"],
        ["files/trmq/checkpoint", "files/checkpoint", "files/abort", "manifest.json", "files/config/topics.json.bak"],
    ],
    ids=["indexes", "checkpoints"],
)
def test_damage_to_what_can_be_built_again_costs_nothing(backup, store, tmp_path, patterns, damage):
    for pattern in patterns:
        (path,) = backup.glob(pattern)
        damage(path)
    assert store("restore", backup, tmp_path / "store").code == 0
    assert served(tmp_path) == SENT


def test_a_damaged_table_is_replaced_by_its_spare_copy_only_with_consent(backup, store, tmp_path):
    flip(backup / "files/config/topics.json")
    assert "config/topics.json (topics) is damaged" in store("restore", backup, tmp_path / "store").sentence
    assert store("restore", backup, tmp_path / "store", "--give-up").code == 0
    assert served(tmp_path) == SENT


def with_a_path_outside(path):
    manifest = read_manifest(path.parent)
    path.write_bytes(encode_manifest(replace(manifest, files={"config/../../files/checkpoint": manifest.files["checkpoint"]})))


@pytest.mark.parametrize("damage", [flip, lambda path: os.truncate(path, 100), os.remove, with_a_path_outside])
def test_a_backup_without_a_sound_manifest_makes_no_store(backup, store, tmp_path, damage):
    (backup / "manifest.json.bak").unlink()
    damage(backup / "manifest.json")
    done = store("restore", backup, tmp_path / "new", "--give-up")
    assert (done.code, "is damaged" in done.sentence, os.listdir(tmp_path)) == (7, True, ["backup"])


def test_a_full_disk_costs_no_sound_backup_for_a_damaged_one(original, tmp_path):
    oldest, sound, damaged = (shutil.copytree(original / "backup", tmp_path / f"mq1-2027010{day}-000000") for day in (1, 2, 3))
    flip(damaged / "files" / SEGMENT)
    backups = Backups(tmp_path, "mq1")
    assert backups.make_room(1) == [oldest]
    assert backups.finished() == [sound, damaged]


def test_the_name_servers_table_comes_back_without_the_forced_switches(original, store, tmp_path):
    old = shutil.copytree(original / "store", tmp_path / "old")
    table = {"ORDER_TOPIC_CONFIG": {"orders": "a:4"}, "TRMQ_GENERATIONS": {"a": "1"}}
    (old / "namesrv").mkdir(exist_ok=True)
    (old / "namesrv/kvConfig.json").write_bytes(sealed(json.dumps({"configTable": table}).encode()))
    assert (store("backup", old, tmp_path / "backup").code, store("restore", tmp_path / "backup", tmp_path / "new").code) == (0, 0)
    restored = (tmp_path / "new/namesrv/kvConfig.json").read_bytes()
    assert json.loads(restored) == {"configTable": {"ORDER_TOPIC_CONFIG": {"orders": "a:4"}}}
    assert seal_holds(restored)
