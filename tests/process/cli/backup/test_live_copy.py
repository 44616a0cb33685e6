"""A store changes between any two writes of its backup. The restored store must open, and must be one that the original has been."""

from __future__ import annotations

import json
import os
import shutil
from itertools import count

import pytest
import trio

from simulated.log.store_world import SMALL, Machine, everything, put, serving
from trmq.cli.base.progress import Meter
from trmq.errors import LogError
from trmq.log.base import deleted_topics
from trmq.log.check.check import check_store
from trmq.real_host import RealDisk
from trmq.real_host.writes import WriteScheduler
from trmq.store_ops.backup.live_copy import LiveCopy
from trmq.store_ops.backup.restoring import restore_backup
from trmq.store_ops.backup.taking import take_backup

pytestmark = pytest.mark.slow
OFFSETS = "config/consumerOffset.json"


@pytest.fixture(autouse=True)
def no_syncs(monkeypatch):
    """No power is cut here, and syncs would take most of the time. `commit` waits for a busy disk, instead of raising."""
    monkeypatch.setattr(WriteScheduler, "write", lambda _, writes: [file.write_at(at, data) for file, at, data in writes])
    monkeypatch.setattr("trmq.real_host.file._fdatasync", lambda fd: None)
    monkeypatch.setattr(os, "fsync", lambda fd: None)


async def grow(service, folder, word=b"new", size=12):
    """The table names the last message, as the offset of a fast consumer does."""
    for number in range(size):
        put(service, "AB"[number % 2], 0, b"%b %d" % (word, number), TAGS="paid", KEYS=f"k{number}")
        service.store.commit()
    await service.flush()
    await service.durability.checkpoint()
    (folder / "config").mkdir(exist_ok=True)
    (folder / OFFSETS).write_text(json.dumps({"read": everything(service)["A", 0][-1].decode()}))


async def expire(service, folder):
    """The last segment stays, so only the log's start shows this change."""
    await grow(service, folder, size=1)
    assert await service.cleaner.clean(0, at_once=True)


async def truncate(service, folder):
    await service.flush()
    await service.truncate(service.store.queue("A", 0).unit(5)[0])
    await grow(service, folder, b"of another master", 20)


async def delete(service, folder):
    service.store.delete_topic("A")
    (folder / deleted_topics.PATH).write_text(json.dumps({"deletedTopics": {"A": service.store.max_phy}}))
    await grow(service, folder)


async def backed_up_across(change, moment, folder):
    """The store's content before and after the change. None if the backup has fewer writes."""
    store, writes = folder / "store", count()
    async with serving(Machine(RealDisk(store))) as service:
        await grow(service, store, b"old", 22)
        for topic in "idle", "B":
            put(service, topic, 0, b"in no queue file yet".ljust(SMALL.segment_size // 2))
        service.store.commit()
        before = everything(service)
        for path in (*store.glob("commitlog/*"), *store.glob("consumequeue/*/*/*")):
            os.utime(path, (1, 1))  # a further pass may skip these
        meter = Meter(lambda _: next(writes) == moment and trio.from_thread.run(change, service, store))
        await trio.to_thread.run_sync(take_backup, store, folder / "backup", meter)
        return (before, everything(service)) if next(writes) > moment else None


@pytest.mark.parametrize("change", [grow, expire, truncate, delete])
async def test_a_change_at_any_moment_gives_the_store_before_it_or_after_it(change, tmp_path):
    for moment in count():
        folder = tmp_path / str(moment)
        if (states := await backed_up_across(change, moment, folder)) is None:
            break
        await trio.to_thread.run_sync(restore_backup, folder / "backup", folder / "new", Meter(len))
        async with serving(Machine(RealDisk(folder / "new"))) as service:
            assert (found := everything(service)) in states, moment
            assert json.loads((folder / "new" / OFFSETS).read_text())["read"].encode() in found["A", 0], moment
            if change is expire:
                assert service.store.queue("idle", 0).max_offset == 1, "a queue keeps its numbering when its messages expire"
        assert check_store(RealDisk(folder / "new"), index_layout=(SMALL.index_slots, SMALL.index_entries)).ok, moment
        shutil.rmtree(folder)
    assert moment > 12


async def test_a_store_that_never_rests_is_given_up_and_its_old_files_are_copied_once(tmp_path):
    store, sizes = tmp_path / "store", []
    async with serving(Machine(RealDisk(store))) as service:
        await grow(service, store)
    os.utime(store / f"commitlog/{0:020d}", (1, 1))

    def written(size):
        sizes.append(size)
        (store / f"trmq/tail-0-{len(sizes)}.log").touch()

    with pytest.raises(LogError, match=r"each of 10 copies \(the log was truncated\)"):
        LiveCopy(store, store / "commitlog", tmp_path / "copy", written).run()
    assert sizes.count(SMALL.segment_size) == 1


async def test_deletions_during_the_copy_of_the_log_need_no_further_pass(tmp_path):
    store, numbers = tmp_path / "store", count()
    async with serving(Machine(RealDisk(store))) as service:
        await grow(service, store)

    def written(_):
        if (tmp_path / "copy/commitlog").exists():
            (store / deleted_topics.PATH).write_text(json.dumps({"deletedTopics": {f"@g{next(numbers)}": 0}}))

    assert deleted_topics.PATH not in LiveCopy(store, store / "commitlog", tmp_path / "copy", written).run()
    assert next(numbers)


async def test_a_pass_removes_expired_files_before_it_copies_the_log(tmp_path):
    store, copy, oldest = tmp_path / "store", tmp_path / "copy", f"commitlog/{0:020d}"
    async with serving(Machine(RealDisk(store))) as service:
        await grow(service, store)
    held = []

    def written(_):
        held.append((copy / oldest).exists())
        if held[-1]:
            (store / oldest).unlink(missing_ok=True)
            (store / "trmq/tail-0-9.log").touch()

    LiveCopy(store, store / "commitlog", copy, written).run()
    assert (any(held), held[-1]) == (True, False)
