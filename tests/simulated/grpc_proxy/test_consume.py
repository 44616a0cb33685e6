"""Receives, leases and sessions."""

import gc
from contextlib import suppress
from functools import partial
from weakref import ref

import pytest
import trio

from simulated.grpc_proxy.rig import bodies, consumer_settings, refused, running
from trmq.common.record import HEAD_V4, encode_record
from trmq.errors import RequestTimeout, TrmqError
from trmq.grpc import schema as pb
from trmq.grpc.http2 import Call
from trmq.grpc.leases import Leases
from trmq.wire.codes import RequestCode


def attempts(messages):
    return [message.system_properties.delivery_attempt for message in messages]


async def forward(client, message, receipt=None):
    system = message.system_properties
    fields = {"receipt_handle": receipt or system.receipt_handle, "message_id": system.message_id}
    await client.call("ForwardMessageToDeadLetterQueue", topic="T", group="g", **fields)


async def test_an_empty_receive_is_held_and_answered_before_the_deadline(autojump_clock, seed):
    async with running(seed) as rig:
        queue, began = pb.MessageQueue(topic=pb.Resource(name="T")), trio.current_time()
        fields = {"batch_size": 1, "auto_renew": True, "long_polling_timeout": pb.time_of(20_000)}
        request = pb.ReceiveMessageRequest(group=pb.Resource(name="g"), message_queue=queue, **fields)
        (response,) = await rig.client().responses("ReceiveMessage", request, pb.ReceiveMessageResponse, 5)
        assert response.status.code == pb.Code.MESSAGE_NOT_FOUND
        assert trio.current_time() - began > 4


async def test_a_stale_receipt_is_invalid_and_a_new_proxy_takes_a_valid_one(autojump_clock, seed):
    async with running(seed) as rig:
        client = rig.client()
        await client.send("T", b"x")
        (first,), (second,) = await client.receive("T", "g"), await client.receive("T", "g", wait=15)
        assert attempts([first, second]) == [1, 2]
        await rig.restart("proxy")
        with refused("INVALID_RECEIPT_HANDLE"):
            await client.ack("g", first)
        await client.change("g", second, 5)
        await client.ack("g", second)
        assert await client.receive("T", "g", wait=20) == []


async def test_a_refused_change_returns_the_old_receipt(autojump_clock, seed):
    async with running(seed) as rig:
        request = pb.ChangeInvisibleDurationRequest(group=pb.Resource(name="g"), topic=pb.Resource(name="T"), receipt_handle="old")
        (response,) = await rig.client().responses("ChangeInvisibleDuration", request, pb.ChangeInvisibleDurationResponse)
        assert (response.status.code, response.receipt_handle) == (pb.Code.INVALID_RECEIPT_HANDLE, "old")


async def test_a_cancelled_receive_gives_its_messages_back(autojump_clock, seed):
    async with running(seed) as rig:
        client = rig.client()
        with trio.move_on_after(1):
            await client.receive("T", "g", invisible=3600, wait=20)
        await client.send("T", b"x")
        assert attempts(await client.receive("T", "g")) == [1]


async def test_a_tag_with_the_same_hash_is_left_out(autojump_clock, seed):
    async with running(seed) as rig:
        client = rig.client()
        for tag in ("Aa", "BB", "other"):
            await client.send("T", tag.encode(), tag=tag)
        assert bodies(await client.receive("T", "g", filter_expression=pb.FilterExpression(type=1, expression="Aa || c"))) == [b"Aa"]
        with refused("ILLEGAL_FILTER_EXPRESSION"):
            await client.receive("T", "h", filter_expression=pb.FilterExpression(type=2, expression="a >"))


async def test_a_push_consumer_keeps_its_messages_and_its_first_receipts(autojump_clock, seed):
    async with running(seed) as rig:
        client, other = rig.client(), rig.client("other")
        for body in (b"acked", b"dead"):
            await client.send("T", body)
        acked, dead = await client.receive("T", "g", invisible=None)
        for _ in range(4):
            assert await other.receive("T", "g", wait=20) == []
        client.wire.scope.cancel()
        await client.ack("g", acked)
        await forward(client, dead)
        (letter,) = await other.receive("%DLQ%g", "h")
        assert (letter.body, letter.system_properties.dead_letter_queue.topic) == (b"dead", "T")
        await trio.sleep(40)
        assert await other.receive("T", "g") == []


