"""A client's connection at a simulated proxy: when its broker is lost, when the proxy stops, and when memory is short."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from simulated.broker.produce.marking import many
from simulated.client.lab import NAMES, Scripted
from simulated.failover.group import Group
from simulated.relay.machines import USERS
from simulated.relay.rig import BOTH, MASTER_PORT, PORT, SECOND_NAMES, answers, cluster, heartbeat, java, pull, raw, send
from simulated.tls.certificates import Authority
from simulated.tls.peers import is_closed
from trmq.broker.features.dedup.origins import Origins
from trmq.broker.serving.server.ports import MainPort
from trmq.errors import ConfigError
from trmq.host import Receiver
from trmq.relay.channel import StreamChannel
from trmq.relay.kept_link import GREETING_S
from trmq.relay.room import READ_BYTES
from trmq.relay.session import RelaySession
from trmq.relay.watch import Watch
from trmq.tls import client_host
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pop import PopMessage
from trmq.wire.repeat import RETURNED_AS
from trmq.wire.signature import ACCEPTS_SENDS

HELD = {"sys_flag": 6, "suspend_timeout_millis": 15_000, "queue_offset": 1}


async def served(lab, **where):
    """A connection that has stored the first message of the topic."""
    await answers(stream := await raw(lab, send(1), **where), 1)
    return stream


async def test_a_topic_that_has_just_become_read_only_takes_the_sends_of_an_old_route(autojump_clock):
    async with cluster("a") as lab:
        await lab.start_proxy()
        stream = await served(lab)
        async with lab.connect() as mq:
            await mq.admin.create_topic("T", perm=4)
        await trio.sleep(29)
        await stream.send_all(send(2))
        assert (await answers(stream, 1))[0].code == ResponseCode.SUCCESS


async def test_a_connection_outlives_a_restart_of_its_broker(autojump_clock):
    async with cluster("a") as lab:
        await lab.start_proxy()
        stream = await served(lab)
        lab.crash()
        await stream.send_all(send(2) + send(3))
        await lab.start_broker()
        assert [one.ext["queueOffset"] for one in await answers(stream, 2)] == ["1", "2"]


@pytest.mark.parametrize("with_header", [False, True])
async def test_a_message_without_a_key_whose_answer_is_lost_is_stored_once(autojump_clock, monkeypatch, with_header):
    def lose_answer(*arguments, **more):
        monkeypatch.undo()
        lab.world.net.reset("proxy", "broker-a")

    async with cluster() as lab:
        await lab.start_broker(proxy_protocol_trusted_addresses=lab.ip("proxy") if with_header else "")
        await lab.start_proxy(send_proxy_protocol=with_header)
        monkeypatch.setattr(RelaySession, "from_broker", lose_answer)
        code, header, body = many("")
        assert (await answers(await raw(lab, java(code, 1, header, body)), 1))[0].ext["queueOffset"] == "0"


async def test_a_repeat_at_the_same_broker_names_its_own_connection(autojump_clock, monkeypatch):
    def overtake(self, origins, by, now, producers):
        named.append(origins[-1] == RETURNED_AS + by.born_host.hex())
        return []

    def lose_answer(*arguments, **more):
        monkeypatch.undo()
        monkeypatch.setattr(Origins, "overtake", overtake)
        lab.world.net.reset("proxy", "broker-a")

    named = []
    async with cluster("a") as lab:
        await lab.start_proxy()
        monkeypatch.setattr(RelaySession, "from_broker", lose_answer)
        await served(lab)
    assert named == [True]


async def test_a_broker_forgets_both_addresses_of_a_connection_with_a_header(autojump_clock):
    async with cluster() as lab:
        broker = await lab.start_broker(proxy_protocol_trusted_addresses=lab.ip("proxy"))
        await lab.start_proxy(send_proxy_protocol=True)
        await (await served(lab)).aclose()
        await trio.sleep(5)
        assert [conn for some in broker.send_origins._open.values() for conn in some if conn.closed] == []


async def test_a_greeting_without_an_answer_does_not_stall_the_link(autojump_clock, monkeypatch):
    async with cluster("a") as lab:
        await lab.start_proxy()
        await answers(stream := await raw(lab, heartbeat(1, "g")), 1)
        monkeypatch.setattr(RelaySession, "from_broker", lambda *arguments, **more: None)
        lab.world.net.reset("proxy", "broker-a")
        await trio.sleep(1)
        monkeypatch.undo()
        await trio.sleep(GREETING_S)
        await stream.send_all(send(2))
        assert (await answers(stream, 1))[0].code == ResponseCode.SUCCESS


async def test_a_lock_at_a_frozen_broker_gets_one_answer_before_java_would_close_its_connection(autojump_clock):
    async with cluster("a") as lab:
        await lab.start_proxy()
        stream = await served(lab)
        lab.world.host("broker-a").pause()
        await stream.send_all(java(RequestCode.LOCK_BATCH_MQ, 2) + send(3))
        with trio.fail_after(1):
            assert (await answers(stream, 1))[0].code == ResponseCode.SYSTEM_ERROR
        lab.world.host("broker-a").resume()
        assert [one.opaque for one in await answers(stream, 1)] == [3]


async def test_a_group_that_is_down_answers_its_open_requests_and_refuses_connections_until_it_returns(autojump_clock):
    async with cluster("a") as lab:
        await lab.start_proxy()
        stream = await served(lab)
        lab.crash()
        await trio.sleep(3)  # the proxy still dials the dead machine
        await stream.send_all(pull(2, "GO", **HELD))
        assert (await answers(stream, 1))[0].code == ResponseCode.SYSTEM_ERROR
        assert await is_closed(stream, 1)
        await trio.sleep(0.1)
        with pytest.raises(ConnectionRefusedError):
            await raw(lab)
        await lab.start_broker()
        assert await lab.ports() == {("a", 0): MASTER_PORT}
        assert await lab.reached()


async def test_a_client_is_one_member_at_a_slave_to_which_two_ports_lead(autojump_clock):
    async with cluster() as lab:
        await lab.start_master()
        slave = await lab.start_slave()
        await lab.start_proxy()
        await trio.sleep(1)
        for port in MASTER_PORT, MASTER_PORT + 1:
            await answers(await raw(lab, heartbeat(1, "g"), port=port), 1)
        lab.crash()
        await trio.sleep(4)
        assert len(slave.clients.consumers["g"].members) == 1
        assert await lab.ports() == {("a", 0): MASTER_PORT}


async def test_a_consumer_that_its_broker_has_expelled_returns_only_when_it_speaks(autojump_clock):
    async with cluster() as lab:
        broker = await lab.start_broker(channel_expired_timeout=30_000)
        await lab.start_proxy()
        await answers(stream := await raw(lab, heartbeat(1, "g")), 1)
        await trio.sleep(45)
        assert "g" not in broker.clients.consumers
        await stream.send_all(send(2))
        await trio.sleep(1)
        assert "g" in broker.clients.consumers


@pytest.mark.parametrize("end", ["close", "close and reset", "reset"])
async def test_an_old_one_way_send_of_a_client_that_has_left_reaches_a_late_broker(autojump_clock, monkeypatch, end):
    async def read_until_reset(channel, receiver, running, read=StreamChannel._read):
        """An answer to a client that has closed causes a reset, and a real socket's channel notices that."""

        def received(data):
            if data or end != "reset":
                receiver.received(data)

        await read(channel, Receiver(receiver.wanted, received, receiver.sent), running)
        running.cancel()

    if end != "close":
        monkeypatch.setattr(StreamChannel, "_read", read_until_reset)
    async with cluster("a") as lab:
        await lab.start_proxy()
        stream = await served(lab)
        lab.crash()
        await trio.sleep(0.1)
        await stream.send_all(send(2, oneway=True))
        await trio.sleep(3)
        await stream.aclose()
        await trio.sleep(0.1)
        lab.world.net.cut("proxy", "broker-a")  # a dial that the booting machine refuses would end the link
        await lab.start_broker()
        lab.world.net.heal()
        await trio.sleep(1)
        assert (await (await lab.client()).send()).ext["queueOffset"] == "2"


