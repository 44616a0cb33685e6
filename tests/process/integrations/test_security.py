"""The frameworks' own settings for TLS and users reach the broker."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from faststream.security import BaseSecurity, SASLPlaintext, SASLScram256
from kombu import Connection, Queue

import trmq.sync
import trmq.testing
from faststream_trmq import TestTrmqBroker as Tested
from faststream_trmq import TrmqBroker
from kombu_trmq.security import secured
from simulated.tls.certificates import Authority

pytestmark = pytest.mark.slow


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[SimpleNamespace]:
    """A broker that accepts only TLS. Its user `shop` has only Pub on the topic `kombu-tasks`."""
    ca = Authority(tmp_path / "ca")
    keys = ca.server("127.0.0.1") | {"innerClientAuthenticationCredentials": '{"accessKey":"root","secretKey":"secret"}'}
    with (
        trmq.testing.broker(authenticationEnabled=True, authorizationEnabled=True, **keys) as server,
        trmq.sync.connect(server.namesrv, credentials=trmq.Credentials("root", "secret"), tls=trmq.Tls(trust=ca.path)) as mq,
    ):
        mq.admin.create_topic("kombu-tasks", queues=1)
        mq.admin.access.create_user("shop", "s@cret")
        mq.admin.access.allow("shop", "Topic:kombu-tasks", "Pub")
        yield SimpleNamespace(namesrv=server.namesrv, ca=ca.path, stored=lambda: mq.admin.topic_stats("kombu-tasks")[0].max_offset)


def test_kombu_sends_with_ssl_and_the_user_of_the_url(guarded: SimpleNamespace) -> None:
    with Connection(f"trmq://shop:s%40cret@{guarded.namesrv}", ssl={"ca_certs": guarded.ca}) as connection:
        connection.Producer().publish("one", routing_key="tasks", declare=[Queue("tasks")])
    assert guarded.stored() == 1


def test_kombu_s_ssl_settings_are_honoured_or_refused() -> None:
    def tls(given: object, **options: object) -> object:
        return secured(Connection("trmq://127.0.0.1", ssl=given, transport_options=options))["connect"].get("tls")

    assert [tls(False), tls(True), tls({"ssl_cert_reqs": ssl.CERT_NONE})] == [None, trmq.Tls(), trmq.Tls(verify=False)]
    assert tls({"certfile": "c", "keyfile": "k", "cert_reqs": ssl.CERT_OPTIONAL}) == trmq.Tls(certificate="c", key="k")
    assert tls(True, connect={"tls": trmq.Tls(trust="mine")}) == trmq.Tls(trust="mine")
    with pytest.raises(trmq.ConfigError, match="ciphers"):
        tls({"ciphers": "HIGH"})


def test_faststream_sends_with_its_security(guarded: SimpleNamespace) -> None:
    async def send() -> None:
        security = SASLPlaintext("shop", "s@cret", ssl.create_default_context(cafile=guarded.ca))
        async with TrmqBroker(guarded.namesrv, security=security) as broker:
            await broker.publish("one", "kombu-tasks")

    asyncio.run(send())
    assert guarded.stored() == 1


def test_a_secured_application_runs_on_the_test_broker() -> None:
    broker, got = TrmqBroker(security=SASLPlaintext("shop", "secret", use_ssl=True)), []

    @broker.subscriber("orders", group="billing")
    async def bill(order: str) -> None:
        got.append(order)

    async def send() -> None:
        async with Tested(broker):
            await broker.publish("one", "orders")

    asyncio.run(send())
    assert got == ["one"]


def test_faststream_refuses_security_that_it_cannot_honour() -> None:
    with pytest.raises(trmq.ConfigError, match="SASLScram256"):
        TrmqBroker(security=SASLScram256("shop", "secret"))
    with pytest.raises(trmq.ConfigError, match="both set tls"):
        TrmqBroker(security=BaseSecurity(use_ssl=True), client_options={"tls": False})
