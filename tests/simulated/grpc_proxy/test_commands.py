"""Each way to get an endpoint, with real sockets. The client is grpcio."""

import re
import socket
import ssl
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import trustme

from process.rig.ports import base_port, free_port
from process.server import SMALL_STORE_ENV, Command, trmq
from trmq.cli import run
from trmq.grpc import schema as pb

pytestmark = pytest.mark.slow

SERVE = ("serve", "--listen-port", 0, "--namesrv-port", 0, "--set", "grpcAutoCreateTopic=true")
SEND = """
import sys, grpc
endpoint, path, trust = sys.argv[1:]
options = [("grpc.enable_http_proxy", 0)]
tls = trust and grpc.ssl_channel_credentials(trust.encode())
with grpc.secure_channel(endpoint, tls, options) if tls else grpc.insecure_channel(endpoint, options) as channel:
    sys.stdout.buffer.write(channel.unary_unary(path)(sys.stdin.buffer.read(), metadata=[("x-mq-client-id", "c")], timeout=60))
"""


def sent(endpoint, count=1, trust="", body=b"x"):
    """The offsets of some new messages. grpcio gets a process of its own, because it leaves threads behind."""
    message = pb.Message(topic=pb.Resource(name="T"), body=body, system_properties=pb.SystemProperties(message_id="m"))
    request = pb.SendMessageRequest(messages=[message] * count).SerializeToString()
    command = [sys.executable, "-c", SEND, endpoint, pb.SERVICE + "SendMessage", trust]
    response = pb.SendMessageResponse.FromString(subprocess.run(command, input=request, stdout=subprocess.PIPE, check=True).stdout)
    assert response.status.code == pb.Code.OK, response.status
    return [entry.offset for entry in response.entries]


@contextmanager
def started(*arguments, ready=r"endpoint (\S+)", skip=0):
    with TemporaryDirectory() as folder:
        server = Command(Path(folder), *arguments).start()
        try:
            for _ in range(skip):
                server.line()
            yield re.search(ready, server.line(ready))[1]
        finally:
            code = server.end()
        assert code == 0, server.errors()


def test_a_broker_needs_neither_its_announced_address_nor_a_certificate(tmp_path):
    with socket.socket() as mapped:
        mapped.bind(("127.0.0.1", 0))
        with started(*SERVE, "--store", tmp_path, "--grpc-port", 0, "--set", f"announcedPort={mapped.getsockname()[1]}") as endpoint:
            assert sent(endpoint, body=bytes(4 << 20)) == [0]
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            context.set_alpn_protocols(["h2"])
            with context.wrap_socket(socket.create_connection(endpoint.split(":"))) as tls:
                assert tls.selected_alpn_protocol() == "h2"


def test_the_port_has_the_certificate_and_the_mode_of_its_broker(tmp_path):
    authority = trustme.CA()
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "own.pem")
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    keys = f"server.certPath={tmp_path}/own.pem", f"client.trustCertPath={tmp_path}/ca.pem", "server.mode=enforcing"
    with started(*SERVE, "--store", tmp_path / "store", "--grpc-port", 0, *(f"--set=tls.{key}" for key in keys)) as endpoint:
        assert sent(endpoint, trust=authority.cert_pem.bytes().decode()) == [0]
        with pytest.raises(subprocess.CalledProcessError):
            sent(endpoint)


def test_the_port_of_one_group_reaches_the_other(tmp_path):
    with started(*SERVE, "--store", tmp_path, "--groups", 2, "--grpc-port", free_port()) as endpoint:
        assert sent(endpoint, 8) == [0] * 8


def test_the_workers_of_a_proxy_share_a_free_port(trmq_broker):
    with started("proxy", "--workers", 2, "--port", 0, "-n", trmq_broker.namesrv, "--set", "grpcAutoCreateTopic=true") as endpoint:
        assert [len(sent(endpoint)) for _ in range(2)] == [1, 1]


def test_dev_runs_a_proxy(tmp_path):
    ports = "--base-port", base_port(2), "--grpc-port", free_port()
    with started("dev", "--slaves", 0, "--role", "async_master", "--folder", tmp_path, *ports) as endpoint:
        assert sent(endpoint) == [0]


def test_the_testserver_prints_a_second_line():
    with started("testserver", "--grpc-port", 0, ready="(.+)", skip=1) as endpoint:
        assert sent(endpoint) == [0]


def test_the_fixture_has_an_endpoint_and_the_commands_set_up_its_topics(trmq_broker):
    assert sent(trmq_broker.grpc()) == [0]
    for command in ("topic create C --type lite", "group create g --orderly --lite-topics-of C"):
        assert trmq(*command.split(), "-n", trmq_broker.namesrv).code == 0
    broker = trmq_broker._cluster._nodes["a-0"].server
    assert broker.topics.get("C").attributes == {"message.type": "LITE"}
    assert (broker.groups.get("g").consume_message_orderly, broker.groups.get("g").attributes) == (True, {"lite.bind.topic": "C"})


def test_a_busy_port_and_a_missing_name_server_get_one_sentence(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as busy:
        done = trmq(*SERVE, "--store", tmp_path, "--grpc-port", busy.getsockname()[1], "--log-level", "error", env=SMALL_STORE_ENV)
    assert "grpcServerPort" in done.sentence
    assert "--namesrv" in trmq("proxy").sentence


@pytest.mark.parametrize("command", ["serve", "proxy", "dev"])
def test_without_the_extra_a_command_says_what_to_install(command, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "ngh2", None)
    assert run([command, "--grpc-port", "8081"]) == 2
    assert "needs the extra [grpc]: run `" in capsys.readouterr().err
