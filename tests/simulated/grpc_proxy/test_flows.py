"""A bug in a flow goes to that flow's owner, and ends no connection and no session."""

import pytest
import trio

from simulated.grpc_proxy.rig import bodies, running
from trmq.errors import ConnectionLost
from trmq.grpc.keeper import Keeper
from trmq.grpc.session import TICK_S


def take_logged_bugs(caplog):
    """Remove them from the log, in which each test of this folder expects none."""
    bugs = [record for record in caplog.records if record.exc_info]
    caplog.clear()
    return bugs


@pytest.mark.parametrize("when", ["before its first wait", "after the broker's answer", "in a step"])
async def test_a_bug_in_a_background_flow_is_logged_for_its_client_and_ends_nothing(autojump_clock, seed, monkeypatch, caplog, when):
    send = Keeper._send

    def faulty(keeper, *arguments):
        if when == "after the broker's answer":
            yield from send(keeper, *arguments)
        if when == "in a step":
            yield lambda resume: 1 / 0
        raise ZeroDivisionError

    async with running(seed) as rig:
        consumer, producer = rig.client("consumer"), rig.client("producer")
        await producer.send("T", b"first")
        assert await consumer.receive("T", "other", invisible=None, wait=0) is not None
        sessions = list(rig.proxy.service.sessions.values())
        connections = [conn for session in sessions for conn in session.links.connections()]
        with monkeypatch.context() as patch:
            patch.setattr(Keeper, "_send", faulty)
            await trio.sleep(2 * TICK_S)
        bugs = take_logged_bugs(caplog)
        assert {(bug.exc_info[0], bug.getMessage()) for bug in bugs} == {
            (ZeroDivisionError, "background work for client 'consumer' has failed with an unexpected error; the server keeps running")
        }
        assert list(rig.proxy.service.sessions.values()) == sessions
        assert [conn for session in sessions for conn in session.links.connections()] == connections
        assert not any(session.channel.closed for session in sessions)
        await producer.send("T", b"second")
        assert b"second" in bodies(await consumer.receive("T", "other", invisible=None))


async def test_a_bug_in_the_last_report_does_not_hold_up_a_stop(autojump_clock, seed, monkeypatch, caplog):
    async with running(seed) as rig:
        await rig.client().receive("T", "g", invisible=None, wait=0)
        (session,) = rig.proxy.service.sessions.values()
        with monkeypatch.context() as patch, trio.fail_after(1):
            patch.setattr(Keeper, "_send", lambda *_: 1 / 0)
            await session.hand_over()
        assert [bug.exc_info[0] for bug in take_logged_bugs(caplog)] == [ZeroDivisionError]


async def test_a_bug_in_the_refusal_of_a_call_ends_only_that_call(autojump_clock, seed, monkeypatch, caplog):
    async with running(seed) as rig:
        client = rig.client()
        await client.send("T", b"first")
        (session,) = rig.proxy.service.sessions.values()
        channel = session.channel
        monkeypatch.setattr("trmq.grpc.service._refuse", lambda *_: 1 / 0)
        with pytest.raises(ConnectionLost, match="gRPC status 13: this endpoint has a bug"):
            await client.call("QueryRoute", topic="no such name!")
        assert [bug.exc_info[0] for bug in take_logged_bugs(caplog)] == [ZeroDivisionError]
        assert (channel.closed, channel.requests, channel.request_bytes) == (False, 0, 0)
