"""What a proxy needs of an elected group, so that its clients notice no failover."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
import trio

from simulated.broker.produce.marking import AGAIN, ask, many, offsets, one
from simulated.failover.group import MODES, OK, group
from trmq.broker.serving.handlers.produce import send
from trmq.errors import ConnectionLost
from trmq.message import LITE_TOPIC
from trmq.wire.codes import RequestCode
from trmq.wire.command import encode_response
from trmq.wire.hand_over import NOT_MASTER, NotTheMaster, refusal_of
from trmq.wire.headers.send import EndTransaction

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("mode", MODES)]
HALF = one("half", {"TRAN_MSG": "true", "PGROUP": "p"}, sys_flag=4)


async def successor(made, old):
    """The next master, as soon as it listens."""

    def serving():
        return [name for name, broker in made.lab.brokers.items() if name != old and broker.rounds.serving and not broker.is_slave]

    with trio.fail_after(20):
        while not serving():
            await trio.sleep(0.001)
    return serving()[0]


async def test_repeats_through_two_failovers_are_stored_once_and_in_order(autojump_clock, mode):
    async with group(mode) as made:
        master, requests = await made.master(), [one("a"), one("a"), one("b")]
        await ask(await made.client(master), requests[0])
        for count in 2, 3:
            await made.settled()
            made.crash(old := master)
            master = await successor(made, old)
            assert offsets(await ask(await made.client(master), *requests[:count], mark=AGAIN)) == list(range(count))
            await made.start(old)
        assert await made.read(master) == [b"a", b"a", b"b"]


async def test_a_send_and_its_repeats_meet_at_the_successor_of_a_hand_over(autojump_clock, mode):
    async with group(mode) as made:
        old = await made.master()
        client = await made.client(old)
        await ask(client, one("first"))
        await made.settled()
        async with made.lab.connect() as mq:
            await mq.admin.elections.transfer(made.lab.address(old), made.lab.address(made.others(old)[0]))
        new = await made.master(but=old)
        ways = [partial(ask, client), partial(ask, await made.client(new), mark=AGAIN), partial(ask, await made.client(old), mark=AGAIN)]
        for turn in range(3):
            for way in ways[turn:] + ways[:turn]:
                assert offsets(await way(one(f"k{turn}"), one(f"k{turn}"))) == [1 + 2 * turn, 2 + 2 * turn]


@pytest.mark.parametrize("is_committed", [False, True])
async def test_a_repeated_end_commits_once_and_waits_for_the_slave(autojump_clock, mode, is_committed):
    async with group(mode) as made:
        client = await made.client(old := await made.master())
        (half,) = await ask(client, HALF)
        end = RequestCode.END_TRANSACTION, EndTransaction("p", 0, int(half.ext["msgId"][-16:], 16), 8, "half"), b""
        await made.settled()
        await ask(client, *[end] * is_committed)
        made.crash(old)
        client = await made.client(new := await successor(made, old))
        assert [answer.code for answer in await ask(client, end, end)] == [OK, OK]
        (slave,) = set(made.lab.brokers) - {new}
        assert made.log(slave).count(b"half\x01T") == 1  # its body, and the length and name of its topic
        assert await made.read(new) == [b"half"]


async def test_a_new_master_takes_each_kind_of_send_before_its_slave_has_connected(autojump_clock, mode):
    requests = one(), HALF, one("l", {LITE_TOPIC: "l"}), one("d", {"DELAY": "3"}), one("t", {"TIMER_DELAY_SEC": "9"}), many("a", "b")
    async with group(mode) as made:
        client = await made.client(old := await made.master())
        await made.settled()
        await ask(client, *requests)
        made.crash(old)
        new, answers = await successor(made, old), []
        (slave,) = set(made.lab.brokers) - {new}

        async def send_alone(request, mark):
            answers.extend(await ask(await made.client(new), request, mark=mark))

        made[slave].host.pause()
        async with trio.open_nursery() as nursery:
            for request in requests:
                nursery.start_soon(send_alone, request, None)
                nursery.start_soon(send_alone, request, AGAIN)
            await trio.sleep(0.3)
            made[slave].host.resume()
        assert [answer.remark for answer in answers if answer.code] == []


async def test_a_reply_waits_at_a_new_master_for_the_heartbeat_of_its_requester(autojump_clock, mode):
    async with group(mode) as made, trio.open_nursery() as nursery:
        made.crash(old := await made.master())
        new = await successor(made, old)
        requester, replier, topic = await made.client(new), await made.client(new), f"{made[new].config.broker_cluster_name}_REPLY_TOPIC"

        @nursery.start_soon
        async def come_late():
            await trio.sleep(0.2)
            await requester.heartbeat("", producer="p")
            await trio.sleep(0.1)
            requester.conn.post(encode_response(requester.told[0], OK))

        replies = [one(name, {"REPLY_TO_CLIENT": name}, topic, code=325) for name in ("gone", requester.name)]
        assert [answer.code for answer in await ask(replier, *replies)] == [1, OK]


@pytest.mark.parametrize("fault", ["cut", "reset", "stop", "drain"])
async def test_a_master_whose_role_ends_refuses_only_as_not_the_master(autojump_clock, mode, fault, monkeypatch):
    monkeypatch.setattr(send, "PARTS_A_STEP", 1)
    async with group(mode, hand_over_drain_ms=1000) as made, trio.open_nursery() as nursery:
        client, answers = await made.client(old := await made.master()), []
        await ask(client, one())
        await made.settled()

        async def send_some():
            with suppress(ConnectionLost), trio.move_on_after(2.8):  # then a proxy gives up
                answers.extend(await ask(client, one(), HALF, many(*"abcd")))

        if fault == "stop":
            made[old].stop()
        elif fault == "drain":
            nursery.start_soon(made[old].drain)
        else:
            made.cut(old)
        for other in made.others(old) if fault == "reset" else ():
            made.world.net.reset(f"broker-{old}", f"broker-{other}")
        for _ in range(60):
            nursery.start_soon(send_some)
            await trio.sleep(0.05)
        await trio.sleep(3)
        assert {answer.remark for answer in answers if answer.code and not isinstance(refusal_of(answer), NotTheMaster)} == set()


async def test_older_clients_cannot_take_a_doubt_for_a_hand_over(autojump_clock, mode, monkeypatch):
    async with group(mode) as made:
        client = await made.client(master := await made.master())
        monkeypatch.setattr(type(made[master].failover.serving.rule), "is_cut_off", True)
        (answer,) = await ask(
            client, one("r", {"REPLY_TO_CLIENT": "gone"}, f"{made[master].config.broker_cluster_name}_REPLY_TOPIC", code=325)
        )
        assert isinstance(refusal_of(answer), NotTheMaster)
        assert NOT_MASTER not in answer.ext


async def test_a_transfer_that_never_reaches_the_master_fails_with_that_cause(autojump_clock, mode):
    async with group(mode) as made, made.lab.connect() as mq:
        old = await made.master()
        wrong_port = made.lab.address(old).partition(":")[0] + ":9999"
        with pytest.raises(ConnectionLost) as caught:
            await mq.admin.elections.transfer(wrong_port, made.lab.address(made.others(old)[0]))
        assert caught.value.definite
