"""What the pytest plugin does with a check that fails in a handler or in `with message:`."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.source_tree import ROOT

CASES = """
import asyncio, contextlib, queue, threading, unittest, pytest, trio, trmq.aio, trmq.sync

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

def test_failed_after_its_ack(bad):
    bad.ack()
    check_unseen(bad)

def test_failed_unseen(bad):
    check_unseen(bad)

def test_passed_as_it_expects_the_failure(mq, trmq_failed_checks):
    with opened(mq, "expected", raise_errors=True) as consumer:
        check_unseen(consumer.receive(timeout=60))
    assert isinstance(trmq_failed_checks.pop(), AssertionError)

def test_passed_as_it_expects_one_failure_of_two_blocks(bad, trmq_failed_checks):
    with pytest.raises(AssertionError), bad, bad:
        assert False
    trmq_failed_checks.pop()

def test_failed_before_a_skip(bad):
    check_unseen(bad)
    pytest.skip("later")

class Case(unittest.TestCase):
    @pytest.fixture(autouse=True)
    def keep(self, bad):
        self.bad = bad
    def test_failed_before_a_skip_of_unittest(self):
        check_unseen(self.bad)
        self.skipTest("later")

@pytest.mark.xfail(strict=True)
def test_xfail_by_its_marker(bad):
    check_unseen(bad)

def test_xfail_in_the_block(bad):
    with bad:
        pytest.xfail("no check")

def by_assert():
    assert False

def by_fail():
    pytest.fail("wrong")

def by_raises():
    with pytest.raises(ValueError):
        pass

def by_group():
    raise BaseExceptionGroup("tasks", [pytest.fail.Exception("wrong"), ValueError()])

def test_failed_beside_ctrl_c(bad):
    with contextlib.suppress(BaseExceptionGroup), bad:
        raise BaseExceptionGroup("tasks", [AssertionError(), KeyboardInterrupt()])

def serve_in(face, namesrv, topic, handle, **options):
    options |= dict(group=topic, from_where="first", concurrency=1)
    async def handle_async(message):
        handle(message)
    async def main(connect):
        async with connect(namesrv) as mq:
            await mq.serve(topic, handle_async, **options)
    with contextlib.suppress(BaseException):
        if face == "sync":
            with trmq.sync.connect(namesrv) as mq:
                mq.serve(topic, handle, **options)
        elif face == "aio":
            asyncio.run(main(trmq.aio.connect))
        else:
            trio.run(main, trmq.connect)

@pytest.mark.parametrize("face", ["trio", "aio", "sync"])
@pytest.mark.parametrize("how, raise_errors", [(by_assert, True), (by_fail, False), (by_raises, True), (by_group, False)])
def test_failed_in_a_thread(mq, trmq_session_broker, face, how, raise_errors):
    topic = trmq_session_broker.unique("thread")
    mq.producer().send(topic, b"bad")
    args = (face, trmq_session_broker.namesrv, topic, lambda message: how())
    thread = threading.Thread(target=serve_in, args=args, kwargs=dict(raise_errors=raise_errors), daemon=True)
    thread.start()
    thread.join(60)
    if thread.is_alive():
        pytest.exit("serve went on")

def test_failed_in_its_own_serve(mq):
    def handle(message):
        assert False
    mq.producer().send("own", b"bad")
    mq.serve("own", handle, group="own", from_where="first")

@pytest.fixture(scope="module", params=["trio", "aio", "sync"])
def served(mq, trmq_session_broker, request):
    def handle(message):
        seen.put(message.body)
        if message.reconsume_times == 0:
            {b"good": lambda: None, b"bad": by_assert, b"fail": by_fail}[message.body]()
    def send(body):
        mq.producer().send(topic, body)
        while seen.get(timeout=20) != body:
            pass
    seen, topic = queue.Queue(), request.param
    mq.admin.create_topic(topic, queues=1)
    threading.Thread(target=serve_in, args=(topic, trmq_session_broker.namesrv, topic, handle), daemon=True).start()
    send(b"good")
    return send

@pytest.mark.parametrize("body", [b"bad", b"fail"])
def test_failed_in_a_shared_serve(served, body):
    served(body)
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
    ends = {(name, end.lower()) for end, name in re.findall(r"(?m)^(PASSED|FAILED|ERROR|XFAIL) test_cases.py::(?:Case::)?(\w+)", out)}
    expected = {(name, name.split("_")[1]) for name in re.findall(r"def (test_\w+)", CASES)}
    assert ends == expected | {("test_error_in_teardown", "passed")}, out
    assert "WENT ON" not in out
    assert "Empty" not in out, "a shared serve has ended"
