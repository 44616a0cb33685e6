"""`trmq store forget` on stores that a broker wrote."""

from __future__ import annotations

import json

import pytest

from process.server import PULL, Server, pull_fields, trmq

pytestmark = pytest.mark.slow


@pytest.fixture
def server(tmp_path):
    """It is stopped, and has one message."""
    server = Server(tmp_path).start()
    server.put(b"kept")
    server.end()
    return server


def test_a_broker_starts_again_without_its_damaged_parts_and_keeps_its_messages(server):
    table = server.store / "config" / "subscriptionGroup.json"
    for file in table, table.with_suffix(".json.bak"), *server.store.glob(f"consumequeue/{server.topic}/0/*"):
        file.write_text("damaged")
    parts = "consumequeue/", "index", "config/subscriptionGroup.json.bak", "config/subscriptionGroup.json"
    assert trmq("store", "forget", server.store, *parts, "--yes").code == 0
    assert next(server.store.glob("aside-*/config/subscriptionGroup.json")).read_text() == "damaged"
    server.start()
    answer, while_running = server.ask(PULL, pull_fields(server.topic, 0, 0)), trmq("store", "forget", server.store, "index", "--yes")
    server.end()
    assert b"kept" in answer.body
    assert "stop that broker first" in while_running.sentence


def test_a_table_loses_only_its_last_changes_unless_its_bak_is_named(server):
    (older := server.store / "config" / "consumerOffset.json.bak").write_text("{}")
    assert trmq("store", "forget", server.store, "config/consumerOffset.json", "--yes").code == 0
    assert older.exists()


def test_the_log_and_what_lies_outside_are_refused_and_nothing_moves_unasked(server):
    for parts in [], ["index", "commitlog"], ["trmq"], ["trmq/tail-0-9.log"], ["config/../../x.json"]:
        assert "name the parts" in trmq("store", "forget", server.store, *parts, "--yes").sentence
    assert "add --yes" in trmq("store", "forget", server.store, "consumequeue").err
    assert not list(server.store.glob("aside-*"))


def test_the_role_goes_and_the_other_settings_stay(server):
    path, update = server.store / "trmq" / "updated-config.json", {"value": "1", "instead": "0", "from": "default"}
    path.write_text(json.dumps(dict.fromkeys(("brokerRole", "brokerId", "fileReservedTime"), update)))
    assert trmq("store", "forget", server.store, "role", "--yes").code == 0
    assert json.loads(path.read_text()) == {"fileReservedTime": update}
    assert "brokerRole" not in path.with_suffix(".json.bak").read_text()
