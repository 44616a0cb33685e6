"""With authentication, a peer without the servers' secret gets nothing at the ports for replication, votes and the controller."""

from __future__ import annotations

import struct
from contextlib import suppress

import msgspec
import pytest
import trio

from simulated.broker.pair import Pair, pair
from simulated.controller.rig import start_controller
from simulated.failover.group import Group, group, until
from trmq import ConfigError, Credentials, SendStatus, TrmqError
from trmq.config import ControllerConfig
from trmq.controller.service import Controller
from trmq.raft.messages import Heartbeat
from trmq.remoting import RemotingClient
from trmq.replica.epoch_transfer import encode_hello
from trmq.replica.transfer import Handshake
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import encode_request, fields_of
from trmq.wire.headers.controller import RaftMessage
from trmq.wire.signature import ACCESS_KEY, SIGNATURE, signature, signed_values

USER = Credentials("servers", "hush")
SECRET = {"inner_client_authentication_credentials": '{"accessKey":"servers","secretKey":"hush"}'}
SECURED = SECRET | {"authentication_enabled": True}


async def send(lab) -> SendStatus:
    async with lab.connect(credentials=USER) as mq, mq.producer(retries=0, timeout=20) as producer:
        return (await producer.send("orders", b"private")).status


async def at_ha_port(lab, name: str, peer: str, words: bytes) -> bytes:
    """What the master sends to a peer in the first second."""
    got, address = b"", (lab.world.host(f"broker-{name}").ip, lab.brokers[name].registration.ha_port)
    async with await lab.world.host(peer).connect(address) as stream:
        await stream.send_all(words)
        with trio.move_on_after(1), suppress(trio.BrokenResourceError):
            async for data in stream:
                got += data
    return got


def apache_signed(fields: dict[str, str], body: bytes = b"") -> dict[str, str]:
    fields = fields | {ACCESS_KEY: USER.access_key}
    return fields | {SIGNATURE: signature(USER.secret_key.encode(), signed_values(fields, 500), body).decode()}


async def test_only_a_slave_with_the_secret_or_a_listed_address_reads_and_acknowledges(autojump_clock):
    async with group("vote", start=False) as empty:
        lab, two = empty.lab, Pair(empty.lab)
        master = await two.master(**SECURED, ha_trusted_addresses=lab.world.host("apache").ip)
        impostor = await two.slave(1)
        assert "authentication failed" in impostor.round.replication.slave.problem
        await two.slave(2, **SECURED)
        assert await send(lab) is SendStatus.SEND_OK
        assert impostor.store.max_phy == 0
        for first_word in 0, master.store.max_phy, -12345:
            assert await at_ha_port(lab, "a", "stranger", struct.pack(">qq", first_word, master.store.max_phy)) == b""
        assert master.round.replication.master.refused == 3
        assert b"private" in await at_ha_port(lab, "a", "apache", bytes(8))


async def test_a_silent_stranger_is_no_replica_to_wait_for(autojump_clock):
    async with pair(slaves=0, **SECURED) as two:
        master = two.lab.brokers["a"]
        master.round.replication.replicas.allow(None)  # as without a name server
        await two.lab.world.host("stranger").connect((two.lab.world.host("broker-a").ip, master.registration.ha_port))
        await trio.sleep(0.1)
        assert master.round.replication.replicas.present == 0


@pytest.mark.slow
async def test_a_voter_hears_a_message_only_with_a_fresh_signature(autojump_clock):
    async with group("vote", **SECURED) as voters:
        first = await voters.master()
        victim, address = voters[first], (voters.world.host(f"broker-{first}").ip, 40911)
        header = RaftMessage("a", voters.peers, sender := f"n{voters.others(first)[0]}")
        body = msgspec.msgpack.encode(Heartbeat(sender, f"n{first}", 99, 1, float("-inf")))

        def stranger(user: Credentials | None) -> RemotingClient:
            return RemotingClient(voters.world.host("stranger"), voters.lab.nursery, credentials=user)

        for user in None, Credentials("servers", "guess"), Credentials("other", "hush"):
            await stranger(user).oneway(address, RequestCode.TRMQ_RAFT_MESSAGE, header, body)
        await stranger(None).oneway(address, RequestCode.TRMQ_RAFT_MESSAGE, apache_signed(fields_of(header), body), body)
        overheard = await stranger(USER).connection(address)
        frame = encode_request(
            code := RequestCode.TRMQ_RAFT_MESSAGE, 1, overheard.signer.sign(code, fields_of(header), body), body, oneway=True
        )
        (await stranger(None).connection(address)).post(frame)
        await trio.sleep(0.2)
        assert not victim.is_slave
        assert await send(voters.lab) is SendStatus.SEND_OK
        overheard.post(frame)
        await trio.sleep(0.2)
        assert victim.is_slave


