"""`TlsChannel` on the simulated network: the proxy's way to use a connection with TLS."""

from __future__ import annotations

import random
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MemoryReceiveStream

from simulated.tls.certificates import Authority
from trmq import Tls
from trmq.config import NamesrvConfig
from trmq.host import Receiver
from trmq.relay.channel import channel_of
from trmq.relay.tls_channel import TlsChannel
from trmq.sim.world import World
from trmq.tls import client_host, server_host, trust_watch
from trmq.tls.stream import CHUNK_BYTES, RECORD_BYTES

IP = "10.9.0.1"
ADDRESS = (IP, 9876)


@pytest.fixture
def ca(tmp_path):
    return Authority(tmp_path / "ca")


class Ends:
    """Makes connections with TLS, and returns both ends of each."""

    def __init__(self, ca, seed=1):
        world = World(seed)
        self.keys = ca.server(IP)
        self.server = server_host(world.host("server", IP), NamesrvConfig(**self.keys))
        self.client = client_host(world.host("client"), Tls(trust=Path(ca.path)))
        self._listener = None

    async def connect(self, first=b""):
        """The client sends `first` directly after its handshake, so the server may get both in one read."""
        if self._listener is None:
            (self._listener,) = await self.server.listen(ADDRESS)
        accepted = []

        async def accept():
            below = await self._listener.below.accept()
            accepted.append(await self.server.acceptor.open(below, bytes(await below.receive_some()), ()))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept)
            dialled = await self.client.connect(ADDRESS)
            self.client.send_now(dialled, first)
        return dialled, accepted[0]


def collecting(reads, wanted=lambda: CHUNK_BYTES):
    return Receiver(wanted, reads.append, lambda: None)


async def test_a_receiver_that_pauses_gets_all_bytes_in_order_and_never_more_than_it_wants(autojump_clock, ca, seed):
    dice = random.Random(seed)
    ends = Ends(ca, seed)
    dialled, accepted = await ends.connect(b"first")
    sender = channel_of(ends.client, dialled)
    reader = channel_of(ends.server, accepted)
    pieces = [dice.randbytes(dice.choice((1, 100, 16_384, 16_385, 70_000, 400_000))) for _ in range(30)]
    reads = []
    allowed = 0
    pauses = 0

    def wanted():
        nonlocal allowed
        allowed = dice.choice((0, 7, 5000, CHUNK_BYTES))
        return allowed

    def received(data):
        assert len(data) <= allowed
        reads.append(data)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(sender.run, collecting([]))
        nursery.start_soon(reader.run, Receiver(wanted, received, lambda: None))
        for piece in pieces:
            sender.write(piece)
            await trio.sleep(dice.choice((0, 0.01)))
        with trio.fail_after(600):
            while b"" not in reads:
                if not sender.unsent:
                    await dialled.below.send_eof()
                await trio.sleep(0.01)
                pauses += reader.is_paused
                reader.resume()
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert pauses
    assert b"".join(reads) == b"first" + b"".join(pieces)
    assert reads.index(b"") == len(reads) - 1, "the end comes once, and last"


async def test_a_large_frame_is_encrypted_only_as_far_as_the_transport_takes_it(autojump_clock, ca, monkeypatch):
    ends = Ends(ca)
    dialled, _ = await ends.connect()
    sizes = []
    encrypt = dialled.encrypt
    monkeypatch.setattr(dialled, "encrypt", lambda data: sizes.append(len(data)) or encrypt(data))
    channel = channel_of(ends.client, dialled)
    channel.write(bytes(16 << 20))
    assert 0 < sum(sizes) < 4 << 20
    assert channel.unsent > 12 << 20


@pytest.mark.parametrize(("record_bytes", "largest_read"), [(1, RECORD_BYTES), (1024, CHUNK_BYTES), (RECORD_BYTES, CHUNK_BYTES)])
async def test_only_a_peer_whose_records_have_content_gets_large_reads(autojump_clock, ca, record_bytes, largest_read):
    """A socket's channel reads as much as it is asked for, and all ready sockets are served in one step."""
    dialled, accepted = await Ends(ca).connect()
    arrived = b"".join([dialled.encrypt(bytes(record_bytes)) for _ in range(300_000 // (record_bytes + 22))])
    sizes = []

    async def read_all(receiver):
        while sum(sizes) < len(arrived):
            if size := receiver.wanted():
                receiver.received(arrived[sum(sizes) :][:size])
                sizes.append(size)
            await trio.lowlevel.checkpoint()

    await TlsChannel(accepted, Mock(run=read_all)).run(collecting([]))
    assert largest_read * 0.7 < max(sizes) <= largest_read


async def test_an_altered_record_ends_the_run_and_passes_nothing_on(autojump_clock, ca):
    ends = Ends(ca)
    dialled, accepted = await ends.connect()
    record = bytearray(dialled.encrypt(b"pay 10"))
    record[7] ^= 1
    await dialled.below.send_all(record + dialled.encrypt(b"after it"))
    reads = []
    with trio.fail_after(1):
        await channel_of(ends.server, accepted).run(collecting(reads))
    assert reads == []


async def test_nothing_is_sent_after_the_certificate_of_the_peer_is_revoked(autojump_clock, ca, monkeypatch):
    monkeypatch.setattr(trust_watch, "WAIT_S", 60.0)
    ends = Ends(ca)
    dialled, accepted = await ends.connect()
    channel = channel_of(ends.client, dialled)
    trust = Path(ca.path)
    trust.write_bytes(trust.read_bytes() + ca.revocation_list(ends.keys["tls_cert_path"]))
    await trio.sleep(2)
    channel.write(b"secret")
    with trio.fail_after(1):
        await channel.run(collecting([]))
    await dialled.aclose()
    assert await accepted.receive_some() == b""


@pytest.mark.slow
@pytest.mark.parametrize(("size", "take_turns"), [(1, True), (300, False)])
async def test_connections_with_little_content_in_their_records_take_turns(autojump_clock, ca, size, take_turns):
    ends = Ends(ca)
    peers = 40
    channels = []
    for _ in range(peers):
        dialled, accepted = await ends.connect()
        accepted.below = MemoryReceiveStream()  # time stands still while the rounds are counted
        accepted.below.put_data(b"".join([dialled.encrypt(bytes(size)) for _ in range(5 * RECORD_BYTES // (size + 22))]))
        accepted.below.put_eof()
        channels.append(channel_of(ends.server, accepted))
    reads = []
    async with trio.open_nursery() as nursery:
        for channel in channels:
            nursery.start_soon(channel.run, collecting(reads))
        for _ in range(peers):
            await trio.lowlevel.checkpoint()
        assert (reads.count(b"") < peers) == take_turns
        await trio.sleep(1)
        assert reads.count(b"") == peers
        nursery.cancel_scope.cancel()
