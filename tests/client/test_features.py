"""One new file adds a producer call, state in the client, and an answer to a broker's request."""

from __future__ import annotations

import ast
import pydoc
import sys
from pathlib import Path
from unittest.mock import create_autospec

import pytest
from trio.testing import MockClock

from trmq.client.send import features, producer

from .lab import running

FEATURE = """
from trmq.wire.command import encode_response

class Checks:
    def __init__(self, instance):
        self.count = 0
        instance.handle(9999, self.check)

    def check(self, connection, command):
        self.count += 1
        return encode_response(command, 0)

async def count_checks(sender):
    return sender.instance.feature(Checks).count
"""


async def test_a_file_is_a_feature(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "count_checks.py").write_text(FEATURE)
    monkeypatch.setattr(features, "__path__", [str(tmp_path)])
    monkeypatch.setattr(producer.Producer, "count_checks", None, raising=False)  # removes the method after the test
    producer.add_features()
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as one, mq.producer() as other:
        await one.send("T", "x")
        await mq._instance.heartbeats.send()
        (connection,) = lab.brokers["a"].clients.producers["p"]
        assert (await connection.request(9999, timeout=1)).code == 3
        assert await one.count_checks() == 0
        assert (await connection.request(9999, timeout=1)).code == 0
        assert await other.count_checks() == 1
        assert not any(hasattr(one, name) for name in ("count_check", "__pycache__", "a.b", ""))
    del sys.modules["trmq.client.send.features.count_checks"]


async def test_help_and_autospec_find_the_calls() -> None:
    assert all(f"async {name}(" in pydoc.plain(pydoc.render_doc(producer.Producer)) for name in ("request", "reply"))
    mock = create_autospec(producer.Producer, instance=True)
    await mock.request("T", b"x", timeout=1)
    mock.request.assert_awaited_once_with("T", b"x", timeout=1)
    with pytest.raises(TypeError, match="body"):
        await mock.request("T")


def signature(path: Path, name: str) -> str:
    """The function's signature without its first parameter."""
    (found,) = [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.AsyncFunctionDef) and node.name == name]
    found.args.args, found.body = found.args.args[1:], []
    return ast.unparse(found)


def test_the_producer_declares_each_call_as_it_is_defined() -> None:
    for path in Path(features.__file__).parent.glob("[!_]*.py"):
        assert signature(Path(producer.__file__), path.stem) == signature(path, path.stem)
