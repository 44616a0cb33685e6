"""What the pytest plugin does with an `assert` that fails in a handler or in `with message:`."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from source_tree import ROOT

CASES = """
import asyncio, contextlib, queue, threading, pytest, trmq.aio, trmq.sync

@pytest.fixture(scope="module")
def mq(trmq_session_broker):
    with trmq.sync.connect(trmq_session_broker.namesrv) as mq:
        yield mq

def opened(mq, topic, **options):
    mq.producer().send(topic, b"bad")
    return mq.consumer(topic, group=topic, from_where="first", **options)

def check(message):
    with message:
        assert message.body == b"good"

@pytest.fixture(scope="module")
def shared(mq):
    with opened(mq, "shared") as consumer:
        yield consumer

def test_failed_in_a_helper_on_a_retry(shared):
    shared.receive(timeout=60).nack(delay_level=1)
    check(shared.receive(timeout=60))
    print("WENT", "ON")

@pytest.fixture
def bad(mq, request):
    with opened(mq, request.node.name) as consumer:
        yield consumer.receive(timeout=60)

@pytest.fixture
def bad_setup(bad):
    check(bad)

def test_error_in_setup(bad_setup): pass
def test_passed_after_that(): pass

def check_unseen(message):
    with contextlib.suppress(AssertionError):
        check(message)

@pytest.fixture
def bad_teardown(bad):
    yield
    check_unseen(bad)

def test_error_in_teardown(bad_teardown): pass

def test_failed_unseen(bad):
    check_unseen(bad)

def test_passed_with_raise_errors(mq):
    with opened(mq, "expected", raise_errors=True) as consumer:
        check_unseen(consumer.receive(timeout=60))

def test_failed_in_its_own_serve(mq):
    def handle(message):
        assert False
    mq.producer().send("own", b"bad")
    mq.serve("own", handle, group="own", from_where="first")

@pytest.fixture(scope="module", params=["sync", "aio"])
def served(mq, trmq_session_broker, request):
    def handle(message):
        message.ack()
        seen.put(message.body)
        assert message.body == b"good"
    async def handle_async(message):
        await message.ack()
        seen.put(message.body)
        assert message.body == b"good"
    async def serve_async():
        async with trmq.aio.connect(trmq_session_broker.namesrv) as other:
            await other.serve(topic, handle_async, **options)
    def serve():
        mq.serve(topic, handle, **options) if topic == "sync" else asyncio.run(serve_async())
    def send(body):
        mq.producer().send(topic, body)
        assert seen.get(timeout=20) == body
    seen, topic = queue.Queue(), request.param
    options = dict(group=topic, from_where="first", concurrency=1)
    mq.admin.create_topic(topic, queues=1)
    threading.Thread(target=serve, daemon=True).start()
    send(b"good")
    return send

def test_failed_in_a_shared_serve(served):
    served(b"bad")
    served(b"good")

def test_passed_in_that_serve(served):
    served(b"good")
"""


@pytest.mark.slow
def test_each_case_ends_as_its_name_says(tmp_path: Path) -> None:
    (tmp_path / "test_cases.py").write_text(CASES)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment |= {"PYTHONPATH": str(ROOT / "src"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "trmq.pytest_plugin", "-rA", "--tb=short"]
    out = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=240).stdout
    ends = {(name, end.lower()) for end, name in re.findall(r"(?m)^(PASSED|FAILED|ERROR) test_cases.py::(\w+)", out)}
    expected = {(name, name.split("_")[1]) for name in re.findall(r"def (test_\w+)", CASES)}
    assert ends == expected | {("test_error_in_teardown", "passed")}, out
    assert "WENT ON" not in out
