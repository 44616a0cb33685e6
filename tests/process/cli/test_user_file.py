"""`trmq user export` and `trmq user apply`, on two broker groups."""

from __future__ import annotations

import io
import json
import random
import re

import pytest

import trmq
from process.server import Finished
from support.manual_pages import section
from trmq import cli
from trmq.broker.services.access.policy import Entry, Need, Policy
from trmq.client.admin.access import by_broker_group
from trmq.cluster_ops.definitions.user_file import User
from trmq.cluster_ops.definitions.user_plan import plan, users_of

pytestmark = pytest.mark.slow
EXAMPLE = re.findall(r"```json\n(.*?)```", section("reference/definitions.md", "The file of users"), re.DOTALL)[0]
KEYS = {"authenticationEnabled": True, "authorizationEnabled": True}


@pytest.fixture(scope="module")
def cluster():
    root = '{"accessKey":"root","secretKey":"secret"}'
    with trmq.testing.cluster(groups=2, slaves=0, role="async_master", innerClientAuthenticationCredentials=root, **KEYS) as running:
        yield running


@pytest.fixture
def user(cluster, capsys, monkeypatch):
    monkeypatch.setenv("TRMQ_ACCESS_KEY", "root")
    monkeypatch.setenv("TRMQ_SECRET_KEY", "secret")

    def run(*words):
        return Finished(cli.run(["user", *map(str, words), "-n", cluster.namesrv]), *capsys.readouterr())

    yield run
    run("delete", "shop", "--yes")


@pytest.fixture
def apply(user, tmp_path):
    def run(text, *words, password="s3cret", encoding="utf-8"):
        (tmp_path / "users.json").write_text(text, encoding)
        (tmp_path / "passwords.json").write_text(json.dumps({"shop": password}), encoding)
        return user("apply", tmp_path / "users.json", "--passwords", tmp_path / "passwords.json", *words)

    return run


def test_a_new_group_gets_the_exported_users_and_a_second_run_changes_nothing(cluster, user, apply):
    assert apply(EXAMPLE, "-b", "a").code == 0
    exported = user("export").out
    assert "s3cret" not in exported
    steps = "b: shop: create\nb: shop: allow Pub,Sub on Topic:orders-* from 127.0.0.0/8; deny All on Topic:orders-old\n"
    assert apply(exported, "--dry-run", encoding="utf-16").out == steps + "2 changes would be made\n"
    assert apply(exported, encoding="utf-8-sig").out == steps + "2 changes made\n"
    assert apply(EXAMPLE.replace('"Pub", "Sub"', '"sub", "PUB"'), password="another").out == "0 changes made\n"
    assert user("export", "-b", "b").out == exported
    with trmq.sync.connect(cluster.namesrv, credentials=trmq.Credentials("shop", "s3cret")) as mq, mq.producer(timeout=60) as producer:
        producer.send("orders-new", b"paid")


def test_a_user_loses_what_the_file_lacks_and_its_exceptions_go_last(user, apply):
    apply(EXAMPLE)
    done = apply('{"users": {"shop": {"enabled": false}}}', "-b", "b")
    assert re.findall(r"disable|Allow|Deny", done.out) == ["disable", "Allow", "Deny"]
    assert json.loads(user("export", "-b", "b").out)["users"]["shop"] == {"super": False, "enabled": False, "policies": []}
    assert "a and b disagree about the user shop" in user("export").sentence


@pytest.mark.parametrize(
    ("last", "said"),
    [
        ('"z": {}', "lacks z, and a new user needs a password"),
        ('"shop": {}', "'shop' is given twice"),
        ('"z z": {}', "a name must have"),
        ('"z": {"enabled": "false"}', "enabled"),
        ('"z": {"polices": []}', "polices"),
        ('"z": {"policies": [{"resource": "orders", "actions": ["Pub"]}]}', "user 'z': resource is 'orders'"),
        ('"z": {"policies": [{"resource": "Topic:orders ", "actions": ["Pub"], "decision": "Deny"}]}', "has a space"),
        ('"z": {"policies": [{"resource": "*", "actions": ["Pub"]}, {"resource": "*", "actions": ["Sub"]}]}', "two entries"),
        (",", "is not JSON"),
    ],
)
def test_a_mistake_at_the_end_of_the_file_prevents_every_change(user, apply, last, said):
    done = apply('{"users": {"shop": {}, ' + last + "}}")
    assert (done.code, said in done.sentence) == (2, True), done.err
    assert "shop" not in user("export").out


def test_a_wrong_password_is_not_printed(apply):
    assert "the password of 'shop' must be text" in (sentence := apply(EXAMPLE, password=918273645).sentence)
    assert "918273645" not in sentence


def rights(user):
    needs = [Need((action,), topic) for action in ("Pub", "Sub") for topic in ("Topic:pay", "Topic:other")]
    return {need for need in needs if user.is_super or Policy(user.entries).allows(need, "127.0.0.1")}


async def test_no_step_gives_a_right_that_the_user_has_neither_before_nor_after(cluster, user):
    chance, keys = random.Random(1), [("Topic:pay", False), ("Topic:*", False), ("Topic:pay", True)]
    policies = [
        [Entry("Topic:*", ("Pub", "Sub"), True), Entry("Topic:pay", ("All",), False)],
        [Entry("Topic:pay", ("Sub",), True), Entry("Topic:*", ("Sub",), True)],
    ]
    for some in (chance.sample(keys, 2) for _ in range(20)):
        policies.append([Entry(name, (chance.choice(["Pub", "All"]),), chance.random() < 0.6, (), default) for name, default in some])
    async with trmq.connect(cluster.namesrv, credentials=trmq.Credentials("root", "secret")) as mq:
        access = (await by_broker_group(mq.admin.access, None, "a"))["a"]
        await access.create_user("shop", "s3cret", is_super=True)
        now = User("shop", True)
        for entries in policies:
            old, new = now, User("shop", entries=tuple(entries))
            for step in plan(access, "a", {"shop": old}, {"shop": new}, {}):
                await step.run()
                now = (await users_of(access))["shop"]
                assert not now.is_super
                assert rights(now) <= rights(old) | rights(new), step.text
            assert set(now.entries) == set(entries)


def test_the_list_shows_an_overlap_of_passwords_until_it_is_dropped(user, apply, monkeypatch):
    def with_two():
        return [row["user"] for row in json.loads(user("list", "-o", "json").out) if row.get("two_passwords")]

    apply(EXAMPLE)
    monkeypatch.setattr("sys.stdin", io.StringIO("new\n"))
    assert user("update", "shop", "--keep-old").code == 2
    assert user("update", "shop", "--password", "--keep-old").code == 0
    assert with_two() == ["shop"]
    assert user("update", "shop", "--drop-old").code == 0
    assert with_two() == []
