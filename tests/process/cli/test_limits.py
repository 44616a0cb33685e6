"""The commands for rate limits and pauses, against one running process."""

import json

import pytest

from process.server import Server, trmq

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cli(tmp_path_factory):
    def run(*words, code=0, stdin=b""):
        done = trmq(*words, stdin=stdin, env={"NAMESRV_ADDR": server.name_server, "TRMQ_ACCESS_KEY": "root", "TRMQ_SECRET_KEY": "secret-1"})
        assert done.code == code, done.err
        return done.err if code else done.out

    root = '{"accessKey":"root","secretKey":"secret-1"}'
    server = Server(tmp_path_factory.mktemp("limits"), authenticationEnabled="true", innerClientAuthenticationCredentials=root).start()
    yield run
    assert server.end() == 0


def test_a_group_is_limited_paused_and_resumed(cli):
    cli("group", "create", "billing")
    assert cli("group", "limit", "billing", "100") == "group billing gets at most 100 messages a second\n"
    assert cli("group", "pause", "billing", "--for", "10m") == "group billing is paused for 10m\n"
    shown = cli("group", "show", "billing")
    assert ("The group is paused until 2" in shown, "The group is limited to 100 messages a second." in shown) == (True, True)
    cli("group", "resume", "billing")
    view = json.loads(cli("group", "show", "billing", "--why", "-o", "json"))
    assert (view["paused"], view["rate_limit"]) == (False, 100)


def test_the_limit_of_a_topic_is_shown_and_outlives_a_change_of_its_queues(cli):
    cli("topic", "create", "orders", "--queues", "1")
    cli("topic", "limit", "orders", "5000")
    cli("topic", "create", "orders", "--queues", "2")
    assert "5,000/s at each broker group" in cli("topic", "show", "orders")


def test_the_limit_of_a_user_is_listed_exported_and_applied(cli):
    cli("user", "create", "shop", stdin=b"secret-2\n")
    cli("user", "limit", "shop", "1000")
    exported = cli("user", "export")
    cli("user", "limit", "shop", "none")
    assert "1 change made" in cli("user", "apply", "-", stdin=exported.encode())
    assert {row["user"]: row["send_rate"] for row in json.loads(cli("user", "list", "-o", "json"))} == {"root": None, "shop": 1000}


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        ("group limit billing 0", "or the word none"),
        ("group pause billing --for 10", "such as 10m"),
        ("group pause typo", "group typo does not exist"),
    ],
)
def test_a_mistake_gets_a_sentence(cli, words, complaint):
    assert complaint in cli(*words.split(), code=2)


def test_produce_waits_for_the_limit_longer_than_a_send_would(cli):
    cli("topic", "create", "slow", "--queues", "2")
    cli("topic", "limit", "slow", "10")
    assert len(cli("produce", "slow", stdin=b"line\n" * 120).splitlines()) == 120
