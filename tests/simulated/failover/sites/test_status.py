"""What `trmq ha status` and the console say about standbys, switches and fenced brokers."""

from __future__ import annotations

import attrs
import pytest
import trio

from simulated.failover.group import group
from trmq.cli.tools.ha import show_groups
from trmq.client.admin import BrokerInfo
from trmq.cluster_ops.survey.cluster import survey
from trmq.cluster_ops.survey.replication import describe
from trmq.cluster_ops.survey.reports import BrokerReport
from trmq.console.picture import Picture
from trmq.console.watcher import Watcher
from trmq.wire.bodies.sites import SiteState

MAIN, OTHER = ["n0", "n1", "n2"], ["n3", "n4", "n5"]


def peers(members):
    return ";".join(f"{member}-{member}:40911" for member in members)


def reports(members, voters=MAIN, master="n0", declared=OTHER, **state) -> list[BrokerReport]:
    """As Apache's name server lists these brokers: without a mark for standbys."""
    others = sorted({*MAIN, *OTHER} - set(voters))
    state = {"voters": voters, "master": master, "standbys": others, "expected_standbys": others if declared else []} | state
    config = {"enableDLegerCommitLog": "true", "dLegerPeers": peers(voters), "standbyPeers": peers(declared)}
    return [
        BrokerReport(
            BrokerInfo("C", "a", 0 if member == master else int(member[1:]) + 1, f"{member}:1"),
            runtime={"haState": "master" if member == master else "following" if master else "not following"},
            config=config | {"dLegerSelfId": member, "brokerRole": "SYNC_MASTER" if member == master else "SLAVE"},
            site=SiteState(member=member, **state),
        )
        for member in members
    ]


def status(answers, generation=0):
    (found,) = describe(answers, 0, generations={"a": generation})
    return found


def findings(found):
    return found["problems"], found.get("warnings", [])


def states(found):
    return {standby["member"]: standby["state"] for standby in found["sites"]["standbys"]}


@pytest.mark.slow
async def test_healthy_standbys_pass_the_strict_check_before_and_after_a_switch(autojump_clock):
    async with group("vote", standbys=3) as made, made.lab.connect() as mq:
        await made.master()
        await trio.sleep(3)
        (before,) = await survey(mq, "a")
        await mq.admin.sites.switch("a", OTHER)
        await trio.sleep(5)
        (after,) = await survey(mq, "a")
        for found, standbys in ((before, OTHER), (after, MAIN)):
            assert findings(found) == ([], [])
            assert states(found) == dict.fromkeys(standbys, "following")
            assert found["members"][0]["in_sync_slaves"] == 2
        made.crash("0")
        await trio.sleep(3)
        (found,) = await survey(mq, "a")
        assert (found["problems"], len(found["warnings"]), states(found)["n0"]) == ([], 1, "missing")


@pytest.mark.slow
async def test_a_group_with_only_standbys_is_not_taken_for_down(autojump_clock):
    async with group("vote", standbys=3) as made, made.lab.connect() as mq:
        await made.master()
        await made.settled()
        for name in made.names:
            made.crash(name)
        await trio.sleep(5)
        watcher = Watcher(mq, int)
        await watcher._sample_brokers()
        for (found,) in (await survey(mq, "a"), watcher.picture.groups):
            assert [member["standby"] for member in found["members"]] == [True] * 3
            assert "`trmq ha switch n3,n4,n5 -b a --force`" in found["problems"][-1]


def test_a_standby_that_is_silent_or_far_behind_is_only_a_warning(capsys):
    silent = BrokerReport(BrokerInfo("C", "a", 6, "n5:1"), error="no answer")
    found = status([*reports([*MAIN, "n3", "n4"], behind_s={"n3": 0.2, "n4": 95.0}), silent])
    assert states(found) == {"n3": "following", "n4": "far behind", "n5": "missing"}
    assert (found["problems"], len(found["warnings"])) == ([], 2)
    show_groups([found])
    table = capsys.readouterr().out
    assert (table.count("STANDBY"), table.count("95.0 s")) == (3, 1)


