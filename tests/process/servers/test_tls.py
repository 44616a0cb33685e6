"""TLS on real sockets: `trmq serve`, the commands, and the client in its three faces."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest
import trio

import trmq
from process.server import Server
from process.server import trmq as command
from simulated.tls.certificates import PAST, Authority

LARGE = bytes(range(256)) * 12_000


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    """A broker with its own name server, which both demand client certificates."""
    folder = tmp_path_factory.mktemp("tls")
    ca = Authority(folder / "ca")
    server = Server(folder, **{"tls.config.file": ca.properties("127.0.0.1"), "tls.server.mode": "enforcing"}).start()
    yield server, ca
    assert server.end() == 0
    assert "Traceback" not in server.errors()


def test_each_face_sends_or_receives(secure):
    server, ca = secure

    async def send(connect) -> None:
        async with connect(server.name_server, tls=ca.client()) as mq, mq.producer(compress_over=None) as producer:
            await producer.send("faces", LARGE)

    trio.run(send, trmq.connect)
    asyncio.run(send(trmq.aio.connect))
    with trmq.sync.connect(server.name_server, tls=ca.client()) as mq, mq.consumer("faces", group="g", from_where="first") as consumer:
        for _ in range(2):
            with next(consumer) as message:
                assert message.body == LARGE


def test_a_command_takes_tls_from_the_environment(secure):
    server, ca = secure
    environment = {"TRMQ_TLS_ENABLE": "true", "TRMQ_TLS_CONFIG_FILE": ca.properties("operator.example")}
    assert command("produce", "lines", "-n", server.name_server, stdin=b"hello\n", env=environment).code == 0
    assert "the server accepts only TLS" in command("topic", "list", "-n", server.name_server).err
    without_certificate = {"TRMQ_TLS_ENABLE": "true", "TRMQ_TLS_CLIENT_TRUSTCERTPATH": ca.path}
    assert "set tls.client.certPath" in command("topic", "list", "-n", server.name_server, env=without_certificate).sentence


def test_a_server_with_an_expired_certificate_does_not_start(tmp_path):
    certificate, key = Authority(tmp_path / "ca").issue("127.0.0.1", **PAST)
    keys = "--set", f"tls.server.certPath={certificate}", "--set", f"tls.server.keyPath={key}"
    done = command("serve", "--store", tmp_path / "store", "--listen-port", 0, "--namesrv-port", 0, *keys)
    assert done.code != 0
    assert "expired on 2021-02-03 04:05 UTC: renew it" in done.sentence


def test_a_broker_without_tls_does_not_load_the_layer():
    program = "import sys, trmq.testing\nwith trmq.testing.broker(): print(*[m for m in sys.modules if m.startswith('trmq.tls.')])"
    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert set(loaded.split()) == {f"trmq.tls.{name}" for name in ("settings", "setup", "proxied", "refusals")}, "none of these needs `ssl`"