async def test_one_way_sends_before_a_close_are_stored(autojump_clock):
    async with cluster("a") as lab:
        await lab.start_proxy()
        await (await raw(lab, *(send(opaque, oneway=True) for opaque in range(200)))).aclose()
        await trio.sleep(1)
        assert (await (await lab.client()).send()).ext["queueOffset"] == "200"


async def test_a_stop_closes_the_ports_and_answers_each_open_request(autojump_clock):
    async with cluster("a") as lab:
        proxy = await lab.start_proxy()
        stream = await served(lab)
        await stream.send_all(pull(2, "JAVA", **HELD | {"subscription": "none"}) + send(3))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(proxy.drain)
            assert [one.code for one in await answers(stream, 2)] == [ResponseCode.SUCCESS, ResponseCode.GO_AWAY]
        assert proxy.problem()
        assert lab.world.host("proxy").listeners.keys() == {PORT}
        assert await is_closed(stream, 1)


@pytest.mark.parametrize("frame", [bytes(4), b"\x7f" * 8, b"\0\0\0\x06\0\0\0\x02{]"], ids=["empty", "oversized", "malformed"])
async def test_an_invalid_frame_ends_only_its_link(autojump_clock, frame):
    async with cluster("a") as lab:
        proxy = await lab.start_proxy()
        other, stream = await served(lab), await raw(lab, send(1), frame)
        assert (await answers(stream, 1))[0].code == ResponseCode.SUCCESS
        assert await is_closed(stream, 1)
        await other.send_all(send(2))
        assert (await answers(other, 1))[0].code == ResponseCode.SUCCESS
        assert proxy.links.rooms.requests.used == 0


