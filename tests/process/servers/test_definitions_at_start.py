"""`trmq serve --definitions`."""

from __future__ import annotations

import json
import signal
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from process.server import SMALL_STORE_ENV, Server, send_fields, trmq
from simulated.failover.group import MODES, group, until
from trmq.broker.serving.switching.forwarding import forwards
from trmq.cluster_ops.definitions.at_start import StartFile

SEND = 310
SHOP = {"shop": {"policies": [{"resource": "Topic:orders", "actions": ["Get"]}]}}


def written(folder: Path, content: object, name: str = "defs.json") -> str:
    (folder / name).write_text(json.dumps(content, indent=1))
    return str(folder / name)


def queues(server: Server) -> dict[str, int]:
    table = json.loads(server.ask(21).body)["topicConfigTable"]
    return {name: table[name]["readQueueNums"] for name in ("orders", "mails") if name in table}


def test_each_start_applies_the_file_unless_that_hides_messages(tmp_path: Path) -> None:
    server, found = Server(tmp_path, "--definitions", str(tmp_path / "defs.json")), []
    for topics in {"orders": {"queues": 3}}, {"orders": {"queues": 4}}, {"mails": {}, "orders": {"queues": 1}}:
        written(tmp_path, {"topics": topics})
        server.start()
        try:
            found.append(queues(server))
            assert server.ask(SEND, send_fields("orders", 2), b"paid").code == 0
        finally:
            server.end()
    assert found == [{"orders": 3}, {"orders": 4}, {"orders": 4}]
    assert "not applied: " in server.errors()
    assert "defs.json line 4: topic orders has 4 queues" in server.errors()


def test_users_come_with_the_start(tmp_path: Path) -> None:
    keys = {"authenticationEnabled": "true", "authorizationEnabled": "true", "signatureNonceRequired": "true"}
    keys["innerClientAuthenticationCredentials"] = '{"accessKey":"inner","secretKey":"secret"}'
    keys["definitionsPasswordsFile"] = written(tmp_path, {"shop": "s3cret"}, "passwords.json")
    file = written(tmp_path, {"topics": {"orders": {}}, "users": SHOP})
    server = Server(tmp_path, "--definitions", file, topic="", **keys).start()
    with ExitStack() as stack:
        stack.callback(server.end, signal.SIGKILL)
        shown = trmq("topic", "show", "orders", "-n", server.name_server, env={"TRMQ_ACCESS_KEY": "shop", "TRMQ_SECRET_KEY": "s3cret"})
        assert shown.code == 0, shown.err + server.errors()


@pytest.mark.parametrize(
    ("content", "options", "said"),
    [
        ({"topics": {"orders": {"attributes": {"colour": "red"}}}}, (), "line 5: topic orders: unsupported attribute colour"),
        ({"topics": []}, ("--groups", 2), "line 2: topics: expected an object, got a list"),
        ({"users": SHOP}, (), "line 2: users need authenticationEnabled=true"),
    ],
)
def test_a_wrong_file_opens_nothing(tmp_path: Path, content: object, options: tuple[object, ...], said: str) -> None:
    words = "--store", tmp_path / "store", "--listen-port", 0, "--namesrv-port", 0, "--definitions", written(tmp_path, content)
    done = trmq("serve", *words, *options, env=SMALL_STORE_ENV)
    assert (done.code, said in done.sentence, done.out, (tmp_path / "store").exists()) == (2, True, "", False), done.err


@pytest.mark.parametrize("mode", MODES)
async def test_only_the_first_elected_master_applies_the_file(autojump_clock: MockClock, tmp_path: Path, mode: str, seed: int) -> None:
    file = written(tmp_path, {"topics": {"orders": {"queues": 3}}})
    async with group(mode, seed=seed, definitions_file=file) as made, trio.open_nursery() as nursery:
        for name in made.names:
            nursery.start_soon(StartFile(made[name].config).apply_if_elected, made[name], partial(forwards, made[name].opened))
        old = await made.master()
        await until(lambda: all("orders" in made[name].topics for name in made.names), 10)
        assert (await (await made.client(old)).ask(215, {"topic": "orders"})).code == 0
        made.crash(old)
        new = await made.master()
        await trio.sleep(30)
        assert "orders" not in made[new].topics
        nursery.cancel_scope.cancel()


async def test_a_start_names_a_limit_that_it_removes_and_a_topic_that_it_leaves_out(autojump_clock, tmp_path, seed, caplog) -> None:
    file = written(tmp_path, {"topics": {"T": {}, "audit": {"only_on": ["misspelt"]}}})
    async with group(MODES[0], seed=seed, definitions_file=file) as made:
        master = await made.master()
        fields = {"topic": "T", "readQueueNums": "1", "writeQueueNums": "1", "perm": "6", "attributes": "+trmq.send.rate=5"}
        fields |= {"defaultTopic": "TBW102", "topicFilterType": "SINGLE_TAG", "order": "false"}
        assert (await (await made.client(master)).ask(17, fields)).code == 0
        await StartFile(made[master].config).apply(made[master], partial(forwards, made[master].opened))
    warnings = "\n".join(record.getMessage() for record in caplog.records if record.levelname == "WARNING")
    assert "has replaced a rate limit" in warnings
    assert "trmq.send.rate 5 -> none" in warnings
    assert "audit (misspelt)" in warnings
