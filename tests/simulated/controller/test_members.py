"""An operator adds and removes nodes of a running controller."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from simulated.controller.rig import PORT, controllers, start_controller
from simulated.failover.group import OK, Group, group, until
from trmq.config import ControllerConfig
from trmq.controller.service import Controller
from trmq.errors import ConfigError, RemoteRefused, StoreMismatch
from trmq.raft import node
from trmq.raft.group import parse_group
from trmq.raft.membership import objection


def listed(names: str) -> str:
    return ";".join(f"n{name}-n{name}:{PORT}" for name in names)


async def start(made: Group, running: dict[str, Controller], host: str, names: str, **settings: str) -> None:
    """Start a node with the list of `names`, and give it time to call the others."""
    await start_controller(made.world, made.lab.nursery, host, tuple(f"n{one}" for one in names), running, **settings)
    await trio.sleep(0.2)


async def leader_of(running: dict[str, Controller]) -> str:
    await until(lambda: any(one.node.raft.settled for one in running.values()), 10)
    return next(name for name, one in running.items() if one.node.raft.settled)


@pytest.mark.slow
async def test_one_node_becomes_three_and_the_first_is_removed_while_brokers_serve(autojump_clock, seed):
    async with group("controller", 2, seed) as made, made.lab.connect() as mq:
        world, running, change = made.world, {}, mq.admin.elections.change_controllers

        master = await made.master()
        world.host("n1")
        with pytest.raises(RemoteRefused, match="start n1 with an empty data directory"):
            await change(listed("01"))
        for name, names in (("n1", "01"), ("n2", "012")):
            await start(made, running, name, names)
            await change(listed(names))
            await trio.sleep(0.3)
        await change(listed("012"))
        with pytest.raises(RemoteRefused, match="n0 is the leader"):
            await change(listed("12"))
        world.host("n0").crash("power", kept="none")
        await until(lambda: any(one.node.raft.settled for one in running.values()), 5)
        await start(made, running, "n0", "0")  # its file still has the first list, and the brokers know only this node
        await trio.sleep(2.5)
        assert running["n0"].node.raft.election.members == ("n0", "n1", "n2")
        assert await made.send(master, b"1") == [OK]
        await change(listed("12"))
        world.host("n0").crash()
        made.crash(master)
        await until(lambda: not made[made.others(master)[0]].is_slave, 1)


async def test_a_node_that_missed_a_change_follows_the_leader_that_it_added(autojump_clock, seed):
    async with group("none", 0, seed) as made, made.lab.connect() as mq:
        world, running = made.world, {}

        for name in ("n0", "n1", "n2"):
            await start(made, running, name, "012")
        await until(lambda: any(one.node.raft.settled for one in running.values()), 5)
        leader, behind, _ = sorted(running, key=lambda name: not running[name].node.raft.leading)
        await trio.sleep(0.3)
        backup = world.host(behind).disk.clone().crash("kill")
        await start(made, running, "n3", "0123")
        await mq.admin.elections.change_controllers(listed("0123"))
        await trio.sleep(0.5)
        world.host(behind).crash()
        world.host(behind).disk = backup
        assert running[leader].node.raft.election.transfer("n3", trio.current_time())
        await until(lambda: running["n3"].node.raft.settled, 1)
        await start(made, running, behind, "012")
        await until(lambda: "n3" in running[behind].node.raft.election.members, 2)
        assert running["n3"].node.raft.leading


async def test_a_new_node_copies_a_snapshot_whose_list_lacks_it(autojump_clock, seed, monkeypatch):
    monkeypatch.setattr(node, "COMPACT_AFTER", 2)
    async with group("none", 0, seed) as made, made.lab.connect() as mq:
        running = {}
        for names in ("0", "01", "012"):
            await start(made, running, f"n{names[-1]}", names)
            await mq.admin.elections.change_controllers(listed(names))
            await trio.sleep(1.5)
        made.world.host("n0").crash()
        await until(lambda: running["n1"].node.raft.settled or running["n2"].node.raft.settled, 5)


@pytest.mark.slow
async def test_brokers_find_the_next_leader_when_all_nodes_of_their_list_are_gone(autojump_clock, seed):
    async with group("controller", 2, seed) as made, made.lab.connect() as mq:
        world, running, change = made.world, {}, mq.admin.elections.change_controllers
        master = await made.master()
        for names in ("01", "012"):
            await start(made, running, f"n{names[-1]}", names)
            await change(listed(names))
            await trio.sleep(0.3)
        world.host("n0").crash()
        await until(lambda: any(one.node.raft.settled for one in running.values()), 5)
        await start_controller(world, made.lab.nursery, "n0")
        await trio.sleep(2.5)
        await change(listed("12"))
        world.host("n0").crash()
        leader, other = sorted(running, key=lambda name: not running[name].node.raft.leading)
        assert running[leader].node.raft.election.transfer(other, trio.current_time())
        await trio.sleep(2.5)
        made.crash(master)
        await until(lambda: not made[made.others(master)[0]].is_slave, 3)


async def test_a_node_of_three_does_not_start_alone(autojump_clock, seed):
    async with controllers(seed, 3) as rig:
        await rig.leader()
        await trio.sleep(0.3)
        rig.crash("n0")
        with trio.fail_after(5), pytest.RaisesGroup(pytest.RaisesExc(StoreMismatch, match="n0, n1, n2, but controllerDLegerPeers has n0:")):
            await Controller(rig.world.host("n0"), ControllerConfig()).run()
        await rig.start("n0")
        await until(lambda: rig.controllers["n0"].node.raft.election.leader is not None, 3)


@pytest.mark.parametrize(
    ("wanted", "answering", "said"),
    [
        (listed("01234"), "12", "exactly one"),
        (listed("013"), "12", "exactly one"),
        (listed("01") + ";n2-other:1", "12", "exactly one"),
        (listed("0123"), "1", "start or remove n2 first"),
        (listed("0124"), "12", "n4 has not contacted the leader"),
        (listed("01"), "2", "no majority would run: start n1"),
        (listed("01"), "1", None),
        (listed("0123"), "12", None),
    ],
)
def test_a_change_that_could_leave_no_running_majority_is_refused(wanted, answering, said):
    three = parse_group("g", listed("012"), "n0")
    found = objection(three, three.with_peers(wanted), [f"n{one}" for one in answering], ("n3", listed("0123")))
    assert found is None if said is None else said in found


async def test_a_removal_that_was_not_committed_is_undone_by_the_node_that_it_would_remove(autojump_clock, seed, caplog):
    async with controllers(seed, 3) as rig:
        old = await rig.leader()
        kept, removed = (name for name in rig.names if name != old)
        nodes = {name: rig.controllers[name].node for name in rig.names}
        await trio.sleep(1)
        for other in (kept, removed):
            rig.world.net.cut(old, other)
        with pytest.raises(node.NotLeader):
            await nodes[old].change_members(listed(sorted(name[1:] for name in (old, kept))))
        await until(lambda: nodes[kept].raft.settled or nodes[removed].raft.settled, 10)
        if nodes[kept].raft.leading:
            await nodes[kept].resign()
        await until(lambda: nodes[removed].raft.settled, 10)
        rig.world.net.heal()
        await until(lambda: nodes[old].raft.election.leader == removed and len(nodes[old].raft.election.members) == 3, 10)
        assert "have changed" not in caplog.text, "the operator must not write down a list that may be undone"


async def test_a_new_node_is_added_although_a_member_has_restarted_while_it_waited(autojump_clock, seed):
    async with group("none", 0, seed) as made, made.lab.connect() as mq:
        running, change = {}, mq.admin.elections.change_controllers

        await start(made, running, "n0", "0")
        await start(made, running, "n1", "01")
        await change(listed("01"))
        await trio.sleep(1)
        await start(made, running, "n2", "012")
        made.world.host("n0").crash()
        await start(made, running, "n0", "01")
        await leader_of(running)
        await trio.sleep(5)
        assert not running["n2"].node.raft.election.eligible
        await change(listed("012"))


@pytest.mark.parametrize("host", ["typo", "other"])
async def test_a_node_with_a_wrong_address_is_not_added(autojump_clock, seed, host):
    async with group("none", 0, seed) as made, made.lab.connect() as mq:
        running, wrong = {}, f"{listed('0')};n1-{host}:{PORT}"
        made.world.host("typo")
        await start_controller(made.world, made.lab.nursery, "other", controller_group="other")
        await start(made, running, "n0", "0")
        await start(made, running, "n1", "", controller_peers=wrong)
        with pytest.raises(ConfigError, match=f"n0 does not reach n1-{host}"):
            await running["n0"].node.change_members(wrong)
        await trio.sleep(5)
        assert running["n0"].node.raft.settled
        made.world.host("n1").crash()
        await start(made, running, "n1", "01")
        await mq.admin.elections.change_controllers(listed("01"))


async def test_all_nodes_move_after_a_change_and_change_again(autojump_clock, seed):
    async with group("none", 0, seed) as made, made.lab.connect() as mq:
        world, running, moved = made.world, {}, listed("012").replace("-n", "-m")
        for names in ("0", "01", "012"):
            await start(made, running, f"n{names[-1]}", names)
            await mq.admin.elections.change_controllers(listed(names))
        for one in "012":
            world.host(f"m{one}").disk = world.host(f"n{one}").disk.clone().crash("kill")
            world.host(f"n{one}").crash()
        running.clear()
        for one in "012":
            await start(made, running, f"m{one}", "", controller_peers=moved, controller_self_id=f"n{one}")
        await leader_of(running)
        await start(made, running, "n3", "", controller_peers=f"{moved};{listed('3')}")
        await mq.admin.elections.change_controllers(f"{moved};{listed('3')}")
        assert {one.node.peers.group.peers for one in running.values()} == {f"{moved};{listed('3')}"}


async def test_a_removed_id_returns_at_another_address(autojump_clock, seed):
    async with group("none", 0, seed) as made, made.lab.connect() as mq:
        running = {}
        for name in ("n0", "n1", "n2"):
            await start(made, running, name, "012")
        gone = max(running.keys() - {await leader_of(running)})
        await trio.sleep(0.5)
        await mq.admin.elections.change_controllers(listed("012".replace(gone[1], "")))
        made.world.host(gone).crash()
        peers = listed("012").replace(f"-{gone}", "-new")
        await start(made, running, "new", "", controller_peers=peers, controller_self_id=gone)
        await mq.admin.elections.change_controllers(peers)
        assert {one.node.peers.group.peers for one in running.values()} == {peers}


@pytest.mark.slow
@pytest.mark.parametrize("cut", [False, True])
async def test_any_node_may_die_as_soon_as_a_node_was_added(autojump_clock, seed, cut):
    async with group("none", 0, seed) as made, made.lab.connect() as mq:
        world, running, change = made.world, {}, mq.admin.elections.change_controllers
        for name in ("n0", "n1", "n2"):
            await start(made, running, name, "012")
        victim = min(running.keys() - {await leader_of(running)})
        await trio.sleep(1)
        if cut:
            world.host("n3")
            world.net.cut("n3", victim)
        await start(made, running, "n3", "0123")
        for _ in range(2 * cut):
            with pytest.raises(RemoteRefused, match=f"n3 could not vote, because it has not heard from {victim}"):
                await change(listed("0123"))
        world.net.heal()
        await trio.sleep(3 * cut)
        await change(listed("0123"))
        world.host(victim).crash()
        del running[victim]
        await trio.sleep(5)
        await leader_of(running)


@pytest.mark.parametrize("victim_leads", [False, True])
async def test_a_node_may_die_while_a_node_is_being_added(autojump_clock, seed, victim_leads):
    async with controllers(seed, 3) as rig:
        leader = await rig.leader()
        follower, witness = (name for name in rig.names if name != leader)
        victim = leader if victim_leads else follower
        await trio.sleep(1)
        await start_controller(rig.world, rig.nursery, "n3", (*rig.names, "n3"), rig.controllers)
        await trio.sleep(1)
        rig.world.net.cut("n3", victim)
        assert rig.controllers[leader].node.raft.change_members(listed("0123").split(";"))
        await until(lambda: "n3" in rig.controllers[witness].node.raft.election.members, 2)
        rig.crash(victim)
        await trio.sleep(5)
        assert await rig.leader() != victim


async def test_a_node_that_has_not_heard_from_all_does_not_raise_the_majority(autojump_clock, seed):
    async with controllers(seed, 3) as rig:
        leader = await rig.leader()
        victim = min(set(rig.names) - {leader})
        await trio.sleep(1)
        rig.world.host("n3")
        rig.world.net.cut("n3", victim)
        await start_controller(rig.world, rig.nursery, "n3", (*rig.names, "n3"))
        await trio.sleep(1)
        with suppress(ConfigError, node.CannotVoteYet):
            await rig.controllers[leader].node.change_members(listed("0123"))
        rig.crash(victim)
        await trio.sleep(5)
        assert await rig.leader() == leader


@pytest.mark.parametrize("starts_while_cut_off", [0, 2])
async def test_a_node_whose_file_has_the_list_of_an_undone_change_follows_the_leader(autojump_clock, seed, caplog, starts_while_cut_off):
    async with controllers(seed, 3) as rig:
        old = await rig.leader()
        kept, removed = (name for name in rig.names if name != old)
        await trio.sleep(1)
        for other in (kept, removed):
            rig.world.net.cut(old, other)
        with pytest.raises(node.NotLeader):
            await rig.controllers[old].node.change_members(listed(sorted(name[1:] for name in (old, kept))))
        rig.crash(old)
        leader = await rig.leader()
        for _ in range(starts_while_cut_off):
            await start_controller(rig.world, rig.nursery, old, tuple(sorted((old, kept))), rig.controllers)
            rig.crash(old)
        rig.world.net.heal()
        await start_controller(rig.world, rig.nursery, old, tuple(sorted((old, kept))), rig.controllers)
        await trio.sleep(10)
        answering = set(rig.controllers[leader].node.raft.election.answering(trio.current_time()))
        assert old in answering
        assert rig.controllers[old].node.raft.election.members == rig.names
        assert f"set controllerDLegerPeers={listed('012')} in" in caplog.text
        rig.crash(kept)  # the majority now needs the node that the file lacks
        await trio.sleep(5)
        await rig.leader()


async def test_a_node_whose_file_has_the_list_of_an_undone_addition_follows_the_leader(autojump_clock, seed):
    async with controllers(seed, 3) as rig:
        old = await rig.leader()
        await trio.sleep(1)
        rig.world.host("n3")
        for other in sorted(set(rig.names) - {old}):
            rig.world.net.cut(old, other)
        assert rig.controllers[old].node.raft.change_members(listed("0123").split(";"))
        await trio.sleep(1)
        rig.crash(old)
        leader = await rig.leader()
        rig.world.net.heal()
        await start_controller(rig.world, rig.nursery, old, (*rig.names, "n3"), rig.controllers)
        await trio.sleep(10)
        assert old in rig.controllers[leader].node.raft.election.answering(trio.current_time())
        assert rig.controllers[old].node.raft.election.members == rig.names


async def add_an_id_again_elsewhere(rig):
    """Returns the leader, the node whose file is now outdated, the id that was added again, and the new list."""
    leader = await rig.leader()
    kept, moved = (name for name in rig.names if name != leader)
    change = rig.controllers[leader].node.change_members
    await trio.sleep(1)
    await change(listed(sorted(name[1:] for name in (leader, kept))))
    rig.crash(moved)
    peers = listed("012").replace(f"-{moved}:", "-elsewhere:")
    await start_controller(rig.world, rig.nursery, "elsewhere", running=rig.controllers, controller_peers=peers, controller_self_id=moved)
    await change(peers)
    await trio.sleep(1)
    return leader, kept, moved, peers


@pytest.mark.parametrize("restarts", [1, 3])
async def test_a_node_with_an_older_file_finds_an_id_that_was_added_again_elsewhere(autojump_clock, caplog, restarts, seed):
    async with controllers(seed, 3) as rig:
        leader, kept, moved, peers = await add_an_id_again_elsewhere(rig)
        for _ in range(restarts):
            caplog.clear()
            rig.crash(kept)
            await rig.start(kept)
            await trio.sleep(5)
        assert rig.controllers[kept].node.peers.group.peers == peers
        assert f"set controllerDLegerPeers={peers}" in caplog.text
        rig.crash(leader)  # the majority now needs both other nodes
        assert await rig.leader() in (kept, moved)


async def test_an_edited_address_stays_while_another_node_still_has_the_former_one(autojump_clock, seed):
    """If a node took the log's address from another node's old file, the two would pass it back and forth in a rolling restart."""
    async with controllers(seed, 3) as rig:
        _, kept, _, peers = await add_an_id_again_elsewhere(rig)
        edited = peers.replace("-elsewhere:", "-third:")
        for _ in range(3):
            rig.crash(kept)
            await start_controller(rig.world, rig.nursery, kept, running=rig.controllers, controller_peers=edited)
            await trio.sleep(5)
            assert rig.controllers[kept].node.peers.group.peers == edited


async def test_the_former_machine_of_a_node_that_has_moved_back_is_ignored(autojump_clock, seed):
    """That machine's Raft log is outdated, so its vote must not count, although the other node's log has its address."""
    async with controllers(seed, 3) as rig:
        _, kept, moved, peers = await add_an_id_again_elsewhere(rig)
        rig.world.host("elsewhere").crash()
        for name in rig.names:
            rig.crash(name)
        await rig.start(kept)
        await start_controller(
            rig.world, rig.nursery, "elsewhere", running=rig.controllers, controller_peers=peers, controller_self_id=moved
        )
        await trio.sleep(20)
        assert rig.controllers[kept].node.peers.group.peers == listed("012")
        assert not any(one.node.raft.settled for one in rig.controllers.values())


async def test_all_nodes_return_to_the_list_of_their_last_start_after_an_id_was_added_again_elsewhere(autojump_clock, seed):
    """The files of the two other nodes look unedited. Their addresses must still win over the saved ones, or they would miss the node."""
    async with controllers(seed, 3) as rig:
        leader, kept, moved, _ = await add_an_id_again_elsewhere(rig)
        rig.crash(leader)  # the election writes to the other node's log file, which saves the new address
        await trio.sleep(5)
        rig.world.host(moved).disk = rig.world.host("elsewhere").disk.clone().crash("kill")
        rig.world.host("elsewhere").crash()
        rig.crash(kept)
        for name in rig.names:
            await rig.start(name)
        await trio.sleep(5)
        assert {one.node.peers.group.peers for one in rig.controllers.values()} == {listed("012")}
        rig.crash(kept)  # the majority now needs the node that has moved back
        await trio.sleep(5)
        await rig.leader()