async def test_a_full_budget_slows_the_senders_of_a_group_without_a_master_and_no_others(autojump_clock):
    async def flood():
        stream = await raw(lab, *(send(opaque, bytes(20_000)) for opaque in range(10)))
        codes.extend(one.code for one in await answers(stream, 10))

    async with cluster("a", "b") as lab:
        room, codes = (await lab.start_proxy(buffer_bytes_max=1 << 20)).links.rooms.requests, []
        lab.crash("a")
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(flood)
            await trio.sleep(0.5)
            assert room.is_tight
            assert room.used <= room.size + READ_BYTES
            with trio.fail_after(0.1):
                await served(lab, port=MASTER_PORT + 20)
            await lab.start_broker("a")
        assert codes == [ResponseCode.SUCCESS] * 200
        assert room.used == 0


async def test_a_client_that_stalls_within_a_large_frame_makes_room_for_others(autojump_clock):
    async with cluster("a") as lab:
        await lab.start_proxy(buffer_bytes_max=1 << 20)
        large = send(1, bytes(400_000))
        stalled = await raw(lab, large[:-1000])
        await trio.sleep(1)
        with trio.fail_after(15):
            assert (await answers(await raw(lab, large), 1))[0].code == ResponseCode.SUCCESS
        assert await is_closed(stalled, 1)


async def test_tls_that_ends_at_the_proxy_goes_on_to_the_next_broker_and_only_for_tls_clients(autojump_clock, tmp_path):
    """The broker's certificate names only the broker, and the PROXY header precedes the handshake."""
    ca = Authority(tmp_path / "ca")
    async with cluster(**ca.mutual(NAMES)) as lab:
        keys = ca.mutual(lab.ip("broker-a")) | {"proxy_protocol_trusted_addresses": lab.ip("proxy")}
        await lab.start_broker(**keys)
        permissive = ca.mutual(lab.ip("proxy")) | {"tls_mode": "permissive", "tls_enable": True}
        await lab.start_proxy(**permissive, remoting_tls_ends_at_proxy=True, send_proxy_protocol=True)
        stream = await served(lab, host=client_host(lab.world.host("client"), ca.client()))
        with suppress(trio.BrokenResourceError):
            await answers(await raw(lab, send(7)), 1)
        lab.crash()
        await stream.send_all(send(2, bytes(200_000)))
        await lab.start_broker(**keys)
        assert (await answers(stream, 1))[0].ext["queueOffset"] == "1"


async def test_tls_cannot_end_at_a_proxy_without_a_certificate(autojump_clock):
    async with cluster() as lab:
        with pytest.raises(ConfigError, match="certPath"):
            await lab.start_proxy(remoting_tls_ends_at_proxy=True)


async def test_a_proxy_does_not_lend_its_certificate_unasked(autojump_clock, tmp_path):
    async with cluster() as lab:
        with pytest.raises(ConfigError, match=r"need\.client\.auth"):
            await lab.start_proxy(**Authority(tmp_path / "ca").mutual("proxy", tls_client_auth="none"), remoting_tls_ends_at_proxy=True)


@pytest.mark.parametrize("language", ["JAVA", "PYTHON"])
async def test_a_new_proxy_leaves_a_slave_that_one_name_server_still_lists_as_the_master(autojump_clock, monkeypatch, language):
    async def ask_with_one_behind(watch, server):
        return {"a": {0: lab.address("a1")}} if server[0] == SECOND_NAMES else await ask(watch, server)

    ask = Watch._ask
    monkeypatch.setattr(Watch, "_ask", ask_with_one_behind)
    async with cluster() as lab:
        await lab.start_names("second", SECOND_NAMES)
        await lab.start_master()
        await lab.start_slave()
        await lab.start_proxy(**BOTH)
        assert (await lab.reached())["brokerId"] == "1"
        await answers(await raw(lab, send(1, language=language)), 1)
        await trio.sleep(1)
        assert (await lab.reached())["brokerId"] == "0"


