"""The vote of a group with a standby site: planned and forced switches, fencing among voters, and consent."""

import random

import pytest
import trio

from simulated.failover.group import OK, group, until
from trmq.common.generations import next_generation
from trmq.errors import ConfigError


def ids(names):
    return tuple(f"n{name}" for name in sorted(names))


def sites(made, name):
    return made[name].failover.sites


def masters(made):
    return [name for name, broker in made.lab.brokers.items() if broker.failover.assignment.rule is not None]


async def led_by(made, names, among=None):
    """The master, once the running brokers, or those of `among`, have these voters."""

    def found():
        asked = among or made.lab.brokers
        states = [sites(made, name).state() for name in asked]
        agreed = all(tuple(state.voters) == ids(names) and not state.goal for state in states)
        return agreed and next((name for name in masters(made) if name in asked and made[name].failover.assignment.rule.committed), None)

    await until(found, 60)
    return found()


async def with_one_message(made):
    await trio.sleep(3)
    assert await made.send(await led_by(made, "012"), b"1") == [OK]
    await made.settled()


async def lose(made, names, how="kill"):
    for name in names:
        made.crash(name, how)
    await trio.sleep(3)


async def start(made, names):
    for name in names:
        await made.start(name)


@pytest.mark.parametrize("preferred", ["", "n0"])
async def test_a_switch_and_its_way_back_keep_the_log_and_survive_a_restart_with_the_same_settings(autojump_clock, seed, preferred):
    async with group("vote", 3, seed, standbys=3, preferred_leader_id=preferred) as made:
        await with_one_message(made)
        for former, new in (("012", "345"), ("345", "012")):
            await sites(made, await led_by(made, former)).begin(ids(new))
            assert await made.send(await led_by(made, new), new.encode()) == [OK]
            await made.settled()
            await lose(made, "012345")
            await start(made, "012345")
            await trio.sleep(10)
            assert [name for name in "012345" if made[name].failover.is_standby] == list(former)
        assert await made.read(await led_by(made, "012")) == [b"1", b"345", b"012"]


@pytest.mark.parametrize("voters_at_the_crash", [3, 4, 5, 6])
async def test_the_next_master_finishes_a_switch(autojump_clock, seed, voters_at_the_crash):
    async with group("vote", 3, seed, standbys=3) as made:
        await with_one_message(made)
        master = await led_by(made, "012")
        await sites(made, master).begin(ids("345"))
        await until(lambda: len(sites(made, master).state().voters) >= voters_at_the_crash, 10)
        made.crash(master)
        assert await made.read(await led_by(made, "345")) == [b"1"]


async def test_a_switch_that_waits_for_a_dead_standby_says_so_and_can_turn_back(autojump_clock, seed):
    async with group("vote", 3, seed, standbys=3) as made:
        await with_one_message(made)
        master = await led_by(made, "012")
        await sites(made, master).begin(ids("345"))
        await lose(made, "5")
        assert "n5 does not answer" in sites(made, master).state().obstacle
        assert await made.send(master, b"2") == [OK]
        await sites(made, master).begin(ids("012"))
        assert await led_by(made, "012") == master


async def test_force_is_refused_while_a_master_is_heard(autojump_clock, seed):
    async with group("vote", 3, seed, standbys=1) as made:
        await with_one_message(made)
        with pytest.raises(ConfigError, match="answers: switch without --force"):
            await sites(made, "3").force(ids("3"), 0)


async def test_the_best_log_of_a_forced_list_wins_although_a_majority_lacks_it(autojump_clock, seed):
    async with group("vote", 3, seed, standbys=3) as made:
        await with_one_message(made)
        await lose(made, "34")
        assert await made.send(await led_by(made, "012"), b"2") == [OK]
        await made.settled()
        await lose(made, "0125")
        await start(made, "34")
        await sites(made, "3").force(ids("345"), 0)
        await trio.sleep(10)
        assert not masters(made)
        await made.start("5")
        assert await made.read(await led_by(made, "345")) == [b"1", b"2"]
        assert not made["5"].failover.assignment.intact


@pytest.mark.parametrize("how", ["kill", "disk"])
async def test_the_old_site_returns_as_the_standby_without_an_election_of_its_own(autojump_clock, seed, how):
    async with group("vote", 3, seed, standbys=3) as made:
        await with_one_message(made)
        await lose(made, "012", how)
        await sites(made, "4").force(ids("345"), 0)
        assert await made.send(await led_by(made, "345"), b"2") == [OK]
        await start(made, "012")
        await made.settled()
        assert [(made[name].failover.is_standby, made[name].failover.elections) for name in "012"] == [(True, 1)] * 3
        await sites(made, await led_by(made, "345")).begin(ids("012"))
        assert await made.read(await led_by(made, "012")) == [b"1", b"2"]


async def test_one_surviving_voter_goes_on_alone_and_takes_the_others_back(autojump_clock, seed):
    async with group("vote", 3, seed) as made:
        await with_one_message(made)
        await lose(made, "12")
        await sites(made, "0").force(ids("0"), 0)
        assert await made.send(await led_by(made, "0"), b"2") == [OK]
        await start(made, "12")
        await made.settled()
        await sites(made, "0").begin(ids("012"))
        assert await made.read(await led_by(made, "012")) == [b"1", b"2"]


async def test_a_voter_that_was_forced_and_died_unheard_does_not_take_the_group_from_the_other_site(autojump_clock, seed):
    async with group("vote", 3, seed, standbys=1) as made:
        await with_one_message(made)
        made.cut("0")
        await lose(made, "12")
        await sites(made, "0").force(ids("0"), 0)
        await lose(made, "0")
        await sites(made, "3").force(ids("3"), 0)
        assert await made.send(await led_by(made, "3"), b"2") == [OK]
        made.world.net.heal()
        await made.start("0")
        assert await made.read(await led_by(made, "3")) == [b"1", b"2"]


@pytest.mark.parametrize(("wiped", "standbys", "forced"), [("12", 0, "012"), ("012", 1, "3")])
async def test_an_empty_majority_elects_nobody_before_the_consent(autojump_clock, seed, wiped, standbys, forced):
    async with group("vote", 3, seed, standbys=standbys) as made:
        await with_one_message(made)
        await lose(made, wiped, "disk")
        await start(made, wiped)
        await trio.sleep(15)
        assert not masters(made)
        assert "acknowledged messages may be lost" in sites(made, "1").state().problem
        await sites(made, forced[0]).force(ids(forced), 0)
        assert await made.read(await led_by(made, forced)) == [b"1"]
        await made.settled()
        assert not sites(made, "1").state().empty_majority


async def test_the_only_voter_that_returns_empty_asks_the_retired_ones(autojump_clock, seed):
    async with group("vote", 3, seed) as made:
        await with_one_message(made)
        await sites(made, await led_by(made, "012")).begin(ids("0"))
        await led_by(made, "0")
        await lose(made, "0", "disk")
        await lose(made, "2", "disk")
        await made.start("0")
        await trio.sleep(5)
        assert "n2 (a former voter may have the log): start" in sites(made, "0").state().problem
        await made.start("2")
        await trio.sleep(10)
        assert (masters(made), sites(made, "0").state().empty_majority) == ([], ["n0"])


def test_no_two_brokers_of_a_group_begin_the_same_generation(seed):
    dice = random.Random(seed)
    for _ in range(200):
        numbers = dice.sample(range(40), 8)
        known = {number: dice.randrange(20) for number in numbers}
        begun = {number: next_generation(known[number], number, numbers) for number in numbers}
        assert len(set(begun.values())) == len(numbers)
        assert all(begun[number] > known[number] for number in numbers)
