"""`trmq store backup` and `trmq store restore` with real stores: their layouts, bad input, and interruptions."""

from __future__ import annotations

import errno
import json
import os
import random
import shutil
import signal
import subprocess
import sys

import pytest

from process.groups import serving
from process.server import Finished, Server, trmq
from trmq import cli
from trmq.cli.base.progress import Meter
from trmq.real_host import RealDisk
from trmq.sync import connect

pytestmark = pytest.mark.slow
SEGMENT = f"commitlog/{0:020d}"
SIGNALLED = """
import itertools, signal, sys
from trmq.cli import main
from trmq.cli.base.progress import Meter

signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup
writes = itertools.count()
Meter.count = lambda *_: next(writes) == 4 and signal.raise_signal(int(sys.argv[1]))
main(sys.argv[2:])
"""


@pytest.fixture
def store(capsys):
    """Runs `trmq store` in this process."""
    return lambda *words: Finished(cli.run(["store", *map(str, words)]), *capsys.readouterr())


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """A stopped broker whose log lies outside its store. `backup` in its folder was taken while it ran."""
    folder = tmp_path_factory.mktemp("original")
    server = Server(folder, storePathCommitLog=folder / "disk2").start()
    try:
        for number in range(50):
            server.put(b"%d" % number + bytes(10_000 * (number == 7)), number % 4, f"TAGS\x01paid\x02KEYS\x01k{number}\x02")
        assert cli.run(["store", "backup", str(server.store), str(folder / "backup")]) == 0
    finally:
        server.end()
    return server


@pytest.fixture(params=["backup", "restore"])
def command(request, original):
    """Each command with its source, which it must not change."""
    before = state_of(original.folder)
    yield request.param, original.store if request.param == "backup" else original.folder / "backup"
    assert state_of(original.folder) == before


def state_of(folder):
    return {path: path.stat().st_mtime_ns for path in (folder, *folder.rglob("*"))}


@pytest.mark.parametrize("log", ["store/commitlog", "store/data/log", "elsewhere"])
def test_a_single_broker_has_every_message_wherever_its_log_lies(original, store, tmp_path, log):
    assert store("restore", original.folder / "backup", tmp_path / "store", "--commit-log", tmp_path / log).code == 0
    assert store("check", tmp_path / "store", "--commit-log", tmp_path / log).code == 0
    server = Server(tmp_path, storePathCommitLog=tmp_path / log).start()
    try:
        server.acked += original.acked
        server.check()
    finally:
        server.end()