def test_standbys_that_only_the_master_reaches_are_not_missing():
    assert findings(status(reports(MAIN, connected_standbys=OTHER))) == ([], [])


def test_retired_voters_may_be_gone_for_good():
    silent = BrokerReport(BrokerInfo("C", "a", 2, "n1:1"), error="no answer")
    assert findings(status([*reports(["n0"], voters=["n0"], declared=[], generation=16), silent])) == ([], [])


def test_voters_with_a_standby_site_may_share_a_zone():
    answers = [attrs.evolve(one, runtime={**one.runtime, "trmqZone": "east"}) for one in reports(MAIN + OTHER)]
    assert findings(status(answers)) == ([], [])


def test_different_standby_peers_are_a_warning():
    (warning,) = status(reports(["n0", "n1", *OTHER]) + reports(["n2"], declared=[]))["warnings"]
    assert "none at n2:1" in warning


def test_an_unfinished_switch_is_one_problem_although_the_lists_differ():
    ahead = reports(["n0"], voters=[*MAIN, "n3"], goal=OTHER, obstacle="n4 has not copied the log yet")
    (problem,) = status(reports(["n1", "n2", *OTHER], goal=OTHER) + ahead)["problems"]
    assert problem == "the switch to n3, n4, n5 is not finished: n4 has not copied the log yet"


def test_brokers_of_an_earlier_generation_are_fenced_unless_they_are_blank():
    old = reports(["n0", "n1"]) + reports(["n2"], blank=True)
    found = status(old + reports(OTHER, voters=OTHER, master="n3", generation=3))
    assert found["sites"]["fenced"] == ["n0", "n1"]
    assert ["is fenced" in problem for problem in found["problems"]] == [True, True]


def test_a_master_that_only_the_name_servers_know_as_fenced_is_not_the_consoles_master():
    picture, old = Picture(), reports(MAIN)
    picture.take(0, [status(old, generation=3)], old)
    assert (picture.groups[0]["master"], picture.groups[0]["sites"]["fenced"]) == (None, MAIN)


@pytest.mark.parametrize(("blank", "advised"), [([], "n0"), (["n1"], "n0,n1")])
def test_empty_stores_are_never_advised_for_a_majority(blank, advised):
    problems = status(reports(["n0"], master="", declared=[]) + reports(blank, master="", declared=[], blank=True))["problems"]
    assert not any("empty data director" in problem for problem in problems)
    assert f"`trmq ha switch {advised} -b a --force`" in problems[-1]


@pytest.mark.parametrize("state", [{"master": "n0"}, {"master": "", "blank": True}])
def test_force_is_not_advised_under_an_unlisted_master_or_for_a_new_group(state):
    assert not any("--force" in problem for problem in status(reports(["n1"], **state))["problems"])


@pytest.mark.parametrize(("standbys_end", "advised"), [(500, "n0,n1,n2"), (900, "n0,n3,n4,n5")])
def test_the_advised_consent_keeps_the_best_log(standbys_end, advised):
    empty = reports(["n1", "n2"], master="", blank=True, empty_majority=["n1", "n2"])
    problem = status(empty + reports(OTHER, master="", log_end=standbys_end) + reports(["n0"], master="", log_end=500))["problems"][-1]
    assert "acknowledged messages may be lost" in problem
    assert f"`trmq ha switch {advised} -b a --force`" in problem


def test_the_lost_messages_of_several_brokers_are_not_added_up():
    found = status(reports([*MAIN, "n3"]) + reports(["n4"], lost_messages=7) + reports(["n5"], lost_messages=5))
    assert (found["problems"], found["sites"]["lost_messages"]) == ([], 7)
    assert "`trmq ha resend -b a`" in found["warnings"][0]
