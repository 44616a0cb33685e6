"""The procedures of docs/tasks/repair-store.md for damage without a sound copy."""

from __future__ import annotations

import json
import shutil

import pytest

from process.cli.manual_group import Group
from support.waiting import COMMAND_PAUSE_S, wait_until

pytestmark = pytest.mark.slow

LINES = [f"order {number:02d}" for number in range(10)]


def flip(store, text):
    with (store / "commitlog" / f"{0:020d}").open("r+b") as file:
        file.seek(file.read().index(text.encode()))
        file.write(b"X")


def filled(tmp_path, run):
    """A stopped lone broker, whose topic T has `LINES` in one queue."""
    group = Group(tmp_path, run)
    broker = group.start("m")
    wait_until(lambda: group.cli("topic", "create", "T", "--queues", 1).code == 0, "the topic", pause=COMMAND_PAUSE_S)
    assert group.cli("produce", "T", stdin="\n".join(LINES).encode()).code == 0
    group.end(broker)
    flip(tmp_path / "m", LINES[3])
    return group


def test_a_running_broker_is_unhealthy_until_the_record_is_given_up(tmp_path, run):
    group = filled(tmp_path, run)
    group.start("m")
    wait_until(lambda: "topic T, queue 0, offset 3" in group.cli("ha", "status").out, "the finding", pause=COMMAND_PAUSE_S)
    status = group.cli("ha", "status", "--check", "-o", "json")
    [member] = json.loads(status.out)[0]["members"]
    assert (status.code, member["damage"]["count"]) == (1, 1)
    assert "topic T, queue 0, offset 3" in group.cli("ha", "give-up", member["address"], "--dry-run").out
    assert "add --yes" in group.cli("ha", "give-up", member["address"]).err
    assert "keeps the damaged bytes" in group.cli("ha", "give-up", member["address"], "--yes").out
    assert group.cli("ha", "status", "--check").code == 0


def test_a_store_that_does_not_start_names_the_command(tmp_path, run):
    group = filled(tmp_path, run)
    store = tmp_path / "m"
    shutil.rmtree(store / "consumequeue")
    refused = group.cli("serve", "--broker-name", "a", "--listen-port", 0, "--store", store, "--set", "mappedFileSizeCommitLog=1048576")
    assert "trmq store give-up" in refused.err
    assert "topic T, queue 0, offset 3" in group.cli("store", "give-up", store, "--yes").out
    group.end(group.start("m"))
    assert group.cli("store", "check", store).code == 0


def test_a_signal_ends_the_wait_for_a_copy(tmp_path, run):
    group = filled(tmp_path, run)
    store = tmp_path / "m"
    shutil.rmtree(store / "consumequeue")
    (store / "trmq" / "group.json").write_text('{"slaves": 1}')
    log = tmp_path / "log"
    options = "--listen-port", 0, "--store", store, "--set", "mappedFileSizeCommitLog=1048576", "--log-file", log
    broker = run("serve", "--broker-name", "a", "-n", group.name_server, *options)
    wait_until(lambda: log.exists() and "trmq store give-up STORE --force" in log.read_text(), "the wait")
    assert broker.end() == 0
    assert "add --force" in group.cli("store", "give-up", store, "--yes").err
    assert group.cli("store", "give-up", store, "--yes", "--force").code == 0