def test_holes_take_no_space_and_a_terminal_shows_the_progress(original, store, tmp_path, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    assert "copying: " in store("backup", original.store, tmp_path / "backup").err
    assert "MiB 100%" in store("restore", tmp_path / "backup", tmp_path / "new").err
    assert sum(path.stat().st_size for path in (tmp_path / "backup").rglob("*")) < 1 << 20
    assert sum(path.stat().st_blocks * 512 for path in (tmp_path / "new").rglob("*")) < 1 << 20
    for path in (SEGMENT, *(path.relative_to(original.store) for path in original.store.glob("index/*"))):
        assert (tmp_path / "new" / path).read_bytes() == (original.store / path).read_bytes()


def test_all_groups_of_one_machine_come_back(store, tmp_path):
    with serving(tmp_path / "old", 2, "--groups", 2) as groups, connect(groups.name_server) as mq:
        mq.admin.create_topic("orders", queues=1)
        with mq.producer(timeout=60) as producer:
            assert len({producer.send("orders", str(number)).queue for number in range(6)}) == 2
        assert store("backup", tmp_path / "old/store", tmp_path / "backup").code == 0
    assert store("restore", tmp_path / "backup", tmp_path / "new/store").code == 0
    with serving(tmp_path / "new", 2, "--groups", 2) as groups:
        assert sorted(trmq("consume", "orders", "--peek", "-n", groups.name_server).out.split()) == [*"012345"]


def test_the_restored_store_is_not_the_old_member(original, store, tmp_path):
    old, of_the_member = shutil.copytree(original.store, tmp_path / "old"), ("trmq/vote.json", "brokerIdentity", "epochFileCheckpoint")
    for path in (*of_the_member, "trmq/tail-0-9.log"):
        (old / path).write_text("1")
    update = {"value": "1", "instead": "0", "from": "default"}
    (old / "trmq/updated-config.json").write_text(json.dumps(dict.fromkeys(("brokerId", "brokerRole", "fileReservedTime"), update)))
    (old / "trmq/role.json").rename(old / "trmq/role.json.bak")  # as in the middle of a replacement
    assert (store("backup", old, tmp_path / "backup").code, store("restore", tmp_path / "backup", new := tmp_path / "new").code) == (0, 0)
    assert [path for path in (*of_the_member, "trmq/tail-0-9.log") if (new / path).exists()] == ["trmq/tail-0-9.log"]
    assert json.loads((new / "trmq/updated-config.json").read_text()) == {"fileReservedTime": update}
    assert not json.loads((new / "trmq/role.json").read_text())["storeId"]


@pytest.mark.parametrize(("name", "said"), [("trmq/lost.json", "lacks a part"), ("abort", "Apache's broker"), ("", "--commit-log")])
def test_a_store_that_would_give_a_partial_backup_is_refused(original, store, tmp_path, name, said):
    old = shutil.copytree(original.store, tmp_path / "old", symlinks=True)
    (old / name).write_text("4711") if name else (old / "commitlog").unlink()
    assert said in store("backup", old, tmp_path / "backup").sentence
    assert os.listdir(tmp_path) == ["old"]


def test_a_target_that_is_in_use_stays_as_it_is(command, store, tmp_path):
    (tmp_path / "config").mkdir()
    (tmp_path / "config/mine").touch()
    before = state_of(tmp_path)
    assert "is not empty (it has config/mine)" in store(*command, tmp_path).sentence
    assert "is a file" in store(*command, tmp_path / "config/mine").sentence
    assert store(*command, command[1] / "inside").code == 2
    assert state_of(tmp_path) == before


def test_a_second_command_leaves_the_files_of_a_running_one(command, store, tmp_path):
    (tmp_path / f"unfinished-{command[0]}").touch()
    (disk := RealDisk(tmp_path)).lock("lock")
    assert "another process is writing" in store(*command, tmp_path).sentence
    disk.unlock("lock")


def test_a_target_that_fills_up_is_emptied_again(command, store, tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    (tmp_path / "commitlog/lost+found").mkdir(parents=True)  # a mount point
    before = state_of(tmp_path).keys()
    monkeypatch.setattr(Meter, "count", full)
    assert "has no room" in store(*command, tmp_path).sentence
    assert state_of(tmp_path).keys() == before


def test_a_backup_does_not_make_its_broker_delete_messages(original, store, tmp_path, monkeypatch):
    old = shutil.copytree(original.store, tmp_path / "old")
    (old / "abort").write_text("4711\n")
    (old / "trmq/tail-0-9.log").write_bytes(random.Random(0).randbytes(4 << 20))
    monkeypatch.setattr(RealDisk, "space", lambda *_: (200 << 20, 32 << 20))
    monkeypatch.setattr(RealDisk, "usage", lambda *_: 0.84)
    assert "soon refuses sends" in store("backup", old, tmp_path / "backup").sentence


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_an_interrupted_command_leaves_nothing_usable_and_can_be_repeated(command, store, tmp_path, number):
    target = tmp_path / "target"
    done = subprocess.run([sys.executable, "-c", SIGNALLED, str(number), "store", *command, target], capture_output=True, text=True)
    if number != signal.SIGKILL:
        assert "was interrupted" in Finished(done.returncode, done.stdout, done.stderr).sentence
        assert (done.returncode, os.listdir(tmp_path)) == (130, [])
    elif command[0] == "backup":
        assert "is not finished" in store("restore", target, tmp_path / "new").sentence
    else:
        refused = trmq("serve", "--store", target, "--listen-port", 0, "--namesrv-port", 0, "--log-level", "error")
        assert "run `trmq store restore` again" in refused.sentence
    assert store(*command, target).code == 0
    assert not list(target.glob("unfinished-*"))


def test_a_backup_is_not_taken_for_a_store_nor_a_store_for_a_backup(original, store, tmp_path):
    assert "is a backup" in trmq("serve", "--store", original.folder / "backup", "--listen-port", 0, "--namesrv-port", 0).sentence
    assert "has no manifest.json" in store("restore", original.store, tmp_path).sentence


def test_a_repeated_restore_removes_nothing_behind_a_link(original, store, tmp_path):
    words, log = ("restore", original.folder / "backup", tmp_path / "new"), tmp_path / "log"
    subprocess.run([sys.executable, "-c", SIGNALLED, str(signal.SIGKILL), "store", *words, "--commit-log", log])
    (other := log / f"{0:020d}").write_text("of another broker")
    for more in (), ("--commit-log", log), ("--commit-log", tmp_path / "log2"):
        assert "which has files" in store(*words, *more).sentence
        assert other.read_text() == "of another broker"
    other.unlink()
    assert "does not point to" in store(*words, "--commit-log", tmp_path / "log2").sentence
    assert store(*words, "--commit-log", log).code == 0


def test_a_log_that_begins_after_its_groups_is_refused(original, store, tmp_path):
    old = shutil.copytree(original.store, tmp_path / "old")
    (old / "trmq/group.json").write_text('{"lacksFrom": 0}')
    assert store("backup", old, tmp_path / "whole").code == 0
    (old / SEGMENT).rename(old / f"commitlog/{1 << 30:020d}")
    assert "lacks a part" in store("backup", old, tmp_path / "backup").sentence


def test_the_copy_is_private_in_a_public_folder(command, store, tmp_path):
    tmp_path.chmod(0o755)
    assert store(*command, tmp_path).code == 0
    assert {(path.is_dir(), path.stat().st_mode & 0o777) for path in tmp_path.rglob("*")} == {(True, 0o700), (False, 0o600)}


@pytest.mark.parametrize("queue", [0, 1])
def test_a_target_that_ignores_capitals_does_not_mix_two_topics(original, store, tmp_path, queue):
    old = shutil.copytree(original.store, tmp_path / "old")
    for path in old / "consumequeue/Twin/0", old / f"consumequeue/twin/{queue}":
        path.mkdir(parents=True)
        (path / f"{0:020d}").touch()
    assert store("backup", old, tmp_path / "good").code == 0
    for word, source, queues in ("backup", old, "files/consumequeue"), ("restore", tmp_path / "good", "consumequeue"):
        (tmp_path / word / queues / "Twin").mkdir(parents=True)
        (tmp_path / word / queues / "twin").symlink_to("Twin")
        assert "other upper and lower case" in store(word, source, tmp_path / word).sentence
