"""Voters are added, removed and moved while their group runs."""

from __future__ import annotations

import json
import random
from contextlib import suppress

import pytest
import trio

from simulated.client.lab import SMALL
from simulated.failover.group import OK, Group, group, until
from trmq.broker.membership.failover.vote import PATH, open_port
from trmq.broker.service import Broker
from trmq.config import BrokerConfig
from trmq.errors import ConfigError, RemoteRefused, StoreMismatch, TrmqError
from trmq.runtime.durable_file import replace_file


def masters(made: Group) -> list[str]:
    return [name for name, broker in made.lab.brokers.items() if not broker.is_slave]


async def change(made: Group, peers: str) -> None:
    await until(lambda: bool(masters(made)), 60)
    address = made.lab.address(masters(made)[0])
    async with made.lab.connect() as mq:
        await mq.admin.elections.change_voters(address, peers)


async def add(made: Group, names: str) -> None:
    """The last name is the new voter."""
    await made.start(names[-1], dleger_peers=made.listed(names))
    await change(made, made.listed(names))


async def refused(made: Group, name: str, peers: str, why: str = "belongs to a group of") -> None:
    config = BrokerConfig(**(SMALL | {"broker_name": "a"} | made.keys(name) | {"dleger_peers": peers}))
    host = made.world.host(f"broker-{name}")
    with trio.fail_after(10), pytest.raises(StoreMismatch, match=why):
        await Broker(host, config).run()
    host.crash()


async def start_elsewhere(made: Group, name: str, *, with_store: bool) -> str:
    """Only its own settings have the new address. Returns the new machine's name."""
    old, new = made.world.host(f"broker-{name}"), made.world.host(f"broker-{name}b")
    if with_store:
        new.disk = old.disk.clone().crash("kill")
    await made.start(f"{name}b", dleger_self_id=f"n{name}", dleger_peers=made.peers.replace(f"{old.ip}:", f"{new.ip}:"))
    return f"{name}b"


async def test_one_voter_becomes_three_without_an_election_and_old_settings_do_not_undo_it(autojump_clock, seed):
    async with group("vote", 1, seed) as made:
        assert await made.send("0", b"1") == [OK]
        assignment = made["0"].failover.assignment
        await add(made, "01")
        await add(made, "012")
        assert (made["0"].failover.assignment, assignment.rule.quorum.size) == (assignment, 2)
        await trio.sleep(2)
        for name in "012":
            made.crash(name)
        await made.start("0")
        await trio.sleep(5)
        assert masters(made) == []
        await made.start("2", dleger_peers=made.listed("012"))
        assert await made.read(await made.master()) == [b"1"]


@pytest.mark.slow
async def test_a_broker_that_is_not_added_yet_copies_but_does_not_count(autojump_clock, seed):
    async with group("vote", 3, seed) as made:
        master = await made.master()
        await made.start("3", dleger_peers=made.listed("0123"))
        assert await made.send(master, b"1") == [OK]
        await made.settled()
        for name in made.others(master):
            made.crash(name)
        await trio.sleep(0.1)
        assert await made.send(master, b"2") != [OK]
        await trio.sleep(5)
        assert (masters(made), await made.read("3")) == ([], [b"1"])


@pytest.mark.slow
async def test_removed_voters_that_are_a_majority_of_their_old_list_elect_nobody(autojump_clock, seed):
    async with group("vote", 3, seed) as made:
        names = master = await made.master()
        first, second = made.others(master)
        made.crash(first)
        await change(made, made.listed(names + second))
        await add(made, names + second + "3")
        made.crash(second)
        await change(made, made.listed(names + "3"))
        assert await made.send(master, b"1") == [OK]
        assignment = made[master].failover.assignment
        for name in first, second:
            made.cut(name, f"broker-{master}", "broker-3")
            await made.start(name)
        await trio.sleep(10)
        assert masters(made) == [master]
        made.world.net.heal()
        await made.settled()
        assert (made[master].failover.assignment, await made.read(first)) == (assignment, [b"1"])


@pytest.mark.slow
async def test_a_wiped_voter_with_old_settings_learns_the_present_voters(autojump_clock, seed):
    async with group("vote", 3, seed) as made:
        master = await made.master()
        gone, wiped = made.others(master)
        await add(made, "0123")
        await change(made, made.listed(master + wiped + "3"))
        made.crash(gone)
        made.crash(wiped, "disk")
        await made.start(wiped)
        await made.settled()
        made.crash(master)
        assert await made.send(await made.master(), b"1") == [OK]


