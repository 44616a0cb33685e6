"""Requests that a server of the same process handles in its client's task."""

from contextlib import asynccontextmanager

import pytest
import trio

from simulated.remoting.helpers import PORT, Echo, Late
from trmq.errors import ConnectionLost
from trmq.remoting import RemotingClient, serve_remoting
from trmq.remoting.hub import Hub
from trmq.remoting.local import LocalPort
from trmq.sim.world import World
from trmq.wire.command import encode_response
from trmq.wire.headers.pop import PollingInfoResponse

FIELDS = PollingInfoResponse(7)


@pytest.fixture(autouse=True)
def _no_round_is_long(monkeypatch):
    monkeypatch.setattr(Hub, "is_late", False)


@asynccontextmanager
async def connected(service):
    """A client's connection, and the scope of the server."""
    host = LocalPort(lambda: f"127.0.0.1:{PORT}").host(World(0).host("server"))
    async with trio.open_nursery() as nursery:
        scope = trio.CancelScope()

        async def serve(task_status):
            with scope:
                await serve_remoting(host, service, ("", PORT), task_status=task_status)

        conn = await RemotingClient(host, nursery).connection(await nursery.start(serve))
        await conn.request(10, timeout=1)
        await trio.sleep(1)
        service.seen.clear()
        yield conn, scope
        nursery.cancel_scope.cancel()


async def test_a_request_and_its_answer_pass_as_objects_without_a_task_switch(autojump_clock):
    async with connected(Echo(code1=lambda conn, command: command.succeed(command.content, b"x"))) as (conn, _):
        answers = []
        conn.request_now(1, FIELDS, answers.append)
        assert answers[0].header(PollingInfoResponse) is FIELDS


async def test_a_request_does_not_overtake_one_that_the_reader_has_not_read(autojump_clock):
    async with connected(service := Echo()) as (conn, _):
        conn.request_then(10, None, b"first", lambda answer: None)
        conn.request_now(10, FIELDS, lambda answer: None)
        await trio.sleep(1)
        assert service.seen == [b"first", b""]


async def test_a_port_that_is_closing_handles_nothing(autojump_clock):
    async with connected(service := Echo()) as (conn, server):
        answers = []
        server.cancel()
        conn.request_now(10, FIELDS, answers.append)
        await trio.sleep(1)
        assert (service.seen, list(map(type, answers))) == ([], [ConnectionLost])


async def test_a_request_in_steps_goes_to_the_reader_and_is_answered_once(autojump_clock):
    def in_steps(conn, command):
        yield
        return encode_response(command, 0, command.ext)

    async with connected(Echo(code1=in_steps)) as (conn, _):
        answers = []
        conn.request_now(1, FIELDS, answers.append)
        await trio.sleep(1)
        assert [answer.header(PollingInfoResponse) for answer in answers] == [FIELDS]


async def test_a_failed_commit_ends_the_server_and_not_the_caller(autojump_clock):
    service, returned = Echo(code1=lambda conn, command: Late(command)), []
    service.finish = lambda conn, deferred: 1 / 0

    async def commit():
        async with connected(service) as (conn, _):
            returned.append(conn.request_now(1, FIELDS, lambda answer: None))
            await trio.sleep(1)

    with pytest.raises(ExceptionGroup) as caught:
        await commit()
    assert caught.group_contains(ZeroDivisionError)
    assert returned
