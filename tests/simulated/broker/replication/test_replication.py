"""A master with slaves: when a send is answered, with which status, and which peers count as replicas."""

from __future__ import annotations

from typing import Any

import attrs
import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import Client, bodies
from simulated.broker.pair import LATE, NO_SLAVE, OK, Pair, pair, put
from simulated.broker.stopping import last_words
from simulated.client.lab import NAMES, running
from trmq.broker.features.delay.table import DelayTable
from trmq.broker.membership.roles import manual_master
from trmq.broker.service import Broker
from trmq.common.record import decode_records
from trmq.errors import ConfigError
from trmq.log.commitlog.segment import segment_name
from trmq.remoting import RemotingClient
from trmq.replica.master_session import UNIDENTIFIED_MAX
from trmq.replica.quorum import Quorum, Replicas
from trmq.replica.transfer import encode_report
from trmq.sim.disk import Crash
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.report import HARuntimeInfo
from trmq.wire.bodies.route import RegisterBrokerBody, TopicConfig, TopicConfigSerializeWrapper
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.pull import QueryConsumerOffset
from trmq.wire.headers.replica import Join
from trmq.wire.headers.route import RegisterBroker

# --- acks


def test_one_slave_on_two_connections_never_counts_as_two() -> None:
    """Two slaves without tokens are registered at one address, and three connections come from that address."""
    replicas = Replicas()
    replicas.allow({"10.0.0.9": 2})
    for number, offset in enumerate((500, 500, 100)):
        replicas.report(None, "10.0.0.9", number, offset)
    assert replicas.held(Quorum(3)) == 100