async def test_a_new_proxy_leaves_a_former_master_although_tls_passes_through(autojump_clock, monkeypatch, tmp_path):
    async def ask_with_one_behind(watch, server):
        return {"a": {0: lab.address("a1")}} if server[0] == SECOND_NAMES else await ask(watch, server)

    ask, ca, codes = Watch._ask, Authority(tmp_path / "ca"), []
    monkeypatch.setattr(Watch, "_ask", ask_with_one_behind)
    async with cluster() as lab:
        keys = ca.mutual(lab.ip("proxy")) | {"tls_mode": "permissive", "tls_enable": False}
        await lab.start_names("second", SECOND_NAMES)
        await lab.start_master(**keys)
        await lab.start_slave(**keys)
        await lab.start_proxy(**BOTH, **keys)
        for opaque in range(3):
            (answer,) = await answers(await raw(lab, send(opaque), host=client_host(lab.world.host("client"), ca.client())), 1)
            codes.append(answer.code)
            await trio.sleep(2)
    assert codes[1:] == [ResponseCode.SUCCESS] * 2


@pytest.mark.parametrize("other", ["master", "master with users", "slave", "earlier release", "silent"])
async def test_tls_that_passes_through_leaves_a_slave_only_for_a_broker_that_accepts_sends(autojump_clock, monkeypatch, tmp_path, other):
    async def ask_with_two_masters(watch, server):
        name = "a1" if server[0] == SECOND_NAMES else "a2" if other == "slave" else "a"
        await trio.sleep(0.01 if name == "a1" else 0.02)
        return {"a": {0: lab.address(name)}}

    ca = Authority(tmp_path / "ca")
    monkeypatch.setattr(Watch, "_ask", ask_with_two_masters)
    if other == "earlier release":
        monkeypatch.setattr(MainPort, "role_fields", lambda port: {} if port.broker is lab.brokers["a"] else {ACCEPTS_SENDS: "false"})
    async with cluster() as lab:
        keys = ca.mutual(lab.ip("proxy")) | {"tls_mode": "permissive", "tls_enable": False}
        users = USERS if other == "master with users" else {}
        await lab.start_names("second", SECOND_NAMES)
        await lab.start_master(**keys, **users)
        await lab.start_slave(**keys, **users)
        await lab.start_slave(2, **keys, **users)
        relay = await lab.start_proxy(**BOTH, **keys)
        assert relay._directory.groups["a"].master == lab.address("a1")
        if other == "silent":
            lab.world.net.cut("proxy", "broker-a")
        for opaque in range(3):
            await answers(await raw(lab, send(opaque), host=client_host(lab.world.host("client"), ca.client())), 1)
            await trio.sleep(2)
            assert relay._directory.groups["a"].master == lab.address("a" if other.startswith("master") else "a1")


@pytest.mark.parametrize(("first", "other"), [("a1", "a2"), ("a2", "a1")])
async def test_of_three_listed_masters_the_proxy_takes_the_one_that_accepts_sends(autojump_clock, monkeypatch, tmp_path, first, other):
    async def ask_with_three_masters(watch, server):
        name = {SECOND_NAMES: first, third_names: other}.get(server[0], "a")
        await trio.sleep(0.01 if name == first else 0.02)
        return {"a": {0: lab.address(name)}}

    third_names = "10.0.5.2"
    ca = Authority(tmp_path / "ca")
    monkeypatch.setattr(Watch, "_ask", ask_with_three_masters)
    async with cluster() as lab:
        keys = ca.mutual(lab.ip("proxy")) | {"tls_mode": "permissive", "tls_enable": False}
        await lab.start_names("second", SECOND_NAMES)
        await lab.start_names("third", third_names)
        await lab.start_master(**keys)
        await lab.start_slave(**keys)
        await lab.start_slave(2, **keys)
        relay = await lab.start_proxy(namesrv_addr=f"{BOTH['namesrv_addr']};{third_names}:9876", **keys)
        assert relay._directory.groups["a"].master == lab.address(first)
        await answers(await raw(lab, send(0), host=client_host(lab.world.host("client"), ca.client())), 1)
        assert relay._directory.groups["a"].master == lab.address("a")