async def test_a_push_consumers_failure_waits_for_the_groups_delay(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_group("g", retry_delays=[7])
        client = rig.client()
        await client.send("T", b"x")
        await client.change("g", *await client.receive("T", "g", invisible=None), 0)
        assert await client.receive("T", "g", wait=6) == []
        assert attempts(await client.receive("T", "g", wait=3)) == [2]


@pytest.mark.parametrize(("says_so", "seconds", "attempt"), [(True, 0, 1), (False, 55, 2)])
async def test_the_messages_of_a_client_that_is_gone_come_again(autojump_clock, seed, says_so, seconds, attempt):
    async with running(seed) as rig:
        client = rig.client("gone", alive=False)
        await client.send("T", b"x")
        await client.receive("T", "g", invisible=None)
        await trio.sleep(1)
        assert [member["clientId"] for member in await rig.admin.members("g")] == ["gone"]
        assert (await rig.admin.running_info("g", "gone"))["properties"]["protocol"] == "gRPC"
        if says_so:
            await client.call("NotifyClientTermination")
        client.wire.scope.cancel()
        await trio.sleep(seconds)
        assert attempts(await rig.client("next").receive("T", "g")) == [attempt]
        await trio.sleep(1)
        assert [member["clientId"] for member in await rig.admin.members("g")] == ["next"]


async def test_a_receipt_with_another_log_offset_makes_no_dead_letter(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_topic("Secret", queues=1)
        client = rig.client()
        for topic in ("Secret", "T"):
            await client.send(topic, topic.encode(), message_id="same")
        (message,), (secret,) = await client.receive("T", "g"), await rig.stored("Secret")
        await forward(client, message, f"{message.system_properties.receipt_handle.rpartition(' ')[0]} {secret.phy_offset}")
        assert await rig.admin.dead_letters("g") == 0
        assert bodies(await client.receive("T", "g", wait=15)) == [b"T"]


async def test_a_repeated_call_asks_for_one_dead_letter_although_the_broker_takes_used_receipts(autojump_clock, seed, monkeypatch):
    def noted(leases, caller, lease, code, fields):
        codes.append(code)
        return request(leases, caller, lease, code, fields)

    codes, request = [], Leases._request
    monkeypatch.setattr(Leases, "_request", noted)
    for always_succeeds in "change", "ack":
        monkeypatch.setattr(Leases, always_succeeds, lambda *_: iter(()))
    async with running(seed) as rig:
        client = rig.client()
        for body in b"one", b"two":
            await client.send("T", body)
        for message in 2 * await client.receive("T", "g", invisible=None):
            await forward(client, message)
        assert codes.count(RequestCode.CONSUMER_SEND_MSG_BACK) == 2


async def test_an_orderly_group_ends_with_a_dead_letter_and_goes_on(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_group("g", consumeMessageOrderly=True, retryMaxTimes=1)
        client = rig.client()
        for body in (b"bad", b"next"):
            await client.send("T", body, message_group="k")
        seen = [body for _ in range(4) for body in bodies(await client.receive("T", "g", 1, wait=15))]
        assert seen[:3] == [b"bad", b"bad", b"next"]
        assert bodies(await rig.stored("%DLQ%g")) == [b"bad"]


async def test_settings_wait_until_a_broker_can_tell_the_order(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_group("g", consumeMessageOrderly=True, retryMaxTimes=3)
        client = rig.client()
        await client.call("QueryRoute", topic="T")
        await rig.cluster.kill("a-0")
        stream = await client.telemetry(consumer_settings("g"))
        await trio.sleep(2)
        await rig.cluster.restart("a-0")
        settings = (await stream.read(pb.TelemetryCommand)).settings
        assert (settings.subscription.fifo, settings.backoff_policy.max_attempts) == (True, 4)


async def test_a_restarted_broker_gets_the_lite_subscriptions_again(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_topic("Chat", attributes={"message.type": "LITE"})
        await rig.admin.create_group("g", attributes={"+lite.bind.topic": "Chat"})
        client = rig.client()
        await client.call("SyncLiteSubscription", topic="Chat", group="g", action=0, lite_topic_set=["mine", "former"])
        await client.call("SyncLiteSubscription", topic="Chat", group="g", action=1, lite_topic_set=["former"])
        await rig.restart("a-0")
        for name in ("former", "mine"):
            await client.send("Chat", name.encode(), lite_topic=name)
        (message,) = await client.receive("Chat", "g")
        assert message.system_properties.lite_topic == "mine"
        await client.ack("g", message)
        assert await client.receive("Chat", "g", wait=15) == []
        assert sum(queue.lag for queue in await rig.admin.progress("g")) == 0  # the parent topic's other message is not the group's


@pytest.mark.parametrize(("pause", "again"), [(1, []), (5, [2])])
async def test_a_response_is_renewed_only_if_the_client_reads_it_before_its_deadline(autojump_clock, seed, monkeypatch, pause, again):
    async with running(seed) as rig:
        client, other = rig.client(), rig.client("other")
        await client.call("QueryRoute", topic="T")
        receive_some = type(client.wire.stream).receive_some

        async def paused(stream, *size):
            data = await receive_some(stream, *size)
            await trio.sleep(pause if stream is client.wire.stream and b"the message" in data else 0)
            return data

        monkeypatch.setattr(type(client.wire.stream), "receive_some", paused)
        await client.call("Heartbeat")
        await other.send("T", b"the message")
        with suppress(RequestTimeout):
            await client.receive("T", "g", invisible=None, wait=1)
        await trio.sleep(40)
        assert attempts(await other.receive("T", "g")) == again


async def test_an_ack_shows_that_its_response_has_arrived(autojump_clock, seed, monkeypatch):
    monkeypatch.setattr(Call, "when_in_time", lambda call, then: None)
    async with running(seed) as rig:
        client = rig.client()
        for body in b"acked", b"kept":
            await client.send("T", body)
        acked, _ = await client.receive("T", "g", invisible=None)
        await client.ack("g", acked)
        await trio.sleep(40)
        assert await rig.client("other").receive("T", "g") == []


async def test_a_late_ack_is_refused(autojump_clock, seed):
    async with running(seed) as rig:
        client = rig.client()
        await client.send("T", b"x")
        messages = await client.receive("T", "g")
        await trio.sleep(11)
        with refused("INVALID_RECEIPT_HANDLE", "has passed"):
            await client.ack("g", *messages)
        assert attempts(await client.receive("T", "g")) == [2]


async def test_an_orderly_ack_counts_with_those_of_the_earlier_messages(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_group("g", consumeMessageOrderly=True)
        client = rig.client()
        for body in b"0", b"1", b"2", b"3":
            await client.send("T", body, message_group="k")
        first, *later = await client.receive("T", "g", 3, invisible=3600)
        await client.ack("g", *later)
        assert await client.receive("T", "g") == []
        await client.change("g", first, 1)
        again = await client.receive("T", "g", 3)
        assert bodies(again) == [b"0", b"1", b"2"]
        for message in reversed(again):
            await client.ack("g", message)
        await rig.restart("a-0")
        assert bodies(await client.receive("T", "g")) == [b"3"]


async def test_the_untried_messages_behind_a_dead_letter_are_delivered(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_group("g", consumeMessageOrderly=True, retryMaxTimes=0)
        client = rig.client()
        for body in (b"bad", b"next"):
            await client.send("T", body, message_group="k")
        assert [bodies(await client.receive("T", "g", wait=15)) for _ in range(2)] == [[b"bad", b"next"], [b"next"]]


async def test_a_body_that_looks_like_a_record_makes_no_dead_letter(autojump_clock, seed):
    async with running(seed) as rig:
        client, inside = rig.client(), rig.cluster._nodes["a-0"].server.store.max_phy + HEAD_V4.size
        record = encode_record(b"T", 0, 0, inside, b"forged", b"UNIQ_KEY\1same\2", 0, 0, 0, bytes(8), 0, bytes(8))
        await client.send("T", record, message_id="same")
        (message,) = await client.receive("T", "g")
        await forward(client, message, f"{message.system_properties.receipt_handle.rpartition(' ')[0]} {inside}")
        assert await rig.admin.dead_letters("g") == 0


async def test_a_client_that_is_gone_is_freed_without_the_collector(autojump_clock, seed):
    async with running(seed) as rig:
        client = rig.client(alive=False)
        gc.disable()
        try:
            await (await client.telemetry(consumer_settings("g"))).read(pb.TelemetryCommand)
            ill_filtered = partial(client.receive, filter_expression=pb.FilterExpression(type=2, expression="a >"))
            for method, arguments in ((client.send, ("T", b"")), (client.send, ("None", b"x")), (ill_filtered, ("T", "g"))):
                with pytest.raises(TrmqError):
                    await method(*arguments)
            await client.send("T", b"x")
            with trio.move_on_after(3):
                for wait in 1, 1, 25:
                    await client.receive("T", "g", invisible=None, wait=wait)
            parts = [ref(part) for one in rig.proxy.service.sessions.values() for part in (one, one.channel, *one.links.connections())]
            client.wire.scope.cancel()
            await trio.sleep(60)
            assert [part() for part in parts] == [None] * 3
        finally:
            gc.enable()


async def test_an_early_ack_is_forgotten_when_the_earlier_message_comes_again_alone(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_group("g", consumeMessageOrderly=True)
        client = rig.client()
        for body in b"0", b"1":
            await client.send("T", body, message_group="k")
        await client.ack("g", (await client.receive("T", "g"))[1])
        await client.ack("g", *await client.receive("T", "g", 1, wait=15))
        assert bodies(await client.receive("T", "g")) == [b"1"]


async def test_mistakes_that_a_client_may_hide_are_logged_once(autojump_clock, seed, caplog):
    async with running(seed) as rig:
        client = rig.client()
        await rig.admin.create_topic("F", attributes={"message.type": "FIFO"})
        await rig.admin.create_group("g", consumeMessageOrderly=False)
        for _ in range(2):
            with refused("TOPIC_NOT_FOUND"):
                await client.call("QueryRoute", topic="typo")
            await client.receive("F", "g", wait=0)
            await client.receive("T", "h", wait=0)
        assert [caplog.text.count(text) for text in ("topic create typo", "group create g --orderly", "group create h")] == [1, 1, 0]


async def test_a_broker_takes_a_whole_receipt_as_the_handle_of_an_ack(autojump_clock, seed):
    """Apache's proxy sends it so: with the log offset as a ninth part."""
    async with running(seed) as rig:
        client = rig.client()
        await client.receive("T", "g")
        await client.send("T", b"job")
        (message,) = await client.receive("T", "g")
        fields = {"consumerGroup": "g", "topic": "T", "queueId": "0", "offset": "0", "extraInfo": message.system_properties.receipt_handle}
        await rig.mq._instance.ask(rig.cluster.address("a-0"), RequestCode.ACK_MESSAGE, fields)
        assert await client.receive("T", "g", wait=20) == []


async def test_a_receive_and_an_ack_may_be_as_loose_as_at_apaches_proxy(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_group("g", consumeMessageOrderly=True)
        client = rig.client()
        await client.send("T", b"x")
        (message,) = await client.receive("T", "g", 0, broker="gone", attempt_id="long" * 500)
        system = message.system_properties
        system.receipt_handle = system.receipt_handle.rpartition(" ")[0]
        await client.ack("g", message)
        assert await client.receive("T", "g", wait=15) == []


async def test_the_later_subscriber_has_an_exclusive_lite_topic_after_a_restart(autojump_clock, seed):
    """The former one has no stream for the notice, so it goes on listing the name."""
    async with running(seed) as rig:
        await rig.admin.create_topic("Chat", attributes={"message.type": "LITE"})
        await rig.admin.create_group("g", attributes={"+lite.bind.topic": "Chat", "+lite.sub.model": "Exclusive"})
        old, new = rig.client("old"), rig.client("new")
        for client in old, new:
            await client.call("SyncLiteSubscription", topic="Chat", group="g", action=0, lite_topic_set=["s"])
            await trio.sleep(1)
        await rig.restart(await rig.cluster.master())
        await old.call("SyncLiteSubscription", topic="Chat", group="g", action=2, lite_topic_set=["s"])
        await new.send("Chat", b"x", lite_topic="s")
        assert bodies(await new.receive("Chat", "g")) == [b"x"]
