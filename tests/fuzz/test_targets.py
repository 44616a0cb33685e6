"""The targets still reach the product, and their oracles notice a bug. These tests need no Atheris."""

from __future__ import annotations

import logging

import pytest

from fuzz.findings import Journal, failure, read_inputs, replay
from fuzz.mutator import Mutator
from fuzz.search import Search
from fuzz.seeds import broker, names
from fuzz.steps import Connect, Raw, decode_script, encode_script
from fuzz.targets import TARGETS, play
from trmq.broker.services.access.guard import Guard
from trmq.grpc.service import TABLE as GRPC_CALLS
from trmq.remoting.configured_users import ConfiguredUsers
from trmq.remoting.connection import Connection
from trmq.route.config_requests import ConfigRequests
from trmq.route.service import NameServer
from trmq.wire.codes import RequestCode

CONVERSATIONS = {"END_TRANSACTION", "RECALL_MESSAGE", "ACK_MESSAGE", "CHANGE_MESSAGE_INVISIBLETIME", "POP_LITE_MESSAGE"}
"""Each of these succeeds only with a value from an earlier answer."""
SERVED = {
    "openings": {"SEND_MESSAGE_V2", "GET_ROUTEINFO_BY_TOPIC", "SendMessage"},
    "names": {"REGISTER_BROKER", *(code.name for code in names.TABLE)},
    "broker": CONVERSATIONS | {"UPDATE_AND_CREATE_STATIC_TOPIC", "CONSUME_MESSAGE_DIRECTLY", "TRMQ_RESEND_RECORDS"},
    "broker-users": CONVERSATIONS,
    "proxy": CONVERSATIONS | {"GET_ROUTEINFO_BY_TOPIC", "PUT_KV_CONFIG"},
    "proxy-users": CONVERSATIONS | {"GET_ROUTEINFO_BY_TOPIC"},
    "grpc": {rpc.name for rpc in GRPC_CALLS},
    "grpc-users": {rpc.name for rpc in GRPC_CALLS},
    "replication": {"TRMQ_JOIN"},
    "voters": {"TRMQ_GET_SITE_STATE"},
    "voters-users": {"TRMQ_NONCE"},
    "controllers": {"CONTROLLER_ELECT_MASTER", "CONTROLLER_ALTER_SYNC_STATE_SET"},
    "controllers-users": {"TRMQ_NONCE"},
}
"""The requests that must succeed among each server's seeds."""
NAMES = TARGETS["names"]
HARMLESS = encode_script(names.lookups())
READ_KEY = encode_script([*names.lookups(), broker.request(RequestCode.GET_KV_CONFIG, namespace="n", key="k")])


@pytest.mark.slow
@pytest.mark.parametrize("name", TARGETS)
def test_the_seeds_pass_and_reach_the_handlers(name):
    target = TARGETS[name]
    seeds = target.seeds()
    assert seeds
    assert target.dictionary
    assert SERVED.get(name, set()) - play(target, seeds) == set()


def test_a_mutation_is_a_script_that_can_be_played():
    mutator = Mutator(NAMES.scripts(), ["word"], lambda data, size_max: data[::-1])
    seeds = NAMES.seeds()
    mutations = [mutator.cross(mutator.mutate(data, 16_000, number), HARMLESS, 16_000, number) for number, data in enumerate(seeds)]
    assert all(map(decode_script, mutations))
    assert len(set(mutations) - set(seeds)) > len(seeds) / 2
    assert "GET_ROUTEINFO_BY_TOPIC" in play(NAMES, mutations)


def break_reading_a_key(monkeypatch, error):
    def get_kv(self, conn, command):
        raise error

    monkeypatch.setattr(ConfigRequests, "get_kv", get_kv)


@pytest.mark.parametrize("error", [KeyError("answered and logged"), AssertionError("stops the server")], ids=str)
def test_a_bug_in_a_handler_is_a_finding(monkeypatch, error):
    break_reading_a_key(monkeypatch, error)
    assert failure(NAMES, [HARMLESS]) is None
    assert failure(NAMES, [READ_KEY]) is error


def test_a_log_line_that_cannot_be_formatted_is_a_finding(monkeypatch):
    logger = logging.getLogger("trmq")
    monkeypatch.setattr(logger, "propagate", False)  # pytest's own handler would raise the error
    monkeypatch.setattr(ConfigRequests, "get_kv", lambda self, conn, command: logger.info("%d", "no number"))
    assert isinstance(failure(NAMES, [READ_KEY]), TypeError)


def test_a_server_that_falls_silent_is_a_finding(monkeypatch):
    monkeypatch.setattr(ConfigRequests, "get_kv", lambda self, conn, command: monkeypatch.setattr(NameServer, "handle", lambda *_: None))
    assert "has not answered" in str(failure(NAMES, [READ_KEY]))


def test_an_answer_that_is_no_frame_is_a_finding(monkeypatch):
    monkeypatch.setattr(ConfigRequests, "get_kv", lambda self, conn, command: b"\xff" * 8)
    assert "no frame" in str(failure(NAMES, [READ_KEY]))


def test_a_silent_connection_that_stays_open_is_a_finding(monkeypatch):
    monkeypatch.setattr(Connection, "close_soon", lambda *_: None)
    assert "keep the peer's connections" in str(failure(NAMES, [encode_script([Connect("names", end="silence"), Raw(b"\0")])]))


def test_a_leak_of_a_private_message_is_a_finding(monkeypatch):
    monkeypatch.setattr(Guard, "require", lambda *_, **__: None)
    pull = broker.ask(RequestCode.PULL_MESSAGE, topic="private", sysFlag=4, subscription="*")
    error = failure(TARGETS["broker-users"], [encode_script(broker.signed([pull], "app"))])
    assert "may not read" in str(error)


def test_a_strangers_change_of_a_route_is_a_finding(monkeypatch):
    monkeypatch.setattr(ConfiguredUsers, "require", lambda *_: None)
    wipe = broker.request(RequestCode.WIPE_WRITE_PERM_OF_BROKER, brokerName="a")
    error = failure(TARGETS["proxy-users"], [encode_script([Connect("name server"), wipe])])
    assert "no longer serves" in str(error)


def test_a_search_leaves_its_round_in_a_file_and_the_replay_shortens_it(monkeypatch, tmp_path, capsys):
    break_reading_a_key(monkeypatch, KeyError("k"))
    path = tmp_path / "round"
    journal = Journal(path)
    search = Search(NAMES, journal, deadline=float("inf"))
    search.take(HARMLESS)
    with pytest.raises(KeyError):
        search.take(READ_KEY)
    search.close()
    journal.close()
    assert read_inputs(path) == [HARMLESS, READ_KEY]
    assert replay(NAMES, path)
    assert capsys.readouterr().out.endswith(f"This is enough for that error:\n{decode_script(READ_KEY)[-1]!r}\n")
