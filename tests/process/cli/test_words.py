"""The command line without a cluster: help, versions, usage errors, configuration."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from process.cli.apache_files import APACHE_BROKER
from process.server import CLEAN_ENV, trmq

pytestmark = pytest.mark.slow

VERBS = {
    "topic": ["list", "create", "show", "purge", "limit", "delete"],
    "group": ["list", "create", "show", "reset", "clone", "limit", "pause", "resume", "delete"],
    "message": ["get", "query", "timers", "transactions", "resume", "trace"],
    "cluster": [
        *("init", "roll", "configure", "add-machine", "remove-machine", "add-application", "change-password", "change-secret", "renew"),
        *("backup", "restore", "list", "export", "diff", "apply", "add", "drain"),
    ],
    "ha": [
        "status",
        "promote",
        "demote",
        "transfer",
        "elect",
        "forget",
        "retire",
        "voters",
        "switch",
        "resend",
        "give-up",
        "controllers",
        "epochs",
    ],
    "store": ["check", "backup", "restore", "resync", "forget", "give-up", "tail"],
    "demo": ["failover", "sites"],
    "config": ["check", "show", "keys", "set"],
    "spec": ["list", "show"],
    "user": ["list", "create", "update", "delete", "allow", "deny", "revoke", "limit", "show", "export", "convert", "apply"],
    "dlq": ["list", "show", "resend", "export"],
}
PLAIN = ["serve", "namesrv", "dev", "produce", "consume", "bench", "sim", "console", "completion"]


def test_help_names_every_verb_and_every_exit_code() -> None:
    done = trmq("--help")
    assert (done.code, done.err) == (0, "")
    for word in (*PLAIN, *VERBS, "NAMESRV_ADDR", "Exit codes", "130"):
        assert word in done.out
    assert trmq().out == done.out


@pytest.mark.parametrize("noun", VERBS)
def test_help_of_a_noun_names_its_verbs(noun: str) -> None:
    done = trmq(noun, "--help")
    assert (done.code, done.err) == (0, "")
    for verb in VERBS[noun]:
        assert verb in done.out


@pytest.mark.parametrize(
    "path",
    [
        *([verb] for verb in PLAIN),
        ["topic", "create"],
        ["group", "create"],
        ["store", "check"],
        ["store", "resync"],
        ["group", "reset"],
        ["ha", "status"],
        ["demo", "failover"],
    ],
    ids=" ".join,
)
def test_help_of_a_verb_says_what_it_does_and_takes(path: list[str]) -> None:
    done = trmq(*path, "--help")
    assert (done.code, done.err) == (0, "")
    assert f"Usage: trmq {' '.join(path)}" in done.out
    assert len(done.out.splitlines()) > 5
    may_be_on = re.findall(r"True]|\[new \w+: False]", " ".join(done.out.replace("│", "").split()))  # the latter: a stored setting
    switches = done.out.count(" --no-") - done.out.count(" --no-users")  # a server's --no-users switches nothing off
    assert len(may_be_on) == switches, "what may be on can be switched off, and only that"


def test_every_verb_that_is_named_exists() -> None:
    """The command tree names its functions as strings, so a missing function would fail only when used."""
    import importlib

    from trmq.cli.base.commands import NOUN_HELP, NOUNS, function_of, module_of

    assert set(NOUNS) == set(NOUN_HELP) == set(VERBS)
    for noun, verbs in NOUNS.items():
        assert list(verbs) == VERBS[noun]
        module = importlib.import_module(module_of(noun))
        for verb in verbs:
            assert callable(getattr(module, function_of(noun, verb)))


def test_help_is_quick_because_it_loads_nothing() -> None:
    """The test checks the imports that would break the promised 300 ms; it does not measure time."""
    slow = {"trio", "msgspec", "trmq.broker", "trmq.client", "trmq.log", "trmq.wire", "trmq.cli.servers.serve", "trmq.cli.tools.topic"}
    for code in ("import trmq.cli", "import trmq.cli; trmq.cli.run(['--help'])"):
        code += "; import sys; print(*sys.modules, file=sys.stderr)"
        done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, env=CLEAN_ENV, check=True)
        assert set(done.stderr.split()) & slow == set()
        if "--help" not in code:
            assert "rich" not in done.stderr.split()


def test_version() -> None:
    from trmq.common.installation import VERSION
    from trmq.kernel import describe

    done = trmq("--version")
    assert (done.code, done.out) == (0, f"trmq {VERSION}, {describe()}\n")


@pytest.mark.parametrize(
    ("words", "near"),
    [(["sevre"], "serve"), (["topics"], "topic"), (["topic", "lst"], "list"), (["group", "rest"], "reset"), (["prodcue"], "produce")],
)
def test_an_unknown_verb(words: list[str], near: str) -> None:
    done = trmq(*words)
    assert done.code == 2
    assert f"Did you mean {near}?" in done.sentence
    assert f"there is no command {' '.join(words)}" in done.sentence


@pytest.mark.parametrize(
    ("words", "named"),
    [
        (["topic", "create"], "topic"),
        (["topic", "create", "T", "--qeues", "3"], "--qeues"),
        (["bench", "nonsense"], "nonsense"),
        (["consume", "T", "--count", "many"], "many"),
        (["consume", "T", "--count", "0"], "--count 0"),
        (["bench", "--size", "0"], "--size"),
        (["bench", "--properties=-1"], "--properties"),
        (["topic", "list", "-o", "xml"], "xml"),
        (["serve", "--role", "emperor"], "emperor"),
        (["group", "reset", "g", "T", "noon"], "noon"),
        (["produce", "T", "hello"], "standard input"),
        (["produce"], "trmq produce --help"),
        (["message", "get", "xyz"], "--topic"),
        (["store", "check", "/nonexistent"], "does not exist"),
        (["demo", "failover", "--rate", "0"], "--rate 0"),
        (["serve", "--end-with", "me"], "me"),
        (["ha", "switch", "n3,n4,n5"], "either -b GROUP or --all"),
        (["ha", "switch", ",", "--all"], "name the new voters"),
        (["completion", "csh"], "csh"),
    ],
)
def test_wrong_usage_is_one_sentence_and_exit_code_2(words: list[str], named: str) -> None:
    done = trmq(*words)
    assert done.code == 2
    assert named in done.sentence
    assert done.out == ""


@pytest.mark.parametrize("words", [["topic", "list"], ["produce", "T"], ["consume", "T", "--peek"], ["bench"]], ids=" ".join)
def test_nobody_there_is_exit_code_3(words: list[str]) -> None:
    done = trmq(*words, "-n", "127.0.0.1:1", stdin=b"x\n")
    assert done.code == 3
    assert "127.0.0.1:1" in done.sentence


# ----------------------------------------------------------------------------------------------------------------- configuration


def test_config_keys() -> None:
    rows = {row["key"]: row for row in json.loads(trmq("config", "keys", "-o", "json").out)}
    assert rows["listenPort"]["default"] == "10911"
    assert all(row["meaning"] for row in rows.values())
    names = {row["key"] for row in json.loads(trmq("config", "keys", "--namesrv", "-o", "json").out)}
    assert "listenPort" in names
    assert "flushDiskType" not in names


def test_config_show(tmp_path: Path) -> None:
    conf = tmp_path / "broker.conf"
    conf.write_text(APACHE_BROKER + "mappedFileSizeCommitLog=1048576\nsendMessageThreadPoolNums=16\n")
    done = trmq("config", "show", conf, "--changed", "-o", "json", "--set", "listenPort=1234", env={"TRMQ_BROKER_NAME": "env"})
    rows = {row["key"]: (row["value"], row["origin"]) for row in json.loads(done.out)}
    assert rows["mappedFileSizeCommitLog"] == ("1048576", f"{conf} line 11")
    assert rows["listenPort"] == ("1234", "flag")
    assert rows["brokerName"] == ("env", "environment TRMQ_BROKER_NAME")
    assert rows["sendMessageThreadPoolNums"] == ("", "known, not needed: no effect")
    assert "bindAddress" not in rows
    table = trmq("config", "show", conf)
    assert table.code == 0
    assert "mappedFileSizeCommitLog" in table.out
    assert "bindAddress" in table.out


def test_config_show_tells_what_an_admin_command_changed(tmp_path: Path) -> None:
    (tmp_path / "trmq").mkdir()
    (tmp_path / "trmq" / "updated-config.json").write_text('{"fileReservedTime":{"value":"24","instead":"72","from":"default"}}')
    done = trmq("config", "show", "--changed", "-o", "json", "--set", f"storePathRootDir={tmp_path}")
    rows = {row["key"]: (row["value"], row["origin"]) for row in json.loads(done.out)}
    assert rows["fileReservedTime"] == ("24", "admin command, instead of 72 (default)")


def test_a_slave_without_an_id_of_its_own_is_refused(tmp_path: Path) -> None:
    done = trmq("serve", "--role", "slave", "--store", tmp_path / "s")
    assert done.code == 2
    assert "brokerRole=SLAVE needs a brokerId above 0" in done.sentence
    assert not (tmp_path / "s").exists()
