"""One port with TLS on the simulated network: modes, certificates, reloading, hostile peers, and the stream itself."""

from __future__ import annotations

import hmac
import random
import shutil
import ssl
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import attrs
import pytest
import trio
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from trio.testing import MemoryReceiveStream

from simulated.tls.certificates import PAST
from simulated.tls.peers import is_closed
from trmq import ConnectionLost, Tls
from trmq.config import NamesrvConfig
from trmq.remoting import RemotingClient
from trmq.route.service import NameServer
from trmq.sim.world import World
from trmq.tls import accepting, client_host, contexts, server_host, trust_watch
from trmq.tls.stream import RECORD_BYTES
from trmq.wire.codes import RequestCode

IP = "10.9.0.1"
ADDRESS = (IP, 9876)


@pytest.fixture(autouse=True)
def patient_with_files(monkeypatch):
    """A busy machine must not look like a volume that hangs."""
    monkeypatch.setattr(trust_watch, "WAIT_S", 60.0)


@attrs.define
class Port:
    world: World
    nursery: trio.Nursery

    def client(self, tls: Tls | bool, name: str = "client") -> RemotingClient:
        return RemotingClient(client_host(self.world.host(name), tls), self.nursery)

    async def ask(self, tls: Tls | bool | RemotingClient) -> str:
        """ "ok", or the text of the error."""
        client = tls if isinstance(tls, RemotingClient) else self.client(tls)
        try:
            assert (await client.request(ADDRESS, RequestCode.GET_BROKER_CLUSTER_INFO)).code == 0
        except ConnectionLost as error:
            return str(error)
        return "ok"

    async def raw(self, data: bytes, name: str = "attacker") -> trio.abc.Stream:
        stream = await self.world.host(name).connect(ADDRESS)
        await stream.send_all(data)
        return stream


@asynccontextmanager
async def serving(**config) -> AsyncIterator[Port]:
    world = World(1)
    async with trio.open_nursery() as nursery:
        await nursery.start(NameServer(world.host("names", IP), NamesrvConfig(bind_address=IP, **config)).run)
        yield Port(world, nursery)
        nursery.cancel_scope.cancel()


def client_hello() -> bytes:
    out = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), out, server_hostname=IP).do_handshake()
    return out.read()


@pytest.mark.parametrize(
    ("mode", "plain", "secure"),
    [("disabled", "ok", "give it tls.server.certPath"), ("permissive", "ok", "ok"), ("enforcing", "the server accepts only TLS", "ok")],
)
async def test_the_mode_says_which_connections_a_port_accepts(autojump_clock, ca, mode, plain, secure):
    async with serving(**ca.server(IP, tls_mode=mode)) as port:
        assert plain in await port.ask(False)
        assert secure in await port.ask(Tls(trust=ca.path))


async def test_a_client_verifies_the_chain_and_the_name_unless_told_otherwise(autojump_clock, ca, other_ca):
    async with serving(**ca.server("mq.example")) as port:
        for tls in True, Tls(trust=other_ca.path, check_hostname=False):
            assert "not signed by a trusted authority: add its certificate authority to Tls(trust=)" in await port.ask(tls)
        assert f"its certificate is not valid for the name {IP}" in await port.ask(Tls(trust=ca.path))
        assert await port.ask(Tls(trust=ca.path, check_hostname=False)) == await port.ask(Tls(verify=False)) == "ok"


async def test_both_sides_name_a_certificate_that_has_expired_meanwhile(autojump_clock, ca, monkeypatch, caplog):
    monkeypatch.setattr(contexts, "_checked_end", lambda name, path: PAST["not_after"])
    certificate, key = ca.issue(IP, **PAST)
    async with serving(**ca.server(IP, tls_cert_path=certificate, tls_key_path=key)) as port:
        assert "its certificate has expired: renew it" in await port.ask(Tls(trust=ca.path))
        await trio.sleep(1)
    assert "the certificate in tls.server.certPath has expired" in caplog.text
    async with serving(**ca.mutual(IP)) as port:
        assert "the certificate in Tls(certificate=) has expired" in await port.ask(ca.client(**PAST))