@pytest.mark.slow
async def test_controllers_serve_only_their_user_and_still_replace_a_master(autojump_clock):
    async with group("vote", start=False) as empty:
        lab, names, keys = empty.lab, ("n0", "n1", "n2"), SECRET | {"controller_authentication_enabled": True}
        brokers = Group(lab, "controller", 3, SECURED)
        for name in names:
            lab.world.host(name)
        addresses = [await start_controller(lab.world, lab.nursery, name, names, **keys) for name in names]
        brokers.controller = ";".join(addresses)
        for name in brokers.names:
            await brokers.start(name)
        first = await brokers.master()
        assert await at_ha_port(lab, first, "stranger", encode_hello(Handshake(7), None)) == b""
        stranger = RemotingClient(lab.world.host("stranger"), lab.nursery)
        for code in RequestCode.CONTROLLER_ELECT_MASTER, RequestCode.TRMQ_RAFT_MESSAGE, RequestCode.TRMQ_CHANGE_CONTROLLERS:
            assert (await stranger.request(addresses[0], code)).code == ResponseCode.NO_PERMISSION
        assert (await stranger.request(addresses[0], RequestCode.CONTROLLER_GET_METADATA_INFO, apache_signed({}))).code == 0
        peers = ";".join(f"{name}-{address}" for name, address in zip(names, addresses, strict=True))
        async with lab.connect(credentials=USER) as admin, lab.connect("stranger") as anybody:
            await admin.admin.elections.change_controllers(peers)
            with pytest.raises(TrmqError, match="authentication failed"):
                await anybody.admin.elections.change_controllers(peers)
        brokers.crash(first)
        await brokers.master(but=first, within=30)
        assert await send(lab) is SendStatus.SEND_OK


@pytest.mark.slow
async def test_the_secret_changes_while_the_controller_checks_none(autojump_clock, seed):
    async def restart_controller(secret: dict[str, str], *, checks: bool) -> None:
        made.world.host("n0").crash()
        await start_controller(made.world, made.lab.nursery, controller_authentication_enabled=checks, **secret)

    [(key, old)] = SECRET.items()
    new = {key: old.replace("hush", "other")}
    async with group("controller", 2, seed, **SECURED) as made:
        await made.master()
        await restart_controller(SECRET, checks=False)
        for name in made.names:
            made.crash(name)
        for name in made.names:
            await made.start(name, **new, **{f"former_{key}": old})
        await made.master(within=30)
        await restart_controller(new, checks=True)
        made.crash(master := await made.master(within=30))
        await until(lambda: not made[made.others(master)[0]].is_slave, 30)


@pytest.mark.parametrize("key", ["controller_authentication_enabled", "cluster_authentication_enabled"])
def test_a_controller_cannot_authenticate_without_the_secret(key):
    with pytest.raises(ConfigError, match="needs innerClientAuthenticationCredentials"):
        Controller(object(), ControllerConfig(**{key: True}))


@pytest.mark.parametrize(
    ("key", "serves_operator"), [("cluster_authentication_enabled", True), ("controller_authentication_enabled", False)]
)
async def test_only_the_key_for_the_whole_cluster_lets_the_operator_use_a_controller(autojump_clock, key, serves_operator):
    keys = {"cluster_authentication_enabled": False, key: True}
    operator = {"init_authentication_user": '{"username":"boss","password":"boss-secret"}'}
    async with group("vote", start=False) as empty:
        lab = empty.lab
        address = await start_controller(lab.world, lab.nursery, **SECRET, **operator, **keys)
        served = []
        for user in None, Credentials("boss", "guess"), Credentials("boss", "boss-secret"), USER:
            pool = RemotingClient(lab.world.host("admin"), lab.nursery, credentials=user)
            served.append((await pool.request(address, RequestCode.GET_CONTROLLER_CONFIG)).code == ResponseCode.SUCCESS)
        assert served == [False, False, serves_operator, True]