async def test_an_answer_waits_for_the_slave_and_says_ok(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client, slave = await two.client(), two.lab.brokers["a1"]
        answer = await put(client, b"first")
        assert answer.code == OK
        assert slave.store.max_phy == two.lab.brokers["a"].store.max_phy > 0


async def test_without_a_slave_it_is_stored_and_said_at_once(autojump_clock: MockClock) -> None:
    async with pair(slaves=0) as two:
        await trio.sleep(2)  # a new master holds its first sends
        client, began = await two.client(), trio.current_time()
        answer = await put(client, b"alone")
        assert answer.code == NO_SLAVE
        assert answer.ext["queueOffset"] == "0"
        assert trio.current_time() - began < 0.1
        assert bodies(await client.pull("T")) == [b"alone"]


async def test_without_a_slave_the_disk_is_waited_for_all_the_same(autojump_clock: MockClock) -> None:
    async with pair(slaves=0, flush_disk_type="SYNC_FLUSH") as two:
        client = await two.client()
        await put(client)
        disk = two.lab.world.host("broker-a").disk
        disk.latency = lambda op, path: 1.0 if op == "sync" and path.startswith("commitlog") else 0.0
        answer = await put(client, b"needle")
        assert answer.code == NO_SLAVE
        logs = [path for path in disk.paths(durable=True) if path.startswith("commitlog")]
        assert any(b"needle" in disk.peek(path, durable=True) for path in logs)


@pytest.mark.slow
@pytest.mark.parametrize(("flush", "crash"), [("ASYNC_FLUSH", "kill"), ("SYNC_FLUSH", "power")])
async def test_a_new_slave_of_an_old_master_keeps_what_it_reported(flush: str, crash: Crash, autojump_clock: MockClock) -> None:
    """The master's first segments have expired, so the slave's log also begins far above 0. A start removes segments that no mark
    covers."""
    async with pair(slaves=0) as two:
        store = two.lab.brokers["a"].store
        store.log.begin_at(1 << 30)
        store.flushed = store.confirm = 1 << 30
        await two.slave(flush_disk_type=flush)
        assert (await put(await two.client(), b"both")).code == OK
        two.lab.world.host("broker-a1").crash(crash)
        two.lab.crash("a")
        await two.slave(broker_role="SYNC_MASTER", broker_id=0)
        assert bodies(await (await two.client("a1")).pull()) == [b"both"]


@pytest.mark.parametrize("crash", ["kill", "power"])
async def test_a_slave_that_made_a_segment_and_wrote_nothing_follows_a_master_whose_log_begins_later(
    crash: Crash, autojump_clock: MockClock
) -> None:
    """Its disk had no room for the first message, or it died before the write. Meanwhile the master's first segments have expired."""
    async with pair(slaves=0) as two:
        store = two.lab.brokers["a"].store
        disk = two.lab.world.host("broker-a1").disk
        disk.open(f"commitlog/{segment_name(0)}", store.log.segment_size).close()
        store.log.begin_at(1 << 30)
        store.flushed = store.confirm = 1 << 30
        await two.slave(flush_disk_type="SYNC_FLUSH")
        assert (await put(await two.client(), b"both")).code == OK
        two.lab.world.host("broker-a1").crash(crash)
        two.lab.crash("a")
        await two.slave(broker_role="SYNC_MASTER", broker_id=0)
        assert bodies(await (await two.client("a1")).pull()) == [b"both"]


async def test_a_new_slave_with_a_slow_disk_reports_nothing_that_its_next_start_removes(autojump_clock: MockClock, monkeypatch) -> None:
    monkeypatch.setattr(DelayTable, "entries_at_start", lambda _: ())  # the message shall be the slave's first record
    async with pair(slaves=0) as two:
        store = two.lab.brokers["a"].store
        store.log.begin_at(1 << 30)
        store.flushed = store.confirm = 1 << 30
        slave = await two.slave(ha_send_heartbeat_interval=500)
        slave.host.disk.latency = 2.0  # type: ignore[attr-defined]  # a simulated one
        assert (await put(await two.client(), b"both")).code == LATE
        await trio.sleep(10)
        assert (await put(await two.client(), b"again")).code == OK
        two.lab.world.host("broker-a1").crash("kill")
        two.lab.crash("a")
        await two.slave(broker_role="SYNC_MASTER", broker_id=0)
        assert bodies(await (await two.client("a1")).pull()) == [b"both", b"again"]


async def test_a_group_is_given_all_of_a_queue_that_a_new_slave_never_had(autojump_clock: MockClock) -> None:
    """All its messages had expired when the slave copied the log, but not the group's offset. The slave becomes the master, and
    the queue begins at 0 again."""
    small = {"mapped_file_size_commit_log": 1 << 16}
    async with pair(slaves=0, **small) as two:
        client, master = await two.client(), two.lab.brokers["a"]
        for number in range(3):
            await put(client, b"old%d" % number)
        assert len(bodies(await client.pull())) == 3
        await client.commit("g", "T", 0, 3)
        for _ in range(4):
            await client.send("Other", bytes(40_000))
        await trio.sleep(12)
        assert await master.opened.store_service.cleaner.clean(master.now_ms(), at_once=True)
        slave = await two.slave(**small)
        await trio.sleep(5)
        assert slave.offsets.table == {"T@g": {0: 3}}
        two.lab.crash("a1")
        two.lab.crash("a")
        await two.slave(broker_role="SYNC_MASTER", broker_id=0, **small)
        client = await two.client("a1")
        for number in range(5):
            assert (await put(client, b"new%d" % number)).ext["queueOffset"] == str(number)
        answer = await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, QueryConsumerOffset("g", "T", 0))
        assert answer.ext["offset"] == "0"


@pytest.mark.parametrize("flush", ["ASYNC_FLUSH", "SYNC_FLUSH"])
async def test_a_slave_that_is_cut_off_costs_slave_timeout_and_nothing_else(flush: str, autojump_clock: MockClock) -> None:
    async with pair(flush_disk_type=flush) as two:
        client = await two.client()
        assert (await put(client)).code == OK
        two.lab.world.net.cut("broker-a", "broker-a1")
        began = trio.current_time()
        answers: list[Command] = []
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(lambda: collect(answers, put(client)))
            nursery.start_soon(lambda: collect(answers, put(client, WAIT="false")))
        assert sorted(answer.code for answer in answers) == [OK, LATE, LATE, LATE]
        assert 3.0 <= trio.current_time() - began < 3.2
        two.lab.world.net.heal("broker-a", "broker-a1")
        await trio.sleep(5)
        assert (await put(client)).code == OK
        assert len(bodies(await client.pull("T"))) == 6


