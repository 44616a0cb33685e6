"""An operator asks a gRPC consumer for its state, its stack, and a direct delivery."""

from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from simulated.grpc_proxy.rig import consumer_settings, running
from simulated.grpc_proxy.secured import ROOT, guarded
from trmq.grpc import schema as pb
from trmq.grpc.broker_requests import QUESTIONS_MAX, BrokerRequests
from trmq.grpc.http2 import framed
from trmq.remoting import RemotingClient
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.report import ConsumeMessageDirectlyResult, ConsumerRunningInfo
from trmq.wire.codes import RequestCode, ResponseCode

INFO, DIRECT = RequestCode.GET_CONSUMER_RUNNING_INFO, RequestCode.CONSUME_MESSAGE_DIRECTLY


@asynccontextmanager
async def operator(rig, credentials=None):
    """Yields a function that asks the client `one` of the group g. A direct delivery is of a new message."""
    async with rig.mq.producer() as producer:
        sent = await producer.send("T", b"direct" * 1000, tag="paid")
    remoting = RemotingClient(rig.cluster.world.hosts["client"], rig.nursery, credentials=credentials)
    fields = {"consumerGroup": "g", "clientId": "one", "jstackEnable": "true", "topic": "T", "msgId": sent.offset_message_id}
    yield partial(remoting.request, rig.cluster.address("a-0"), fields=fields, timeout=20)
    await remoting.aclose()


async def joined(client):
    stream = await client.telemetry(consumer_settings("g"))
    await stream.read(pb.TelemetryCommand)
    await trio.sleep(1)
    return stream


async def answer_all(stream, code, heard):
    while True:
        command, answer = await stream.read(pb.TelemetryCommand), pb.TelemetryCommand(status=pb.Status(code=code))
        if command.HasField("verify_message_command"):
            heard.append(command.verify_message_command.message)
            answer.verify_message_result.nonce = command.verify_message_command.nonce
        else:
            answer.thread_stack_trace.nonce = command.print_thread_stack_trace_command.nonce
            answer.thread_stack_trace.thread_stack_trace = "frame\n" * 300_000  # more than requestBodyBytesMax
        stream.write(framed(answer))


@pytest.mark.parametrize(("code", "result"), [(20000, "CR_SUCCESS"), (60000, "CR_LATER"), (50100, None)])
async def test_a_direct_delivery_has_the_listeners_result(autojump_clock, seed, code, result):
    async with running(seed) as rig, operator(rig) as ask:
        rig.nursery.start_soon(answer_all, await joined(rig.client()), code, heard := [])
        answer = await ask(DIRECT)
        assert [(one.topic.name, one.system_properties.tag, one.body) for one in heard] == [("T", "paid", b"direct" * 1000)]
        if result is None:
            assert "accepts no direct delivery" in answer.remark
        else:
            assert decode_body(answer.body, ConsumeMessageDirectlyResult).consume_result == result


async def test_the_broker_finds_the_endpoint_that_has_the_telemetry_stream(autojump_clock, seed):
    async with running(seed) as rig, operator(rig) as ask:
        await rig.client().receive("T", "g")
        await trio.sleep(1)
        sessions = rig.proxy.service.sessions
        sessions["another endpoint", b"one"] = sessions.pop(("", b"one"))
        assert "no Telemetry stream" in (await ask(DIRECT)).remark
        rig.nursery.start_soon(answer_all, await joined(rig.client()), 20000, [])
        info = decode_body((await ask(INFO)).body, ConsumerRunningInfo)
        assert (info.properties["PROP_CONSUME_TYPE"], info.jstack[:6]) == ("CONSUME_PASSIVELY", "frame\n")
        assert (await ask(DIRECT)).code == ResponseCode.SUCCESS


@pytest.mark.parametrize(("code", "result"), [(INFO, ResponseCode.SUCCESS), (DIRECT, ResponseCode.SYSTEM_ERROR)])
async def test_only_a_question_goes_to_the_next_endpoint_if_the_first_one_ends(autojump_clock, seed, monkeypatch, code, result):
    def first_one_ends(requests, conn, command):
        if command.code == code and requests._session.telemetry is None:
            return conn.close_soon("the endpoint restarts")
        return answer(requests, conn, command)

    answer = BrokerRequests.answer
    monkeypatch.setattr(BrokerRequests, "answer", first_one_ends)
    async with running(seed) as rig, operator(rig) as ask:
        await rig.add_proxy("second")
        await rig.client().receive("T", "g")
        await trio.sleep(1)
        rig.nursery.start_soon(answer_all, await joined(rig.client(at="second")), 20000, [])
        assert (await ask(code)).code == result


async def test_a_client_that_never_answers_still_has_a_state_and_leaves_nothing_behind(autojump_clock, seed):
    async with running(seed) as rig, operator(rig) as ask:
        await joined(rig.client())
        for _ in range(QUESTIONS_MAX + 1):
            info = decode_body((await ask(INFO)).body, ConsumerRunningInfo)
        assert "no stack" in info.jstack
        assert [one.topic for one in info.subscription_set] == ["T"]
        assert "has not answered" in (await ask(DIRECT)).remark


async def test_a_user_that_has_lost_the_right_gets_no_direct_delivery(autojump_clock, seed):
    async with guarded(seed) as (rig, client), operator(rig, ROOT) as ask:
        for resource in "Topic:T", "Group:g":
            await rig.admin.access.allow("ann", resource, "Sub")
        rig.nursery.start_soon(answer_all, await joined(client), 20000, heard := [])
        await rig.admin.access.deny("ann", "Topic:T", "Sub")
        await trio.sleep(3)
        assert "has no permission" in (await ask(DIRECT)).remark
        assert heard == []