@pytest.mark.slow
async def test_a_change_that_is_unsafe_or_mistyped_is_refused_and_changes_nothing(autojump_clock):
    async with group("vote") as made:
        master = await made.master()
        dead, alive = made.others(master)

        async def refuses(peers: str, why: str) -> None:
            with pytest.raises(RemoteRefused, match=why):
                await change(made, peers)
            assert made[master].failover.voters == made.peers

        await refuses("n3", "write id-host:port")
        await refuses(made.peers + ";x-h:1", "such as n0")
        await refuses(made.listed("01234"), "exactly one")
        await refuses(made.listed(dead + alive), "is the master")
        await refuses(made.listed("0123"), "n3 has not contacted the leader yet")
        made.world.host("broker-3")
        await made.start("3", dleger_peers=made.listed("0123"), mapped_file_size_commit_log=1 << 15)
        await refuses(made.listed("0123"), "n3 has not copied the log")
        made.crash(dead)
        await trio.sleep(2)
        await refuses(made.listed(master + dead), "no majority would run")
        await refuses(made.listed("0123"), f"start or remove n{dead}")


@pytest.mark.slow
async def test_all_voters_move_one_by_one_and_find_each_other_after_a_restart(autojump_clock, seed):
    async with group("vote", 3, seed) as made:
        for name in "012":
            await made.settled()
            made.crash(name)
            await start_elsewhere(made, name, with_store=True)
            assert await made.send(await made.master(), name.encode()) == [OK]
        await made.settled()
        for name in "012":
            made.crash(f"{name}b")
        for name in "02":
            await start_elsewhere(made, name, with_store=False)
        assert await made.read(await made.master()) == [b"0", b"1", b"2"]


@pytest.mark.slow
async def test_all_voters_move_at_once_with_new_settings(autojump_clock, seed):
    async with group("vote", 3, seed) as made:
        assert await made.send(await made.master(), b"1") == [OK]
        for name in "012":
            made.crash(name)
        for name in "012":
            await made.start(name, dleger_peers=made.peers.replace(":40911", ":40999"))
        assert await made.read(await made.master()) == [b"1"]


@pytest.mark.slow
@pytest.mark.parametrize("with_store", [False, True])
async def test_the_former_machine_of_a_voter_does_not_elect_with_a_lagging_one(autojump_clock, seed, with_store):
    async with group("vote", 3, seed) as made:
        master = await made.master()
        replaced, lagging = made.others(master)
        made.crash(replaced)
        successor = await start_elsewhere(made, replaced, with_store=with_store)
        await trio.sleep(4)
        made.crash(lagging)
        assert await made.send(master, b"1") == [OK]
        made.crash(master)
        made.crash(successor)
        await made.start(lagging)
        await refused(made, replaced, made.peers, "another data directory has become the voter")
        await made.start(master)
        assert await made.read(await made.master()) == [b"1"]


@pytest.mark.slow
async def test_a_store_that_was_only_out_of_reach_returns_like_a_wiped_one(autojump_clock, seed):
    async with group("vote", 3, seed) as made:
        master = await made.master()
        name, lagging = made.others(master)
        await made.settled()
        unmounted = made[name].host.disk.clone().crash("kill")
        made.crash(name, "disk")
        await made.start(name)
        await made.settled()
        made.crash(lagging)
        assert await made.send(master, b"1") == [OK]
        made.crash(master)
        made.crash(name)
        made.world.host(f"broker-{name}").disk = unmounted
        for one in name, lagging, master:
            await made.start(one)
            await trio.sleep(5)
        await made.settled()
        made.crash(master)
        assert await made.read(await made.master()) == [b"1"]


@pytest.mark.slow
async def test_edited_settings_do_not_let_two_lagging_voters_elect(autojump_clock, seed):
    async with group("vote", 5, seed) as made:
        master = await made.master()
        lagging = "".join(made.others(master)[:2])
        for name in lagging:
            made.crash(name)
        assert await made.send(master, b"1") == [OK]
        for name in list(made.lab.brokers):
            made.crash(name)
        await refused(made, lagging[0], made.listed(lagging[0]))
        for name in lagging + master:
            await made.start(name, dleger_peers=made.listed(lagging + master))
            await trio.sleep(3)
        assert await made.read(await made.master()) == [b"1"]
        await until(lambda: made[master].failover.voters == made.listed(lagging + master), 5)


