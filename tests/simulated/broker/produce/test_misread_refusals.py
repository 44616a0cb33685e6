"""No refusal makes an official client drop or skip a message. docs/internals/apache/refusals.md has the habits of these clients."""

from functools import partial
from unittest.mock import patch

import pytest
import trio

from simulated.broker.harness import running, send_header
from simulated.broker.pair import pair
from simulated.broker.secured import ROOT, SECURED, member, signing
from simulated.failover.group import MODES, group
from trmq.common.record import decode_records
from trmq.errors import RequestTimeout
from trmq.remoting import connection
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import encode_request

GO, CPP, JAVA_4, JAVA_5 = ("GO", 317), ("CPP", 333), ("JAVA", 409), ("JAVA", 515)
QUERY = RequestCode.QUERY_CONSUMER_OFFSET, {"consumerGroup": "g", "topic": "T", "queueId": "0"}


async def ask_as(kind, client, code, fields, body=b""):
    """The answer to a request of this kind of client, or None for silence."""
    language, version = kind

    def encode_once(*request, **_options):
        patched.stop()  # the brokers' own requests keep their language
        return encode_request(*request, language=language, version=version)

    patched = patch.object(connection, "encode_request", encode_once)
    patched.start()
    try:
        return await client.ask(code, fields, body, timeout=15)
    except RequestTimeout:
        return None


async def give_up(kind, client, sent, **fields):
    header = {"offset": str(int(sent.ext["msgId"][-16:], 16)), "group": "g", "delayLevel": "-1"}
    return await ask_as(kind, client, RequestCode.CONSUMER_SEND_MSG_BACK, header | fields)


def dead_letters(broker):
    return [one.body for part in broker.store.pull("%DLQ%g", 0, 0, 100, 1 << 20, None).slices for one in decode_records(part)]


def slow_down_flushes(lab):
    lab.disk.latency = lambda op, path: 7.0 if op == "sync" and path.startswith("commitlog") else 0.0


@pytest.mark.parametrize("fields", [{"offset": "999999"}, {"group": "no such group!"}, {"originMsgId": "another"}])
async def test_go_hears_no_refusal_of_a_send_back(autojump_clock, fields):
    async with running() as lab:
        client = await lab.client()
        sent = await client.send()
        assert await give_up(GO, client, sent, **fields) is None
        assert (await give_up(JAVA_4, client, sent, **fields)).code != 0
        assert (await give_up(GO, client, sent)).code == 0


async def test_go_hears_nothing_of_a_copy_that_is_not_flushed(autojump_clock):
    async with running(flush_disk_type="SYNC_FLUSH") as lab:
        client = await lab.client()
        sent = await client.send()
        slow_down_flushes(lab)
        assert await give_up(GO, client, sent) is None


async def test_go_hears_nothing_from_a_full_disk(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        sent = await client.send("T", bytes(100_000))
        lab.disk.capacity = lab.disk.used
        assert await give_up(GO, client, sent) is None


@pytest.mark.parametrize("asked", ["a", "a1"])
async def test_a_read_only_group_takes_a_message_back_from_go(autojump_clock, asked):
    async with pair() as made:
        client = await made.client()
        sent = await client.send("T", b"bad")
        assert (await client.ask(RequestCode.UPDATE_BROKER_CONFIG, None, b"brokerPermission=4")).code == 0
        assert (await give_up(JAVA_5, client, sent)).code == ResponseCode.NO_PERMISSION
        assert (await give_up(GO, await made.client(asked), sent)).code == 0
        assert dead_letters(made.lab.brokers["a"]) == [b"bad"]


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_a_master_that_returned_as_a_slave_passes_a_send_back_on(autojump_clock, mode):
    async with group(mode) as made:
        first = await made.master()
        sent = await (await made.client(first)).send("T", b"bad")
        made.crash(first)
        second = await made.master(but=first)
        await made.start(first)
        await made.settled()
        assert (await give_up(GO, await made.client(first), sent)).code == 0
        assert dead_letters(made[second]) == [b"bad"]


async def test_go_hears_nothing_from_a_slave_without_a_master(autojump_clock):
    async with pair() as made:
        sent = await (await made.client()).send()
        made.lab.world.host("broker-a").crash("kill")
        assert await give_up(GO, await made.client("a1"), sent) is None


async def test_a_slave_passes_on_only_what_the_caller_may_read(autojump_clock):
    async with pair(slave=SECURED, **SECURED) as made:
        root = await signing(made.lab, ROOT)
        client = await member(made.lab, "shop", "Topic:T Sub", "Group:g Sub", broker="a1")
        secret, own = await root.send("S", b"secret"), await root.send("T", b"own")
        await trio.sleep(1)
        assert await give_up(GO, client, secret) is None
        assert await give_up(GO, client, own, group="h") is None
        assert (await give_up(GO, client, own)).code == 0
        assert dead_letters(made.lab.brokers["a"]) == [b"own"]


@pytest.mark.parametrize("properties", ["", "WAIT\x01false\x02"], ids=["first retry", "later retry"])
@pytest.mark.parametrize("times", [1, 99], ids=["retry", "dead letter"])
async def test_javas_own_copy_fails_unless_it_is_safe(autojump_clock, properties, times):
    async with running(flush_disk_type="SYNC_FLUSH") as lab:
        client = await lab.client()
        await client.heartbeat()
        header = send_header("%RETRY%g", properties, producer_group="CLIENT_INNER_PRODUCER", reconsume_times=times)
        send_copy = partial(ask_as, JAVA_5, client, RequestCode.SEND_MESSAGE_V2, header, b"bad")
        assert (await send_copy()).code == 0
        slow_down_flushes(lab)
        assert (await send_copy()).code == ResponseCode.SYSTEM_ERROR


async def test_a_refused_query_does_not_look_like_a_group_without_an_offset(autojump_clock):
    async with running(**SECURED) as lab:
        client = await member(lab, "shop", "Topic:T Sub")
        assert await ask_as(JAVA_4, client, *QUERY) is None
        assert (await ask_as(JAVA_5, client, *QUERY)).code == ResponseCode.NO_PERMISSION
        answer = await ask_as(CPP, client, *QUERY)
        assert (answer.code, answer.ext["offset"]) == (0, "-2")


@pytest.mark.parametrize("kind", [JAVA_4, CPP])
async def test_each_client_hears_that_its_group_has_no_offset(autojump_clock, kind):
    async with running() as lab:
        assert (await ask_as(kind, await lab.client(), *QUERY)).code == ResponseCode.QUERY_NOT_FOUND


async def test_a_message_without_room_for_a_retrys_properties_does_not_hold_up_go(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        sent = await client.send("T", b"bad", {"long": "x" * 32_650})
        assert (await give_up(GO, client, sent, delayLevel="0")).code == 0
        assert dead_letters(lab.broker) == [b"bad"]


async def test_an_expired_message_does_not_hold_up_go(autojump_clock, caplog):
    async with running() as lab:
        client = await lab.client()
        expired = await client.send("T", bytes(600_000))
        await client.send("T", bytes(600_000))
        with trio.fail_after(60):
            while not lab.broker.store.min_phy:
                await lab.broker.opened.store_service.cleaner.clean(lab.broker.now_ms(), at_once=True)
                await trio.sleep(1)
        assert (await give_up(JAVA_5, client, expired)).code == ResponseCode.SYSTEM_ERROR
        assert (await give_up(GO, client, expired)).code == 0
        assert "retention has deleted" in caplog.text
        lab.broker.topics.create("compacted", 1).attributes["cleanup.policy"] = "COMPACTION"
        assert await give_up(GO, client, expired, originTopic="compacted") is None
