"""`trmq store resync` on stores that a broker wrote and on ones that it must leave alone."""

from __future__ import annotations

import errno
import json
import os
from datetime import datetime
from pathlib import Path

import pytest

from process.server import PULL, Server, pull_fields, trmq
from trmq.real_host import RealDisk
from trmq.store_ops.aside import set_aside
from trmq.store_ops.resync import plan_resync

pytestmark = pytest.mark.slow

STAY = {"config/topics.json", "lock", "trmq/role.json", "trmq/updated-config.json", "trmq/tail-0-9.log"}


@pytest.fixture
def store(tmp_path: Path) -> Path:
    """A hand-made store of a stopped slave. Only the file names matter here."""
    for name in (
        "commitlog/00000000000000000000",
        "consumequeue/T/0/00000000000000000000",
        "index/1",
        "config/topics.json",
        "checkpoint",
        "abort",
        "trmq/checkpoint",
        "trmq/checksums/0",
        "trmq/updated-config.json",
        "trmq/tail-0-9.log",
        "lock",
    ):
        (tmp_path / "s" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "s" / name).write_text(name)
    (tmp_path / "s" / "trmq" / "role.json").write_text(json.dumps({"role": "SLAVE", "brokerName": "a", "brokerId": 1}))
    return tmp_path / "s"


def names(folder: Path) -> set[str]:
    return {str(each.relative_to(folder)) for each in folder.rglob("*") if each.is_file()}


def test_everything_but_the_configuration_moves_and_nothing_is_lost(store: Path) -> None:
    before = names(store)
    done = trmq("store", "resync", store, "--yes")
    assert (done.code, done.err) == (0, "")
    assert "slave 1 of group a" in done.out
    assert "trmq/tail-*.log (messages that were truncated earlier" in done.out
    (aside,) = store.glob("aside-*")
    moved = names(aside)
    assert moved == before - STAY
    assert all((aside / name).read_text() == name for name in moved)
    assert names(store) == {f"{aside.name}/{name}" for name in moved} | STAY
    assert trmq("store", "resync", store, "--yes").out.endswith("copies everything anyway\n")


@pytest.mark.parametrize("spare", ["epochFileCheckpoint.bak", "brokerIdentity-temp"])
def test_no_spare_file_brings_the_old_epochs_or_the_old_id_back(store: Path, spare: str) -> None:
    """Apache's broker writes the first, and a kill after the claim of an id leaves the second."""
    path = spare.removesuffix(".bak").removesuffix("-temp")
    for name in (path, spare):
        (store / name).write_text(name)
    moves = plan_resync(store, "commitlog", datetime(2026, 1, 1)).moves
    assert moves.index(spare) < moves.index(path)


@pytest.mark.parametrize("name", ["topic-changes", "offset-changes", "updated-config", "role"])
def test_the_bak_of_a_file_that_stays_stays_too(store: Path, name: str) -> None:
    """After a kill between the two renames of an update, the .bak is the only copy."""
    (store / "trmq" / f"{name}.json.bak").write_text("{}")
    assert f"trmq/{name}.json.bak" not in plan_resync(store, "commitlog", datetime(2026, 1, 1)).moves


def test_an_interrupted_resync_leaves_no_vote_without_its_warnings_and_no_bak_alone(store: Path) -> None:
    for name in ("lost.json", "vote.json", "users.json", "users.json.bak", "written-by-a-later-release"):
        (store / "trmq" / name).write_text("{}")
    moves = plan_resync(store, "commitlog", datetime(2026, 1, 1)).moves
    assert moves[:2] == ("trmq/vote.json", "trmq/checkpoint")
    assert moves.index("trmq/users.json.bak") < moves.index("trmq/users.json")


def test_an_interrupted_resync_is_completed_by_the_next(store: Path) -> None:
    """The commit log moves last, so an interrupted resync still shows that it is needed."""
    found = plan_resync(store, "commitlog", datetime(2026, 1, 1))
    assert found.moves[-1] == "commitlog"
    for end in range(len(found.moves)):
        part = plan_resync(store, "commitlog", datetime(2026, 1, 1 + end))
        set_aside(RealDisk(store), store, part.moves[:1], part.aside, note=print)
        assert (store / "commitlog").exists() == (end < len(found.moves) - 1)
    assert plan_resync(store, "commitlog", datetime(2026, 2, 1)).moves == ()


