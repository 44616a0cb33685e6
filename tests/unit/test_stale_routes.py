"""Which name server a client believes after a forced switch."""

from __future__ import annotations

from itertools import permutations

from trmq.client.core.generations import Generations
from trmq.client.core.roster import Listing, Roster
from trmq.wire.bodies.route import BrokerData

MAIN, STANDBY = ("main", 9876), ("standby", 9876)
OLD, NEW = BrokerData("a", {0: "x"}, trmq_hidden={"y": 4}), BrokerData("a", {0: "y"}, trmq_generation=3)


def test_only_the_name_server_that_told_a_generation_can_take_it_back() -> None:
    generations = Generations()
    assert generations.note(STANDBY, [NEW]) == ["a"]
    assert generations.note(STANDBY, [NEW]) == []
    generations.note(MAIN, [OLD])
    generations.note(STANDBY, [])
    assert (generations.stale([OLD]), generations.renewed(OLD)) == ({"a"}, NEW)
    generations.note(STANDBY, [OLD])
    assert (generations.stale([OLD]), generations.renewed(OLD)) == (set(), OLD)


def test_a_roster_has_the_newest_generation_and_hides_the_former_master() -> None:
    for listings in permutations([Listing(MAIN, {"a": OLD}, {}), Listing(STANDBY, {"a": NEW}, {})]):
        assert Roster(listings).groups == {"a": NEW}
        assert Roster(listings).hidden("a") == {"x": 0}


def test_a_generation_outlasts_the_address_of_its_name_server_but_not_a_retirement() -> None:
    generations, moved = Generations(), ("moved", 9876)
    generations.note(STANDBY, [NEW])
    generations.keep_only([MAIN])
    generations.note(MAIN, [OLD])
    assert generations.stale([OLD]) == {"a"}
    assert generations.note(moved, [NEW]) == []
    generations.note(moved, [OLD])
    assert not generations.stale([OLD])