async def restart_with(made: Group, names: str, **config: str) -> None:
    for name in list(made.lab.brokers):
        made.crash(name)
    for name in names:
        await made.start(name, dleger_peers=made.listed(names), **config)
    await trio.sleep(6)


@pytest.mark.slow
async def test_an_edit_of_all_lists_changes_the_voters(autojump_clock, seed):
    async with group("vote", 3, seed) as made:
        assert await made.send(await made.master(), b"1") == [OK]
        for names in "01234", "012", "013", "034":
            await restart_with(made, names)
            assert {made[name].failover.voters for name in names} == {made.listed(names)}
        made.crash("0")
        assert await made.read(await made.master()) == [b"1"]


@pytest.mark.slow
async def test_a_voter_refuses_the_next_list_until_the_last_one_counts(autojump_clock, seed):
    async with group("vote", 3, seed) as made:
        await made.settled()
        await restart_with(made, "013", broker_ip2="10.9.9.9")  # no slave reaches a master
        made.crash("0")
        await refused(made, "0", made.listed("034"))


@pytest.mark.slow
async def test_settings_that_have_followed_only_the_first_of_two_changes_do_not_undo_the_second(autojump_clock, seed):
    async with group("vote", 3, seed) as made:
        await add(made, "0123")
        await add(made, "01234")
        await trio.sleep(1)
        await restart_with(made, "0123")
        assert made[await made.master()].failover.voters == made.listed("01234")


@pytest.mark.slow
async def test_no_epoch_is_used_again_after_voters_were_removed(autojump_clock, seed):
    """Only the removed master has a record of its epoch, because no slave reaches it."""
    async with group("vote", 3, seed, broker_ip2="10.9.9.9") as made:
        await until(lambda: any(broker.store.max_phy for broker in made.lab.brokers.values()), 3)
        old = next(name for name in made.names if made[name].store.max_phy)
        epoch = made[old].failover.epochs.last_number
        for name in made.names:
            made.crash(name)
        made.peers, made.config = ";".join(made.peers.split(";")[int(name)] for name in made.others(old)), {}
        for name in made.others(old):
            await made.start(name)
        assert made[await made.master()].failover.epochs.last_number > epoch


@pytest.mark.slow
async def test_removed_voters_that_return_do_not_elect_with_a_lagging_one(autojump_clock):
    async with group("vote", 5) as made:
        await made.settled()
        for name in made.names:
            made.crash(name)
        long, made.peers = made.peers, ";".join(made.peers.split(";")[:3])
        for name in "012":
            await made.start(name)
        await made.settled()
        made.crash("2")
        assert await made.send(await made.master(), b"1") == [OK]
        for name in "01":
            made.crash(name)
        made.peers = long
        for name in "23401":
            await made.start(name)
            await trio.sleep(1.5)
        assert await made.read(await made.master()) == [b"1"]


@pytest.mark.slow
async def test_a_store_that_was_forced_to_serve_alone_returns_only_empty(autojump_clock, seed):
    """The others use its epoch too, at the same offset."""
    async with group("vote", 3, seed) as made:
        await made.settled()
        for name in made.names:
            made.crash(name)
        made.world.host("broker-0").disk.remove(PATH)
        await made.start("0", dleger_peers=made.listed("0"))
        await until(lambda: not made["0"].is_slave, 5)
        assert await made.send("0", b"alone") == [OK]
        made.crash("0")
        for name in "12":
            await made.start(name)
        assert await made.send(await made.master(), b"1") == [OK]
        await refused(made, "0", made.peers)
        made.world.host("broker-0").crash("disk")
        await made.start("0")
        await made.settled()
        assert await made.read("0") == [b"1"]


@pytest.mark.slow
async def test_a_wrong_address_does_not_mix_two_groups_with_one_name(autojump_clock, seed, caplog):
    async with group("vote", 3, seed) as made:
        assignment = made[master := await made.master()].failover.assignment
        theirs = ";".join(f"n{name}-{made.world.host(f'broker-x{name}').ip}:40911" for name in "012")
        keys = {"broker_name": "b", "dleger_group": "a"}
        for name in "012":
            await made.start(f"x{name}", dleger_self_id=f"n{name}", dleger_peers=theirs, **keys)
        for name in "012":
            made.crash(f"x{name}")
        await made.start("x0", dleger_self_id="n0", dleger_peers=f"{theirs.split(';')[0]};{made.listed('12')}", **keys)
        await trio.sleep(5)
        assert (made[master].failover.assignment, made[master].failover.voters) == (assignment, made.peers)
        assert "belongs to another group" in caplog.text