@pytest.mark.parametrize(("need", "without"), [("require", "it demands a client certificate: set Tls(certificate=)"), ("optional", "ok")])
async def test_a_client_certificate_must_come_from_the_trusted_authority(autojump_clock, ca, other_ca, need, without):
    async with serving(**ca.mutual(IP, tls_client_auth=need)) as port:
        assert await port.ask(ca.client()) == "ok"
        assert without in await port.ask(Tls(trust=ca.path))
        assert "it rejects this side's certificate in Tls(certificate=)" in await port.ask(attrs.evolve(other_ca.client(), trust=ca.path))


@pytest.mark.parametrize(
    ("keys", "chosen"),
    [
        ({}, "TLSv1.3"),
        ({"tls_protocols": "TLSv1.2", "tls_ciphers": "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"}, "ECDHE-ECDSA-AES128-GCM-SHA256"),
    ],
)
async def test_another_implementation_gets_the_configured_version_and_cipher(autojump_clock, ca, keys, chosen):
    async with serving(**ca.server(IP, **keys)) as port:
        stream = trio.SSLStream(await port.raw(b""), ssl.create_default_context(cafile=ca.path), server_hostname=IP)
        await stream.do_handshake()
        assert chosen in stream.cipher()


async def test_new_connections_use_replaced_files_and_open_ones_go_on(autojump_clock, ca, other_ca, caplog):
    keys = ca.server(IP)
    certificate, key = other_ca.issue(IP)
    async with serving(**keys) as port:
        early = port.client(Tls(trust=ca.path))
        assert await port.ask(early) == "ok"
        shutil.copy(certificate, keys["tls_cert_path"])
        assert [await port.ask(Tls(trust=ca.path)) for _ in range(2)] == ["ok", "ok"]
        assert caplog.text.count("the former TLS files stay in use, because the private key in") == 1
        shutil.copy(key, keys["tls_key_path"])
        assert await port.ask(Tls(trust=other_ca.path)) == await port.ask(early) == "ok"
        await early.close(ADDRESS)
        assert "not signed by a trusted authority" in await port.ask(early)
        shutil.copy(other_ca.path, ca.path)
        assert await port.ask(early) == "ok"


@pytest.mark.parametrize("how", ["revoked", "authority removed"])
async def test_only_the_client_that_is_no_longer_trusted_loses_its_connection(autojump_clock, ca, other_ca, tmp_path, how):
    trust, own, other = tmp_path / "trust.pem", Path(ca.path).read_bytes(), Path(other_ca.path).read_bytes()
    trust.write_bytes(own + other)
    stolen = attrs.evolve(other_ca.client(), trust=ca.path)
    async with serving(**ca.mutual(IP, tls_trust_path=str(trust), tls_client_auth="optional")) as port:
        clients = [port.client(tls) for tls in (ca.client(), Tls(trust=ca.path), stolen)]
        assert [await port.ask(client) for client in clients] == ["ok"] * 3
        lists = ca.revocation_list() + other_ca.revocation_list(stolen.certificate)
        trust.write_bytes(own + other + lists if how == "revoked" else own)
        await trio.sleep(2)
        assert [await port.ask(client) == "ok" for client in clients] == [True, True, False]
        assert await port.ask(stolen) != "ok"
        assert await port.ask(ca.client()) == "ok"