@pytest.mark.slow
async def test_a_stop_does_not_wait_for_a_producer_whose_sends_the_proxy_has_moved(autojump_clock):
    async with cluster() as lab:
        group = Group(lab, "vote", 3, {"hand_over_drain_ms": 35_000})
        for name in group.names:
            await group.start(name)
        old = await group.master()
        await lab.start_proxy()
        await served(lab)
        announcement = java(RequestCode.HEART_BEAT, 1, body=b'{"clientID": "c", "producerDataSet": [{"groupName": "p"}]}')
        async with trio.open_nursery() as nursery:

            @nursery.start_soon
            async def announce_at_each_port():
                await trio.sleep(1.5)  # the former master has a slave's port by now
                for port in (await lab.ports()).values():
                    await raw(lab, announcement, port=port)

            with trio.move_on_after(15) as waiting:
                await group[old].drain()
    assert not waiting.cancelled_caught


async def popped(stream, opaque):
    """The response code."""
    await stream.send_all(java(RequestCode.POP_MESSAGE, opaque, PopMessage("g", "T", -1, 32, 60_000, 0)))
    return (await answers(stream, 1))[0].code


async def test_a_slave_of_apache_gets_no_pop(autojump_clock):
    async with cluster("a") as lab:
        slave = Scripted(lab, "a", 1, lambda offset: (ResponseCode.PULL_NOT_FOUND, 0, offset))
        await slave.start("T")
        await lab.start_proxy()
        lab.crash()
        await trio.sleep(4)
        stream = await raw(lab, heartbeat(1, "g"))
        await answers(stream, 1)
        assert [await popped(stream, opaque) for opaque in (2, 3)] == [ResponseCode.NO_PERMISSION] * 2
        assert RequestCode.POP_MESSAGE not in slave.heard


async def test_a_slave_of_trmq_gets_the_pops_after_the_first(autojump_clock):
    async with cluster() as lab:
        await lab.start_master()
        await lab.start_slave()
        await lab.start_proxy()
        await trio.sleep(2)  # the slave has joined
        stream = await served(lab)
        await trio.sleep(15)  # it has the topic
        lab.crash()
        await trio.sleep(4)
        assert [await popped(stream, opaque) for opaque in (2, 3)] == [ResponseCode.POLLING_TIMEOUT, ResponseCode.SUCCESS]


@pytest.mark.parametrize("is_trmq", [False, True])
async def test_tls_that_passes_through_reaches_only_trmqs_slave_as_the_master(autojump_clock, monkeypatch, tmp_path, is_trmq):
    ca = Authority(tmp_path / "ca")
    async with cluster() as lab:
        keys = ca.mutual(lab.ip("proxy")) | {"tls_mode": "permissive", "tls_enable": False}
        await lab.start_master()
        await lab.start_slave(**keys)
        await lab.start_proxy(**keys)
        await trio.sleep(2)  # the slave has joined
        await served(lab)
        await trio.sleep(15)  # it has the topic
        if not is_trmq:
            monkeypatch.setattr("trmq.broker.serving.server.ports.NONCE", "unknown")
        lab.crash()
        await trio.sleep(4)
        code = None
        with suppress(OSError):
            code = await popped(await raw(lab, b"", host=client_host(lab.world.host("client"), ca.client())), 2)
        assert code == (ResponseCode.SUCCESS if is_trmq else None)
        async with lab.connect(tls=ca.client()) as mq, mq.reader("T") as reader:
            assert list((await mq.admin.route("T")).brokers["a"]) == [0 if is_trmq else 1]
            assert len(await reader.getmany(timeout=5)) == 1


async def test_a_send_is_answered_although_the_masters_machine_reboots(autojump_clock, monkeypatch):
    """The master must have read the request. A simulated machine that boots resets each connection with unread bytes."""
    async with cluster("a") as lab:
        await lab.start_proxy()
        stream, machine = await served(lab), lab.world.host("broker-a")
        with monkeypatch.context() as patch:
            patch.setattr(RelaySession, "from_broker", lambda *arguments, **more: None)  # the answer is lost with the machine
            await stream.send_all(send(2))
            await trio.sleep(0.1)
        machine.crash("power")
        await lab.start_broker()
        with trio.move_on_after(1.5) as waiting:
            await answers(stream, 1)
    assert not waiting.cancelled_caught