async def test_a_majority_with_the_files_of_an_older_version_elects_and_changes_its_voters(autojump_clock, seed):
    async with group("vote", 3, seed) as made:
        await made.settled()
        for name in "012":
            made.crash(name)
        for name in "01":
            disk = made.world.host(f"broker-{name}").disk
            older = {key: json.loads(disk.peek(PATH)).get(key) for key in ("group", "member", "vote", "members", "former")}
            await replace_file(disk, PATH, json.dumps(older).encode())
            await made.start(name)
        master = await made.master()
        await change(made, made.listed("01"))
        assert await made.send(master, b"1") == [OK]


@pytest.mark.parametrize(
    ("entry", "bind", "opened"),
    [
        ("192.0.2.9", "0.0.0.0", ["0.0.0.0"]),
        ("192.0.2.1", "0.0.0.0", ["192.0.2.1"]),
        ("name", "0.0.0.0", ["0.0.0.0"]),
        ("name", "192.0.2.1", ["192.0.2.1", "name"]),
        ("gateway", "192.0.2.1", ["192.0.2.1"]),
        ("localhost", "0.0.0.0", ["localhost"]),
        ("name", "127.0.0.1", ["name"]),
    ],
)
async def test_the_port_opens_where_the_others_reach_it(entry, bind, opened):
    async def listen(host: str) -> None:
        if host in ("192.0.2.9", "gateway"):
            raise ConfigError("not an address of this machine")
        found.append(host)

    found: list[str] = []
    await open_port(listen, entry, bind)
    assert found == opened


@pytest.mark.slow
@pytest.mark.parametrize("run", range(2))
async def test_random_faults_during_changes_lose_no_message(autojump_clock, seed, run):
    """Each broker keeps its first settings."""
    print("seed", seed + run)
    dice, acknowledged, lists = random.Random(seed + run), set(), set()

    async def start(name: str) -> None:
        await made.start(name, dleger_peers=made.listed("012" if name in "012" else "012" + name))

    async def send_for_ever() -> None:
        while True:
            await trio.sleep(0.2)
            for name in masters(made)[:1]:
                with suppress(TrmqError), trio.move_on_after(1):
                    if await made.send(name, body := b"<%f>" % trio.current_time()) == [OK]:
                        acknowledged.add(body)

    async def change_one(master: str) -> None:
        voters = {entry[1] for entry in made[master].failover.voters.split(";")}
        lists.add(frozenset(voters))
        with suppress(TrmqError), trio.move_on_after(3):
            await change(made, made.listed("".join(voters ^ {dice.choice(made.others(master))})))

    async with group("vote", 5, seed + run, start=False, flush_disk_type="SYNC_FLUSH") as made:
        for name in made.names:
            await start(name)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_for_ever)
            for _ in range(14):
                await until(lambda: len(masters(made)) == 1, 30)
                nursery.start_soon(change_one, master := masters(made)[0])
                await trio.sleep(dice.uniform(0.01, 0.7))
                for name in sorted({dice.choice([master, *made.names]), dice.choice([master, master, *made.names])}):
                    made.cut(name) if dice.random() < 0.4 else made.crash(name, dice.choice(["kill", "power"]))
                await trio.sleep(dice.uniform(0, 3))
                made.world.net.heal()
                for name in sorted(set(made.names) - set(made.lab.brokers)):
                    await start(name)
                await trio.sleep(3)
            nursery.cancel_scope.cancel()
        await made.settled()
        assert (len(lists) > 1, len(acknowledged) > 50) == (True, True)
        assert {body for body in acknowledged if body not in made.log("0")} == set()
        assert len({broker.failover.voters for broker in made.lab.brokers.values()}) == 1


async def test_the_last_voter_logs_that_the_majority_is_missing(autojump_clock, seed, caplog):
    async with group("vote", 3, seed) as made:
        master = await made.master()
        await made.settled()
        caplog.clear()
        for name in (master, made.others(master)[0]):
            made.crash(name)
        await trio.sleep(10)
        assert "no majority of dLegerPeers" in caplog.text