def test_a_part_has_its_new_name_for_good_before_the_next_one_moves(store: Path) -> None:
    """Else a power cut could leave the store with indexes and marks but without the log, which no start accepts."""
    unsynced: set[str] = set()

    class Noting:
        def rename(self, old: str, new: str) -> None:
            assert not unsynced
            unsynced.update(path.rpartition("/")[0] for path in (old, new))

        async def sync_directory(self, folder: str) -> None:
            unsynced.discard(folder)

    found = plan_resync(store, "commitlog", datetime(2026, 1, 1))
    set_aside(Noting(), store, found.moves, found.aside, note=print)  # type: ignore[arg-type]  # a partial Disk
    assert not unsynced


def test_a_commit_log_behind_a_link_stays_on_its_disk(store: Path, tmp_path: Path) -> None:
    (store / "commitlog").rename(tmp_path / "elsewhere")
    (store / "commitlog").symlink_to(tmp_path / "elsewhere")
    assert trmq("store", "resync", store, "--yes").code == 0
    assert (store / "commitlog").is_symlink()
    assert list((store / "commitlog").iterdir()) == []
    assert len(list(tmp_path.glob("elsewhere-aside-*/0*"))) == 1


@pytest.mark.parametrize(
    ("role", "named"),
    [
        ('{"role": "SYNC_MASTER", "brokerName": "a"}', "was the master (SYNC_MASTER) of broker group a"),
        (None, "is not known to be a slave"),
        ("{", "role.json cannot be read"),
        ("[]", "role.json contains no role"),
    ],
)
def test_a_store_that_was_no_slave_is_left_alone(store: Path, role: str | None, named: str) -> None:
    if role is None:
        (store / "trmq" / "role.json").unlink()
    else:
        (store / "trmq" / "role.json").write_text(role)
    before = names(store)
    done = trmq("store", "resync", store, "--yes")
    assert done.code == 2
    assert named in done.sentence
    assert "--master-too" in done.sentence
    assert names(store) == before


def test_it_asks(store: Path) -> None:
    before = names(store)
    done = trmq("store", "resync", store)
    assert done.code == 2
    assert "--yes" in done.sentence
    assert names(store) == before


def test_a_running_broker_and_a_master_that_is_meant(tmp_path: Path) -> None:
    server = Server(tmp_path).start()
    server.put(b"kept aside")
    done = trmq("store", "resync", server.store, "--yes", "--master-too")
    assert done.code == 2
    assert f"process {server.pid} is running on {server.store}: stop that broker first" in done.sentence
    server.end()
    assert trmq("store", "resync", server.store, "--yes").code == 2
    assert trmq("store", "resync", server.store, "--yes", "--master-too").code == 0
    server.start()
    assert server.ask(PULL, pull_fields(server.topic, 0, 0)).code != 0
    server.end()
    (aside,) = server.store.glob("aside-*")
    assert b"kept aside" in next((aside / "commitlog").iterdir()).read_bytes()


def test_no_store(tmp_path: Path) -> None:
    assert "is not a broker's data directory" in trmq("store", "resync", tmp_path, "--yes").sentence


@pytest.mark.parametrize("link", [False, True])
def test_a_commit_log_that_is_a_mount_point_stays_on_its_disk(link: bool, store: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mount, original = store / "commitlog", os.rename
    if link:
        mount = mount.rename(store.with_name("disk"))
        (store / "commitlog").symlink_to(mount)
    (mount / "lost+found").mkdir()

    def rename(old: str, new: str) -> None:
        if Path(old).is_relative_to(mount) != Path(new).is_relative_to(mount):
            raise OSError(errno.EBUSY if Path(old) == mount else errno.EXDEV, "a mount point")
        original(old, new)

    monkeypatch.setattr(os, "rename", rename)
    monkeypatch.setattr(os, "replace", rename)
    found = plan_resync(store, "commitlog", datetime(2026, 1, 1))
    set_aside(RealDisk(store), store, found.moves, found.aside, note=print)
    assert names(mount) == {"aside-20260101-000000/files/00000000000000000000"}
    assert (mount / "lost+found").exists()
    assert plan_resync(store, "commitlog", datetime(2026, 1, 2)).moves == ()