@pytest.mark.parametrize("expired", [False, True])
async def test_a_list_of_one_authority_refuses_only_what_it_revokes(autojump_clock, ca, other_ca, tmp_path, caplog, expired):
    trust, stolen, foreign = tmp_path / "trust.pem", ca.client(), attrs.evolve(other_ca.client(), trust=ca.path)
    revoked = ca.revocation_list(stolen.certificate, foreign.certificate, expired=expired)  # two authorities may use one serial number
    trust.write_bytes(Path(ca.path).read_bytes() + Path(other_ca.path).read_bytes() + revoked)
    async with serving(**ca.mutual(IP, tls_trust_path=str(trust))) as port:
        assert [await port.ask(tls) == "ok" for tls in (ca.client(), foreign, stolen)] == [True, True, False]
    assert "the peer's certificate is revoked" in caplog.text


async def test_an_authority_may_have_the_label_that_openssl_gives_trusted_ones(autojump_clock, ca, tmp_path):
    trust = tmp_path / "trust.pem"
    trust.write_text(Path(ca.path).read_text().replace(" CERTIFICATE", " TRUSTED CERTIFICATE"))
    async with serving(**ca.server(IP)) as port:
        assert await port.ask(Tls(trust=trust)) == "ok"


async def test_a_revocation_applies_while_the_key_of_the_server_cannot_be_loaded(autojump_clock, ca):
    keys, trust, stolen = ca.mutual(IP), Path(ca.path), ca.client()
    async with serving(**keys) as port:
        early = port.client(stolen)
        assert await port.ask(early) == "ok"
        Path(keys["tls_key_path"]).unlink()
        trust.write_bytes(trust.read_bytes() + ca.revocation_list(stolen.certificate))
        await trio.sleep(2)
        assert [await port.ask(client) == "ok" for client in (early, stolen, ca.client())] == [False, False, True]


async def test_a_trust_file_that_hangs_stops_no_connection(autojump_clock, ca, monkeypatch):
    loop, volume_is_back = threading.current_thread(), threading.Event()

    def hanging(paths):
        assert threading.current_thread() is not loop
        volume_is_back.wait()
        return []

    async with serving(**ca.mutual(IP)) as port:
        client = port.client(ca.client())
        assert await port.ask(client) == "ok"
        monkeypatch.setattr(trust_watch, "WAIT_S", 0.0)
        for module in trust_watch, contexts:
            monkeypatch.setattr(module, "file_stamps", hanging)
        try:
            await trio.sleep(2)
            assert await port.ask(client) == "ok"
            await client.close(ADDRESS)
            assert await port.ask(client) == "ok"
        finally:
            volume_is_back.set()


async def test_nothing_is_sent_to_a_server_whose_certificate_is_revoked(autojump_clock, ca):
    keys, trust = ca.server(IP), Path(ca.path)
    async with serving(**keys) as port:
        stream = await client_host(port.world.host("client"), Tls(trust=trust)).connect(ADDRESS)
        trust.write_bytes(trust.read_bytes() + ca.revocation_list(keys["tls_cert_path"]))
        await trio.sleep(2)
        with pytest.raises(trio.BrokenResourceError, match="its certificate is revoked"):
            await stream.send_all(b"secret")
        assert "its certificate is revoked" in await port.ask(Tls(trust=trust))


async def test_a_slow_handshake_ends_at_its_deadline(autojump_clock, ca, caplog):
    async with serving(**ca.server(IP)) as port:
        hello = client_hello()
        stream = await port.raw(hello[:1])
        for at in range(1, int(accepting.HANDSHAKE_S)):
            assert not await is_closed(stream, 1)
            await stream.send_all(hello[at : at + 1])
        assert await is_closed(stream, 2 + accepting.LINGER_S)
    assert "not complete after 10 s" in caplog.text


async def test_a_huge_handshake_is_cut_off(autojump_clock, ca, caplog):
    message = b"\x01" + (130_000).to_bytes(3) + bytes(80_000 - 4)
    records = b"".join(b"\x16\x03\x01" + (16_000).to_bytes(2) + message[at : at + 16_000] for at in range(0, 80_000, 16_000))
    async with serving(**ca.server(IP)) as port:
        assert await is_closed(await port.raw(records), 1 + accepting.LINGER_S)
    assert "more than 65536 bytes" in caplog.text


