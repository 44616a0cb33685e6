"""`trmq user convert`: the accounts of `plain_acl.yml` become users, and none gains a right."""

from __future__ import annotations

import itertools
import os

import pytest

from trmq import cli
from trmq.broker.services.access.policy import Policy, on_group, on_topic
from trmq.cluster_ops.definitions.plain_acl import convert
from trmq.cluster_ops.definitions.plain_acl_file import AclFile
from trmq.cluster_ops.definitions.user_file import read_passwords, read_users
from trmq.errors import ConfigError

SHOP = "accounts:\n- accessKey: the-shop\n  secretKey: 12345678\n"
MEANINGS = {"PUB": {"Pub"}, "SUB": {"Sub"}, "PUB|SUB": {"Pub", "Sub"}, "SUB|PUB": {"Pub", "Sub"}}
"""Apache reads each other word as DENY."""
WORDS = [*MEANINGS, "DENY", "ANY", "pub", "PUB | SUB", "PUB\u00a0"]


@pytest.fixture
def converted(tmp_path):
    def run(text, encoding="utf-8"):
        (tmp_path / "plain_acl.yml").write_text(text, encoding)
        return convert([AclFile(tmp_path / "plain_acl.yml")])

    return run


def rights(done, on, name):
    policy = Policy(done.users["the-shop"].entries)
    actions = "Pub", "Sub", "Create", "Update", "Delete", "Get", "List"
    return {action for action in actions if policy.allows(on((action,), name), "127.0.0.1")}


@pytest.mark.parametrize(("kind", "on", "useful"), [("topic", on_topic, {"Pub", "Sub"}), ("group", on_group, {"Sub"})])
def test_an_entry_replaces_the_default_and_both_mean_what_they_do_in_apache(converted, kind, on, useful):
    for default, entry in itertools.product([*WORDS, ""], WORDS):
        done = converted(f"{SHOP}  default{kind.title()}Perm: {default}\n  {kind}Perms:\n  - named = {entry}\n")
        assert rights(done, on, "named") == MEANINGS.get(entry, set()) & useful, (default, entry)
        assert rights(done, on, "named-2") == MEANINGS.get(default, set()) & useful, (default, entry)


def test_the_last_entry_counts_and_a_retry_topic_stands_for_its_group(converted):
    done = converted(f"{SHOP}  topicPerms: [a=PUB, a=DENY, '%RETRY%g=DENY']\n  groupPerms: [g=SUB]\n")
    assert rights(done, on_topic, "a") == set()
    assert rights(done, on_group, "g") == set()


def test_a_star_is_no_pattern(converted):
    done = converted(f"{SHOP}  topicPerms: ['*=PUB', 'orders-*=SUB']\n")
    assert done.users["the-shop"].entries == ()
    assert "'Topic:orders-*'" in done.notes[1]


@pytest.mark.parametrize(
    ("lines", "is_super"),
    [("admin: true", True), ("admin: true\n  topicPerms: []", True), ("admin: true\n  topicPerms: ['*=DENY']", False), ("admin: 1", False)],
)
def test_only_an_admin_without_entries_becomes_a_super_user(converted, lines, is_super):
    done = converted(f"{SHOP}  {lines}\n")
    assert done.users["the-shop"].is_super == is_super
    assert any("is not an admin" in note for note in done.notes) != is_super


@pytest.mark.parametrize("addresses", ["127.0.2.*", "[127.0.2.*, 127.0.3.1]"])
def test_white_lists_give_nothing_and_are_named(converted, addresses):
    done = converted(f"globalWhiteRemoteAddresses: [127.0.1.*]\n{SHOP}  whiteRemoteAddress: {addresses}\n")
    assert done.users["the-shop"].entries == ()
    assert "127.0.1.*" in done.notes[0]
    assert "127.0.2.*" in done.notes[1]


@pytest.mark.parametrize(
    "text", [SHOP.replace("12345678", "123456"), SHOP.replace("the-shop", "the shop"), SHOP + SHOP.partition("\n")[2] + "  admin: true\n"]
)
def test_an_account_that_cannot_become_a_user_is_left_out_and_named(converted, text):
    done = converted(text)
    assert (done.users, done.passwords) == ({}, {})
    assert "line 2" in done.notes[0]
    assert "is left out" in done.notes[0]


def test_a_password_stays_as_it_is_written(converted):
    done = converted(SHOP.replace("12345678", "01234567").replace("\n", "\r\n"), "utf-8-sig")
    assert done.passwords == {"the-shop": "01234567"}
    assert "kept as written" in done.notes[0]


def test_accounts_may_share_keys_through_an_anchor(converted):
    done = converted("accounts:\n- &a {accessKey: the-first, secretKey: s3cret-1, defaultTopicPerm: PUB}\n- {<<: *a, accessKey: the-shop}")
    assert rights(done, on_topic, "orders") == {"Pub"}


@pytest.mark.parametrize(
    "line",
    [
        "topic_perms: [a=DENY]",
        "topicPerms: [a]",
        "topicPerms: [a: DENY]",
        "topicPerms: a=DENY",
        "secretKey: *s3cret",
        "secretKey:s3cret: x",
    ],
)
def test_what_is_not_understood_is_an_error_with_its_line_and_no_password(converted, line):
    with pytest.raises(ConfigError, match="line 4") as raised:
        converted(f"{SHOP}  {line}\n")
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    "text",
    [
        "accessKey: the-shop\n    secretKey:s3cret-1",
        "accessKey: the-shop\n    s3cret-1",
        "accessKey: 'the-shop\n  secretKey: s3cret-1'",
        "accessKey: >\n    s3cret-1",
        "accessKey:\n    secretKey:s3cret-1",
        "whiteRemoteAddress: 127.0.0.2\n    s3cret-1",
        "topicPerms:\n  - a=PUB\n    s3cret-1",
    ],
)
def test_a_value_that_takes_in_another_line_is_an_error_without_a_password(converted, text):
    with pytest.raises(ConfigError, match="continues into another line") as raised:
        converted(f"accounts:\n- {text}\n")
    assert "s3cret" not in str(raised.value)


def test_the_command_writes_both_files_for_apply_and_replaces_no_passwords(tmp_path, capsys):
    (source := tmp_path / "plain_acl.yml").write_text(f"{SHOP}  defaultTopicPerm: PUB\n")
    passwords = tmp_path / "passwords.json"
    words = ["user", "convert", str(source), "--passwords", str(passwords)]
    assert cli.run(words) == 0
    said = capsys.readouterr()
    assert "12345678" not in said.out + said.err
    (tmp_path / "users.json").write_text(said.out)
    assert [entry.resource for entry in read_users(tmp_path / "users.json")["the-shop"].entries] == ["Topic:*"]
    assert os.name == "nt" or passwords.stat().st_mode & 0o777 == 0o600
    source.write_text(SHOP.replace("12345678", "another-one"))
    assert cli.run(words) == 2
    assert read_passwords(passwords) == {"the-shop": "12345678"}