async def collect(answers: list[Command], asked: Any) -> None:
    answers.append(await asked)


@pytest.mark.slow
async def test_a_slave_whose_disk_hangs_hides_nothing_for_ever(autojump_clock: MockClock) -> None:
    async with pair(slave={"flush_disk_type": "SYNC_FLUSH"}) as two:
        client = await two.client()
        assert (await put(client, b"both")).code == OK
        two.lab.world.host("broker-a1").disk.latency = lambda op, path: 1e6 if op == "sync" else 0.0
        assert (await put(client, b"late")).code == LATE
        for _ in range(7):
            await trio.sleep(10)
            assert (await put(client, b"more", WAIT="false")).code == OK
        assert len(bodies(await client.pull("T"))) == 9
        assert "disk" in two.lab.brokers["a"].round.replication.report()["haProblem"]


async def test_a_slave_that_cannot_read_its_own_end_says_so_and_stops(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    said = last_words(monkeypatch)
    async with pair() as two:
        client = await two.client()
        for number in range(3):
            assert (await put(client, b"%d" % number * 5000)).code == OK
        two.lab.brokers["a1"].stop()
        await trio.sleep(5)
        host = two.lab.world.host("broker-a1")
        host.crash("kill")
        host.disk.spoil("commitlog/" + segment_name(0), 6000)
        await two.slave()
        await trio.sleep(5)
        assert "cannot read" in said["broker-a1"]


async def test_nobody_reads_what_only_the_master_has_while_a_slave_is_there(autojump_clock: MockClock) -> None:
    async with pair(ha_housekeeping_interval=10_000) as two:
        client = await two.client()
        assert (await put(client, b"both")).code == OK
        two.lab.world.net.cut("broker-a", "broker-a1")
        assert (await put(client, b"late")).code == LATE
        assert bodies(await client.pull("T")) == [b"both"]
        await trio.sleep(10)
        assert (await put(client, b"alone")).code == NO_SLAVE, "it has given the slave up"
        assert bodies(await client.pull("T")) == [b"both", b"late", b"alone"]
        two.lab.world.net.heal()
        await trio.sleep(5)
        assert (await put(client, b"again")).code == OK
        assert bodies(await client.pull("T", offset=3)) == [b"again"]


async def test_two_holders_more_need_two_slaves(autojump_clock: MockClock) -> None:
    async with pair(slaves=2, in_sync_replicas="3") as two:
        client = await two.client()
        assert (await put(client)).code == OK
        two.lab.world.net.cut("broker-a", "broker-a2")
        assert (await put(client)).code == LATE
        assert two.lab.brokers["a1"].store.max_phy == two.lab.brokers["a"].store.max_phy, "the other slave has it"


@pytest.mark.slow
async def test_all_means_every_registered_slave(autojump_clock: MockClock) -> None:
    async with pair(slaves=2, in_sync_replicas="all") as two:
        client = await two.client()
        assert (await put(client)).code == OK
        two.lab.world.net.cut("broker-a", "broker-a2")
        assert (await put(client)).code == LATE
        await trio.sleep(25)  # its connection is closed, but the name server still knows it
        assert (await put(client)).code == LATE
        two.lab.world.host("broker-a2").crash("kill")
        two.lab.world.net.heal("broker-a", "broker-a2")
        await trio.sleep(40)
        assert (await put(client)).code == OK, "one that is registered no more does not count"


async def test_one_holder_waits_for_nobody(autojump_clock: MockClock) -> None:
    async with pair(slaves=0, in_sync_replicas="1") as two:
        assert (await put(await two.client())).code == OK


async def test_below_the_minimum_nothing_is_stored(autojump_clock: MockClock) -> None:
    async with pair(min_in_sync_replicas=2) as two:
        client, master = await two.client(), two.lab.brokers["a"]
        assert (await put(client)).code == OK
        two.lab.world.host("broker-a1").crash("kill")
        await trio.sleep(0.5)
        end = master.store.max_phy
        for answer in (await put(client), await put(client, DELAY="1"), await client.send("T", b"", code=320, batch=True)):
            assert answer.code == ResponseCode.SYSTEM_ERROR
            assert "IN_SYNC_REPLICAS_NOT_ENOUGH: 1 copies are in sync, fewer than minInSyncReplicas=2" in (answer.remark or "")
        assert master.store.max_phy == end
        assert (await put(client, WAIT="false")).code == OK, "who does not wait is not refused"


async def test_fewer_holders_are_asked_for_when_that_is_wanted_but_never_less_than_the_minimum(autojump_clock: MockClock) -> None:
    async with pair(slaves=0, enable_auto_in_sync_replicas=True) as two:
        assert (await put(await two.client())).code == OK
    async with pair(slaves=1, enable_auto_in_sync_replicas=True, in_sync_replicas="3", min_in_sync_replicas=2) as two:
        client = await two.client()
        assert (await put(client)).code == OK
        two.lab.world.net.cut("broker-a", "broker-a1")
        assert (await put(client)).code == LATE


async def test_a_slave_with_sync_flush_reports_only_what_is_durable(autojump_clock: MockClock) -> None:
    async with pair(slave={"flush_disk_type": "SYNC_FLUSH"}) as two:
        client, slave = await two.client(), two.lab.brokers["a1"]
        assert (await put(client)).code == OK
        assert slave.store.flushed == slave.store.max_phy
        slave.host.disk.latency = lambda op, path: 4.0 if op == "sync" and path.startswith("commitlog") else 0.0  # type: ignore[attr-defined]
        assert (await put(client)).code == LATE
        assert slave.store.max_phy == two.lab.brokers["a"].store.max_phy > slave.store.flushed


# --- peers with impossible reports


@pytest.mark.parametrize("words", [[1 << 40], [-5], [0, 1 << 40], [0, 100, 50]])
async def test_a_peer_that_cannot_be_right_is_dropped_and_never_counts(words: list[int], autojump_clock: MockClock) -> None:
    async with pair(slaves=0) as two:
        client, master = await two.client(), two.lab.brokers["a"]
        assert (await put(client)).code == NO_SLAVE
        stranger = await two.lab.world.host("stranger").connect((two.lab.world.host("broker-a").ip, master.registration.ha_port))
        with trio.fail_after(5):
            for word in words:
                await stranger.send_all(word.to_bytes(8, "big", signed=True) if word < 0 else encode_report(word))
                await trio.sleep(0.1)
            while await stranger.receive_some(1000):
                pass
        assert master.round.replication.master is not None
        assert master.round.replication.master.refused == 1
        assert master.round.replication.master.last_refusal.startswith("this master refused replication to 10.")
        assert (await put(client)).code == NO_SLAVE


@pytest.mark.parametrize("registered", [0, 1])
async def test_a_peer_that_copies_like_apaches_slaves_counts_as_often_as_one_is_registered_there(
    registered: int, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    async def found(*_: object) -> dict[int, str]:
        return {1: "10.0.7.7:10911"} if registered else {}

    monkeypatch.setattr(manual_master, "slaves_registered", found)
    async with pair(slaves=0, in_sync_replicas="3") as two:
        client, master = await two.client(), two.lab.brokers["a"]
        await put(client)
        host, address = two.lab.world.host("stranger", "10.0.7.7"), (two.lab.world.host("broker-a").ip, master.registration.ha_port)
        streams = [await host.connect(address) for _ in range(3)]
        for stream in streams:
            await stream.send_all(encode_report(master.store.max_phy))

        async def follow(stream: Any) -> None:
            while await stream.receive_some(10_000):
                await stream.send_all(encode_report(master.store.max_phy))

        for stream in streams:
            two.lab.nursery.start_soon(follow, stream)
        await trio.sleep(0.1)
        assert (await put(client)).code == (LATE if registered else NO_SLAVE)


async def dialled(two: Pair, word: int) -> trio.abc.Stream:
    """A connection to the master's HA port that has sent one word."""
    port = two.lab.brokers["a"].registration.ha_port
    stream = await two.lab.world.host("stranger").connect((two.lab.world.host("broker-a").ip, port))
    await stream.send_all(encode_report(word))
    return stream


async def test_strangers_never_take_a_slaves_place_and_the_newest_is_refused(autojump_clock: MockClock) -> None:
    async with pair(slaves=0) as two:
        client = await two.client()
        streams = [await dialled(two, 0) for _ in range(UNIDENTIFIED_MAX)]
        await trio.sleep(0.1)
        assert await (await dialled(two, 0)).receive_some() == b""
        await two.slave()
        await trio.sleep(2)
        assert (await put(client)).code == OK
        for stream in streams:
            assert await stream.receive_some(), "those who were there are left alone"


@pytest.mark.parametrize("ha_token_required", [False, True])
async def test_strangers_that_keep_connecting_do_not_keep_a_slave_out(autojump_clock: MockClock, ha_token_required) -> None:
    async with pair(slaves=0, ha_token_required=ha_token_required) as two, trio.open_nursery() as nursery:
        master = two.lab.world.host("broker-a").ip, two.lab.brokers["a"].registration.ha_port

        async def hold_a_place() -> None:
            while True:
                async with await two.lab.world.host("stranger").connect(master) as stream:
                    await stream.receive_some()
                await trio.sleep(0.05)

        two.lab.world.net.delay = 0.05  # the strangers connect again between the slave's token and its connection
        for _ in range(3 * UNIDENTIFIED_MAX):
            nursery.start_soon(hold_a_place)
            await trio.sleep(0.001)
        await two.slave()
        await trio.sleep(2)
        assert list(two.lab.brokers["a"].round.replication.master.sessions.replicas.identified) == [1]
        nursery.cancel_scope.cancel()


async def test_a_master_that_insists_on_the_token_lets_nobody_else_in(autojump_clock: MockClock) -> None:
    async with pair(ha_token_required=True) as two:
        assert (await put(await two.client())).code == OK
        assert await (await dialled(two, 0)).receive_some() == b""
        master = two.lab.brokers["a"].round.replication.master
        assert master is not None
        assert "haTokenRequired=true" in master.last_refusal


JOIN = {
    "cluster_name": "C",
    "broker_name": "a",
    "broker_id": 1,
    "broker_addr": "10.9.9.9:1",
    "store_id": "other",
    "segment_size": 1 << 20,
    "min_offset": 0,
    "max_offset": 0,
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "sentence"),
    [
        ({}, "brokerId=1 is in use by the slave at 10.0.0.4:10911"),
        ({"cluster_name": "D"}, "the slave's brokerClusterName is D, this master's C: set brokerClusterName=C"),
        ({"broker_name": "b"}, "the slave's brokerName is b, this master's a"),
        ({"broker_id": 0}, "a slave needs a brokerId above 0"),
        ({"broker_id": 2, "segment_size": 4096}, "mappedFileSizeCommitLog is 4096, this master's 1048576"),
        ({"broker_id": 2, "max_offset": 10, "tail_size": 1 << 30}, "tail of 1073741824 bytes"),
    ],
)
async def test_who_must_not_follow_is_told_why(change: dict[str, Any], sentence: str, autojump_clock: MockClock) -> None:
    async with pair() as two:
        client = await two.client()
        answer = await client.ask(RequestCode.TRMQ_JOIN, Join(**(JOIN | change)))
        assert answer.code == ResponseCode.NO_PERMISSION
        assert sentence in (answer.remark or "")
        assert (await put(client)).code == OK, "the one that is there goes on"


async def test_a_second_broker_in_a_place_that_is_taken_does_not_start(autojump_clock: MockClock) -> None:
    async with pair() as two:
        for role, number, what in (("SYNC_MASTER", 0, "master"), ("SLAVE", 1, "slave")):
            host = two.lab.world.host(f"second-{what}")
            config = attrs.evolve(two.lab.brokers["a"].config, broker_role=role, broker_id=number, broker_ip1=host.ip, broker_ip2=host.ip)
            with pytest.raises(ConfigError, match=rf"already has a {what} with brokerId={number} at 10\.0\.0\.\d:10911"):
                await Broker(host, config).run()


async def test_a_slave_that_knows_an_ha_address_only_is_looked_at_all_the_same(autojump_clock: MockClock) -> None:
    """Without a name server, the slave asks the master at the HA port minus one, which is the default."""
    async with pair(slaves=0) as two:
        ha = f"{two.lab.world.host('broker-a').ip}:10912"
        await two.slave(1, namesrv_addr="", ha_master_address=ha)
        client = await two.client()
        assert (await put(client)).code == OK
        await trio.sleep(0.2)
        assert "T" in two.lab.brokers["a1"].topics.table
        wrong = await two.slave(2, namesrv_addr="", ha_master_address=ha, broker_name="b")
        assert wrong.round.replication.slave is not None
        assert "the slave's brokerName is b, this master's a" in wrong.round.replication.slave.problem
        assert wrong.store.max_phy == 0


@pytest.mark.parametrize(("address", "ha_address"), [("nowhere", "10.0.0.9:10912"), ("broker-a", "nowhere"), ("broker-a", "10.0.0.9:x")])
async def test_a_slave_whose_master_has_an_impossible_address_goes_on_serving(
    address: str, ha_address: str, autojump_clock: MockClock
) -> None:
    """A name server passes on any address that a peer registers."""
    async with running("a") as lab:
        client = await Pair(lab).client()
        topics = {name: TopicConfig(name) for name in ("A", "B")}
        body = encode_body(RegisterBrokerBody(topic_config_serialize_wrapper=TopicConfigSerializeWrapper(topic_config_table=topics)))
        address = lab.address("a") if address == "broker-a" else address
        names = Client(await RemotingClient(lab.world.host("client"), lab.nursery).connection((NAMES, 9876)), [], "client")
        said = RegisterBroker(broker_name="b", broker_addr=address, cluster_name="C", ha_server_addr=ha_address, broker_id=0)
        assert (await names.ask(RequestCode.REGISTER_BROKER, said, body)).code == OK
        slave = await lab.start_broker("b1", broker_name="b", broker_role="SLAVE", broker_id=1)
        await trio.sleep(5)
        assert slave.round.replication.slave is not None
        assert "is not an address" in slave.round.replication.slave.problem
        assert (await client.ask(RequestCode.GET_BROKER_RUNTIME_INFO)).code == OK
        assert (await (await Pair(lab).client("b1")).ask(RequestCode.GET_BROKER_RUNTIME_INFO)).code == OK


async def test_a_message_given_back_is_at_the_slave_or_the_answer_says_that_it_is_not(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client = await two.client()
        assert (await put(client)).code == OK
        await client.heartbeat()
        message = next(iter(decode_records((await client.pull()).body)))
        fields = {"offset": str(message.phy_offset), "group": "g", "delayLevel": "0"}
        answer = await client.ask(RequestCode.CONSUMER_SEND_MSG_BACK, fields)
        assert (answer.code, answer.remark) == (OK, None)
        assert two.lab.brokers["a1"].store.max_phy == two.lab.brokers["a"].store.max_phy
        two.lab.world.net.cut("broker-a", "broker-a1")
        answer = await client.ask(RequestCode.CONSUMER_SEND_MSG_BACK, fields)
        assert (answer.code, answer.remark) == (ResponseCode.SYSTEM_ERROR, "FLUSH_SLAVE_TIMEOUT")
        two.lab.world.host("broker-a1").crash("kill")
        await trio.sleep(30)
        answer = await client.ask(RequestCode.CONSUMER_SEND_MSG_BACK, fields)
        assert answer.code == ResponseCode.SERVICE_NOT_AVAILABLE


async def test_how_replication_is_doing(autojump_clock: MockClock) -> None:
    async with pair() as two:
        await put(await two.client())
        await trio.sleep(0.1)
        master = decode_body((await (await two.client()).ask(RequestCode.GET_BROKER_HA_STATUS)).body, HARuntimeInfo)
        assert (master.master, master.in_sync_slave_nums, master.ha_connection_info[0].diff) == (True, 1, 0)
        slave = decode_body((await (await two.client("a1")).ask(RequestCode.GET_BROKER_HA_STATUS)).body, HARuntimeInfo)
        assert (slave.master, slave.ha_client_runtime_info.master_addr) == (False, "10.0.0.3:10912")
        assert slave.ha_client_runtime_info.max_offset == master.master_commit_log_max_offset
