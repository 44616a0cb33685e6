"""Where the ports of a group lead, by the reports of two name servers."""

from __future__ import annotations

from trmq.relay.directory import ELECTION_S, FORGET_S, Directory, Patience

ONE, OTHER = ("one", 9876), ("other", 9876)
X_LEADS, Y_LEADS, Z_LEADS = ({"a": {0: master} | {id: name for id, name in enumerate("xyz", 1) if name != master}} for master in "xyz")
ONLY_Z = {"a": {3: "z"}}
PRESENT, WAITS, STANDS_IN = Patience.AFTER_FAILURE, Patience.FOR_ELECTION, Patience.NONE


def after(*reports) -> Directory:
    directory = Directory()
    for server, report in reports:
        directory.report(server, report, 0.0)
    return directory


def master_port(directory: Directory, now: float = 0.0) -> tuple[str, Patience]:
    group = directory.groups["a"]
    return group.addresses(now)[0], group.patience(0, now)


def test_connections_wait_for_an_election_and_then_reach_a_slave_until_a_master_comes() -> None:
    directory = after((ONE, X_LEADS), (ONE, ONLY_Z))
    assert master_port(directory, ELECTION_S - 0.01) == ("x", WAITS)
    assert master_port(directory, ELECTION_S) == ("z", STANDS_IN)
    assert directory.groups["a"].patience(3, 0.0) is Patience.NONE
    directory.report(ONE, Y_LEADS, 10.0)
    assert master_port(directory, 10.0) == ("y", PRESENT)


def test_a_name_server_that_restarts_changes_nothing_until_a_dial_fails() -> None:
    directory = after((ONE, X_LEADS))
    directory.server_lost(ONE)
    directory.report(ONE, {}, 0.0)
    directory.unreachable("a", "y", 0.0)
    assert directory.groups["a"].addresses(100.0) == X_LEADS["a"]
    directory.unreachable("a", "x", 0.0)
    assert master_port(directory) == ("x", WAITS)


def test_a_failed_dial_does_not_depose_a_listed_master() -> None:
    directory = after((ONE, X_LEADS))
    directory.unreachable("a", "x", 0.0)
    assert master_port(directory, 100.0) == ("x", PRESENT)


def test_a_name_server_that_loses_the_brokers_does_not_depose_their_master() -> None:
    assert master_port(after((ONE, X_LEADS), (OTHER, X_LEADS), (OTHER, {})), 100.0) == ("x", PRESENT)


def behind() -> Directory:
    """The name server OTHER has missed an election."""
    return after((OTHER, X_LEADS), (ONE, X_LEADS), (ONE, Y_LEADS), (OTHER, X_LEADS))


def test_the_latest_change_names_the_master_and_it_is_no_slave() -> None:
    assert behind().groups["a"].addresses(0.0) == Y_LEADS["a"]


def test_a_former_master_does_not_return_while_only_the_name_server_that_is_behind_answers() -> None:
    directory = behind()
    directory.server_lost(ONE)
    directory.report(OTHER, X_LEADS, 100.0)
    assert master_port(directory, 100.0) == ("y", PRESENT)


def test_a_former_master_does_not_return_during_the_next_election() -> None:
    directory = behind()
    directory.report(ONE, ONLY_Z, 0.0)
    directory.report(OTHER, X_LEADS, 1.0)
    assert master_port(directory, 1.0) == ("y", WAITS)
    directory.report(ONE, Z_LEADS, 1.0)
    assert master_port(directory, 1.0) == ("z", PRESENT)


def test_a_former_master_is_believed_again_if_no_other_comes() -> None:
    directory = behind()
    directory.report(ONE, {}, 0.0)
    directory.report(OTHER, X_LEADS, ELECTION_S)
    assert master_port(directory, ELECTION_S) == ("x", PRESENT)


def test_a_new_proxy_leaves_a_dead_master_for_the_one_that_another_name_server_lists() -> None:
    directory = after((OTHER, X_LEADS), (ONE, Y_LEADS))
    directory.unreachable("a", "x", 0.0)
    directory.report(OTHER, X_LEADS, 0.0)
    assert master_port(directory) == ("y", PRESENT)


def test_a_group_is_forgotten_only_after_the_name_servers_have_answered_without_it_for_long() -> None:
    directory, back_at = after((ONE, X_LEADS)), 2 * FORGET_S
    directory.server_lost(ONE)
    for now in (back_at, back_at + FORGET_S):
        directory.report(ONE, {}, now)
        assert master_port(directory, now) == ("x", PRESENT)
    directory.report(ONE, {}, back_at + FORGET_S + 1)
    assert directory.groups == {}


def test_an_address_is_of_another_group_only_while_that_one_alone_lists_it() -> None:
    directory = after((ONE, {"a": {0: "x"}, "b": {0: "y"}}), (OTHER, {"b": {0: "x"}}))
    assert [directory.is_of_another_group("a", address) for address in "xyz"] == [False, True, False]


def test_a_former_master_is_believed_again_after_no_name_server_has_listed_it() -> None:
    directory = after((ONE, X_LEADS), (OTHER, X_LEADS), (ONE, Y_LEADS), (OTHER, Y_LEADS))
    for server in (ONE, OTHER):
        directory.server_lost(server)
    directory.report(ONE, X_LEADS, 0.0)
    assert master_port(directory) == ("x", PRESENT)


def test_listed_masters_that_refuse_take_turns() -> None:
    directory = after((OTHER, X_LEADS), (ONE, Y_LEADS))
    for refusing, following in "xy", "xy", "yx":
        directory.refused("a", refusing)
        directory.report(OTHER, X_LEADS, 0.0)
        assert master_port(directory) == (following, PRESENT)


def test_a_refusal_brings_no_former_master_back() -> None:
    assert not behind().refused("a", "y")
