"""A slave written from the protocol's description alone (ref:ha#1): no handshake, no identity, 8-byte reports. It is known
to the name server, as every slave is."""

from __future__ import annotations

import trio

from trmq.wire.bodies import encode_body
from trmq.wire.bodies.route import RegisterBrokerBody, TopicConfig, TopicConfigSerializeWrapper
from trmq.wire.codes import RequestCode
from trmq.wire.command import encode_request
from trmq_lab.cluster import Cluster
from trmq_lab.taps.disks import DiskLog
from trmq_lab.taps.network_tap import NAMES_PORT
from trmq_lab.testbed.settings import SEGMENT

REPORT_S = 5.0


class BareSlave:
    """Writes all received bytes unchecked, reports after each piece and every five seconds, and reconnects when disconnected."""

    def __init__(self, lab: Cluster, name: str) -> None:
        self.lab = lab
        self.name = name
        self.start: int | None = None
        self.end = 0
        self.disk = lab.world.host(name, "10.0.1.9").disk
        lab.logs[name] = DiskLog(self.disk, SEGMENT)
        lab.roles[name] = 9

    def _write(self, data: bytes) -> None:
        while data:
            base = self.end // SEGMENT * SEGMENT
            piece, data = data[: base + SEGMENT - self.end], data[base + SEGMENT - self.end :]
            self.disk.open(f"commitlog/{base:020d}", SEGMENT).write_at(self.end - base, piece)
            self.end += len(piece)

    async def register(self) -> trio.abc.Stream:
        fields = {"brokerName": "a", "brokerAddr": "10.0.1.9:10911", "clusterName": "C", "haServerAddr": "10.0.1.9:10912", "brokerId": "9"}
        topics = {name: TopicConfig(name) for name in ("a", "C")}
        body = encode_body(RegisterBrokerBody(topic_config_serialize_wrapper=TopicConfigSerializeWrapper(topic_config_table=topics)))
        stream = await self.lab.world.host(self.name).connect((self.lab.world.hosts["names"].ip, NAMES_PORT))
        await stream.send_all(encode_request(RequestCode.REGISTER_BROKER, 1, fields, body))
        await stream.receive_some()
        return stream

    async def run(self) -> None:
        names = await self.register()  # the registration ends with this connection
        async with names:
            await self._follow()

    async def _follow(self) -> None:
        while True:
            try:
                stream = await self.lab.dial_ha("a0", self.name)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._report, stream)
                    await self._receive(stream)
                    nursery.cancel_scope.cancel()
            except* (trio.BrokenResourceError, OSError):
                pass
            await trio.sleep(1)

    async def _report(self, stream: trio.abc.Stream) -> None:
        while True:
            await stream.send_all(self.end.to_bytes(8, "big"))
            await trio.sleep(REPORT_S)

    async def _receive(self, stream: trio.abc.Stream) -> None:
        rest = bytearray()
        while data := await stream.receive_some():
            rest += data
            while len(rest) >= 12:
                offset, size = int.from_bytes(rest[:8], "big"), int.from_bytes(rest[8:12], "big")
                if len(rest) < 12 + size:
                    break
                body = bytes(rest[12 : 12 + size])
                del rest[: 12 + size]
                assert self.start is None or offset == self.end
                if size:
                    if self.start is None:
                        self.start = self.end = offset
                    self._write(body)
                    await stream.send_all(self.end.to_bytes(8, "big"))
