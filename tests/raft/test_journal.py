"""The journal on a simulated disk."""

from __future__ import annotations

from contextlib import closing, suppress

import pytest

from trmq.errors import StoreMismatch
from trmq.raft.core import Change, merged
from trmq.raft.entries import Entry, Snapshot
from trmq.raft.group import parse_group
from trmq.raft.journal import Journal
from trmq.raft.messages import Vote
from trmq.sim.disk import Dead
from trmq.sim.world import World

CHANGES = [
    Change(Vote(1, "a"), 0, ()),
    Change(Vote(1, "a"), 0, (Entry(1, b"one" * 500), Entry(1, b"two"))),
    Change(Vote(2, None), 1, (Entry(2, b"other" * 500),)),
    Change(Vote(2, None), 2, (), Snapshot(2, 2, b"state" * 500)),
    Change(Vote(3, "b"), 2, (Entry(3, b"three"),)),
]


def journal(world: World, me: str = "a") -> Journal:
    return Journal(world.host("a").disk, "log", parse_group("g", "a-a:1;b-b:1", me))


@pytest.mark.parametrize("how", ["kill", "power"])
async def test_a_crash_at_any_disk_call_keeps_each_saved_change_and_all_or_nothing_of_the_next(autojump_clock, seed, how):
    saved, calls = 0, 0
    while saved < len(CHANGES):
        world, saved, calls = World((seed, calls)), 0, calls + 1
        writer = journal(world)
        world.host("a").disk.fuse = calls
        with suppress(Dead):
            for change in CHANGES:
                await writer.save(change)
                saved += 1
        world.hosts["a"].crash(how)
        found = await journal(world).load()
        assert found in (merged(CHANGES[:saved]), merged(CHANGES[: saved + 1]))
        world.host("a").crash("power")  # what a start has read is durable
        assert await journal(world).load() == found
    assert calls > 10


async def test_damage_before_the_last_record_and_another_members_file_are_refused(autojump_clock, seed):
    world = World(seed)
    with closing(journal(world)) as writer:
        for change in CHANGES[:3]:
            await writer.save(change)
    with pytest.raises(StoreMismatch, match="belongs to a of g"):
        await journal(world, "b").load()
    world.host("a").disk.open("log").write_at(500, b"!")
    with pytest.raises(StoreMismatch, match="log is damaged"):
        await journal(world).load()