async def test_unfinished_handshakes_displace_only_those_of_their_own_address(autojump_clock, ca, monkeypatch, caplog):
    monkeypatch.setattr(accepting, "HANDSHAKES_MAX", 4)
    hello = client_hello()
    async with serving(**ca.server(IP)) as port:
        slow = await port.raw(hello, "client")
        flood = [await port.raw(hello) for _ in range(10)]
        assert await port.ask(Tls(trust=ca.path)) == "ok"
        await trio.sleep(accepting.LINGER_S)
        assert [await is_closed(stream, 0.1) for stream in (slow, *flood)] == [False, *[True] * 8, False, False]
    assert caplog.text.count("handshakes are unfinished") == 1


async def test_garbage_ends_only_its_connection_and_is_logged_once(autojump_clock, ca, seed, caplog):
    dice, hello = random.Random(seed), client_hello()
    async with serving(**ca.server(IP)) as port:
        for _ in range(30):
            at = dice.randrange(1, len(hello))
            stream = await port.raw(hello[:at] + dice.randbytes(dice.randrange(600)))
            assert await is_closed(stream, 1 + accepting.HANDSHAKE_S + accepting.LINGER_S)
        caplog.clear()
        for _ in range(3):
            assert await is_closed(await port.raw(b"GET / HTTP/1.1\r\n\r\n"), 2)
        assert caplog.text.count("does not use TLS") == 1
        assert await port.ask(Tls(trust=ca.path)) == "ok"


async def test_an_altered_record_breaks_the_connection(autojump_clock, ca):
    async with serving(**ca.server(IP)) as port:
        stream = await client_host(port.world.host("client"), Tls(trust=ca.path)).connect(ADDRESS)
        await stream.below.send_all(b"\x17\x03\x03\x00\x20" + bytes(32))
        assert await is_closed(stream, 1)


async def test_a_flood_of_requests_for_a_new_handshake_breaks_the_connection(autojump_clock, ca, tmp_path):
    """The alerts that refuse them would fill the memory. Python cannot send such records, so the test encrypts them (RFC 5246, 5288)."""
    context = ssl.create_default_context(cafile=ca.path)
    context.maximum_version, context.keylog_filename = ssl.TLSVersion.TLSv1_2, str(tmp_path / "keys")
    context.set_ciphers("ECDHE-ECDSA-AES128-GCM-SHA256")
    incoming, outgoing, received = ssl.MemoryBIO(), ssl.MemoryBIO(), b""
    tls = context.wrap_bio(incoming, outgoing, server_hostname=IP)
    async with serving(**ca.server(IP)) as port:
        stream = await port.raw(b"")
        while True:
            with suppress(ssl.SSLWantReadError):
                tls.do_handshake()
                break
            await stream.send_all(outgoing.read())
            incoming.write(data := await stream.receive_some())
            received += data
        client_random, secret = map(bytes.fromhex, (tmp_path / "keys").read_text().split()[-2:])
        chain = label = b"key expansion" + received[11:43] + client_random
        keys = b"".join([hmac.digest(secret, (chain := hmac.digest(secret, chain, "sha256")) + label, "sha256") for _ in range(2)])
        for number, count in (1, 1), (2, 1000):
            hellos, nonce, head = b"\x01\0\0\0" * count, number.to_bytes(8), b"\x16\x03\x03"
            sealed = nonce + AESGCM(keys[:16]).encrypt(keys[32:36] + nonce, hellos, nonce + head + len(hellos).to_bytes(2))
            await stream.send_all(head + len(sealed).to_bytes(2) + sealed)
            assert await is_closed(stream, 1) == (count > 1)


