"""The journal on a simulated disk."""

from __future__ import annotations

from contextlib import closing, suppress

import msgspec
import pytest

from trmq.errors import StoreMismatch
from trmq.raft.core import Change, merged
from trmq.raft.entries import Entry, Snapshot
from trmq.raft.group import parse_group
from trmq.raft.journal import Journal, _record, _records
from trmq.raft.messages import Position, Vote
from trmq.runtime.durable_file import read_file, replace_file
from trmq.sim.disk import Dead
from trmq.sim.world import World

CHANGES = [
    Change(Vote(1, "a"), 0, ()),
    Change(Vote(1, "a"), 0, (Entry(1, b"one" * 500), Entry(1, b"two"))),
    Change(Vote(2, None), 1, (Entry(2, b"other" * 500),)),
    Change(Vote(2, None), 2, (), Snapshot(2, 2, b"state" * 500)),
    Change(Vote(3, "b"), 2, (Entry(3, b"three"),)),
]


def journal(world: World, me: str = "a", members: str = "ab") -> Journal:
    return Journal(world.host("a").disk, "log", parse_group("g", ";".join(f"{one}-{one}:1" for one in members), me))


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


async def test_a_damaged_last_record_is_dropped_with_a_warning(autojump_clock, caplog):
    world = World(1)
    with closing(journal(world)) as writer:
        for change in CHANGES[:3]:
            await writer.save(change)
    disk = world.host("a").disk
    disk.flip("log", disk.size_of("log") - 3)
    for _ in range(2):
        with closing(journal(world)) as reader:
            assert await reader.load() == merged(CHANGES[:2])
    (warning,) = caplog.messages
    assert f"the last {len(_record(CHANGES[2]))} bytes of log" in warning


GROWN = ("a-a:1", "b-b:1", "c-c:1")


@pytest.mark.parametrize(
    ("state", "accepted", "refused"),
    [
        (Change(Vote(1, "a"), 0, ()), ["ab"], ["a", "ac", "abc"]),
        (Change(Vote(1, "a"), 0, (Entry(1, members=GROWN),)), ["abc", "ab"], ["a"]),  # the change may still be truncated
        (Change(Vote(1, "a"), 2, (), Snapshot(2, 1, b"", GROWN)), ["abc", "a"], []),
        (Change(Vote(1, "a", Position(1, 9)), 2, (), Snapshot(2, 1, b"", GROWN)), ["ab"], ["a", "abc"]),
    ],
)
async def test_a_start_needs_the_first_list_or_one_of_the_log(autojump_clock, state, accepted, refused):
    world = World(1)
    with closing(journal(world)) as writer:
        await writer.save(state)
    for members in accepted:
        with closing(journal(world, members=members)) as reader:
            assert await reader.load() == merged([state])
    for members in refused:
        with pytest.raises(StoreMismatch, match=f"but dLegerPeers has {', '.join(members)}:"):
            await journal(world, members=members).load()


async def test_a_journal_without_a_list_takes_that_of_its_next_start(autojump_clock):
    world, old = World(1), {"group": "g", "member": "a", "state": msgspec.to_builtins(CHANGES[0])}
    await replace_file(world.host("a").disk, "log", _record(old))
    with closing(journal(world, members="abc")) as reader:
        assert await reader.load() == merged(CHANGES[:1])
    with pytest.raises(StoreMismatch, match="a group of a, b, c"):
        await journal(world).load()


async def test_a_record_with_addresses_is_a_plain_change_for_earlier_releases(autojump_clock):
    world = World(1)
    with closing(journal(world)) as writer:
        await writer.save(CHANGES[0])
        writer.committed = writer.committed.with_peers(";".join(GROWN))
        await writer.save(CHANGES[1])
        await writer.save(CHANGES[2])
    _, *later = _records(read_file(world.host("a").disk, "log"))
    assert [msgspec.msgpack.decode(record, type=Change) for record in later] == CHANGES[1:3]
    with closing(journal(world)) as reader:
        assert await reader.load() == merged(CHANGES[:3])
    assert reader.committed.peers == ";".join(GROWN)