def key_updates(secret: bytes, count: int) -> bytes:
    """The first records of a peer with TLS_AES_256_GCM_SHA384. They ask for no answer. Source: RFC 8446, 4.6.3 and 7."""

    def derived(secret: bytes, name: bytes, size: int) -> bytes:
        label = b"tls13 " + name
        return hmac.digest(secret, size.to_bytes(2) + len(label).to_bytes(1) + label + b"\0\x01", "sha384")[:size]

    head, update, records = b"\x17\x03\x03\x00\x16", b"\x18\0\0\x01\0\x16", b""
    for _ in range(count):
        records += head + AESGCM(derived(secret, b"key", 32)).encrypt(derived(secret, b"iv", 12), update, head)
        secret = derived(secret, b"traffic upd", 48)
    return records


@pytest.mark.parametrize(("count", "closed"), [(3, False), (2000, True)])
async def test_a_flood_of_key_updates_breaks_the_connection(autojump_clock, ca, tmp_path, count, closed):
    context = ssl.create_default_context(cafile=ca.path)
    context.keylog_filename = str(tmp_path / "keys")
    async with serving(**ca.server(IP)) as port:
        stream = await client_host(port.world.host("client"), Tls(context=context)).connect(ADDRESS)
        (line,) = [line for line in (tmp_path / "keys").read_text().splitlines() if line.startswith("CLIENT_TRAFFIC_SECRET_0")]
        with suppress(trio.BrokenResourceError):
            await stream.below.send_all(key_updates(bytes.fromhex(line.split()[-1]), count))
        assert await is_closed(stream, 2) == closed


@pytest.mark.slow
@pytest.mark.parametrize(("size", "take_turns"), [(1, True), (300, False)])
async def test_connections_with_little_content_in_their_records_take_turns(autojump_clock, ca, size, take_turns):
    world, peers, reads, streams = World(1), 40, 5, []
    (listener,) = await server_host(world.host("names", IP), NamesrvConfig(**ca.server(IP))).listen(ADDRESS)
    host = client_host(world.host("client"), Tls(trust=ca.path))

    async def accept() -> None:
        streams.append(await listener.accept())
        await streams[-1].receive_some(1)

    async def read(stream: trio.abc.Stream) -> None:
        for _ in range(reads):
            await stream.receive_some(RECORD_BYTES)

    for _ in range(peers):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept)
            await (client := await host.connect(ADDRESS)).send_all(b"x")
        arrived = streams[-1].tls.below = MemoryReceiveStream()  # time stands still while the rounds are counted
        arrived.put_data(b"".join([client.encrypt(bytes(size)) for _ in range(reads * RECORD_BYTES // (size + 22))]))
    async with trio.open_nursery() as nursery:
        for stream in streams:
            nursery.start_soon(read, stream)
        for _ in range(peers):
            await trio.lowlevel.checkpoint()
        assert bool(nursery.child_tasks) == take_turns


async def test_all_bytes_arrive_in_order_when_the_transport_is_often_full(autojump_clock, ca, seed):
    dice, world = random.Random(seed), World(seed)
    server = server_host(world.host("names", IP), NamesrvConfig(**ca.server(IP)))
    (listener,) = await server.listen(ADDRESS)
    host = client_host(world.host("client"), Tls(trust=ca.path))
    pieces = [dice.randbytes(dice.choice((1, 100, 16_384, 16_385, 70_000, 400_000))) for _ in range(40)] + [bytes(3_000_000)]
    received, partial = bytearray(), 0

    async def read() -> None:
        stream = await listener.accept()
        while data := await stream.receive_some(size := dice.choice((7, 5000, 1 << 20))):
            assert len(data) <= size
            received.extend(data)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        async with await host.connect(ADDRESS) as stream:
            for piece in pieces:
                rest = memoryview(piece)
                while rest := rest[host.send_now(stream, rest) :]:
                    partial += 1
                    await trio.sleep(dice.choice((0, 0.01)))
                    if dice.random() < 0.3:
                        await stream.send_all(rest)
                        break
    assert partial
    assert received == b"".join(pieces)
