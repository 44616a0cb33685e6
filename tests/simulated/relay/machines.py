"""Three machines, each with a name server, a voter and a proxy, under users and enforced TLS. One of them goes down and returns."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path

import trio

import trmq
from simulated.client.lab import SMALL
from simulated.failover.group import until
from simulated.tls.certificates import Authority
from trmq.broker.service import Broker
from trmq.config import BrokerConfig, NamesrvConfig
from trmq.errors import ConfigError, TrmqError
from trmq.grpc.proxy import Proxy
from trmq.message import UNIQ_KEY
from trmq.relay import Relay
from trmq.route.service import NameServer
from trmq.sim.world import World
from trmq.tls import client_host, configured_host
from trmq_lab.grpc_client import GrpcClient
from trmq_lab.official.consumer import PushConsumer
from trmq_lab.official.habits import GO, JAVA_5
from trmq_lab.official.link import Link
from trmq_lab.official.producer import Producer
from trmq_lab.official.queue_reader import Observer, Settings
from trmq_specs.history import Event
from trmq_specs.proxy import ApplicationGot, ApplicationSent, MachineWentDown, OwnProxyCalled

HOSTS = ("mq1", "mq2", "mq3")
NAMES_PORT, PORT, GRPC_PORT = 9876, 9900, 8081
ROOT, APP = trmq.Credentials("inner", "inner-secret"), trmq.Credentials("app", "app-secret")
USERS = {
    "authentication_enabled": True,
    "authorization_enabled": True,
    "inner_client_authentication_credentials": '{"accessKey":"inner","secretKey":"inner-secret"}',
}
PAUSE_S = 1.0


def listed(port: int, first: str = HOSTS[0]) -> str:
    return ";".join(f"{host}:{port}" for host in sorted(HOSTS, key=lambda host: host != first))


class Machines:
    """The applications and their own proxy run on the host "app"."""

    def __init__(self, world: World, nursery: trio.Nursery, authority: Authority) -> None:
        self.world, self.nursery, self.tls = world, nursery, trmq.Tls(trust=authority.path)
        self.brokers: dict[str, Broker] = {}
        self.proxies: dict[str, Relay] = {}
        self.events: list[Event] = []
        self._tls_keys = {world.host(name).name: authority.server(name) for name in HOSTS}
        self._numbers = count()

    def boot(self, name: str) -> None:
        voters = ";".join(f"n{at}-{host}:40911" for at, host in enumerate(HOSTS))
        keys = SMALL | USERS | self._tls_keys[name] | {"namesrv_addr": listed(NAMES_PORT), "broker_name": "a", "broker_ip1": name}
        keys |= {"enable_dleger_commit_log": True, "dleger_peers": voters, "dleger_self_id": f"n{HOSTS.index(name)}"}
        keys |= {"remoting_listen_port": PORT, "remoting_tls_ends_at_proxy": True, "proxy_on_each_machine": True}
        config = BrokerConfig(**keys, preferred_leader_id="n0")

        async def run(host) -> None:
            self.brokers[name], self.proxies[name] = Broker(host, config), Relay(host, config)
            names = NameServer(host, NamesrvConfig(bind_address="0.0.0.0", **self._tls_keys[name]), "names")
            async with trio.open_nursery() as servers:
                for server in names, self.brokers[name], self.proxies[name]:
                    await servers.start(server.run)

        self.nursery.start_soon(self.world.host(name).run, run)

    async def take_down(self, name: str, how: str) -> None:
        self.events.append(MachineWentDown(trio.current_time(), how, had_master=not self.brokers[name].is_slave))
        if how == "stop":
            async with trio.open_nursery() as stopping:
                stopping.start_soon(self.proxies[name].drain)
                await self.brokers[name].drain()
                self.brokers[name].stop()
        self.world.host(name).crash("power" if how == "power" else "kill")
        if how == "kill":
            self.world.host(name)  # its system refuses connections

    async def start_own_proxy(self, name: str = "app", bind: str = "127.0.0.1") -> None:
        host, keys = self.world.host(name), SMALL | {"namesrv_addr": listed(NAMES_PORT), "bind_address": bind}
        keys |= {"tls_enable": True, "tls_client_trust_path": self.tls.trust, "access_key": APP.access_key, "secret_key": APP.secret_key}
        config = BrokerConfig(**keys, proxy_beside_application=True, remoting_listen_port=PORT, grpc_server_port=GRPC_PORT)
        for server in Relay(host, config), Proxy(configured_host(host, config), config):
            await self.nursery.start(server.run)

    # --- applications

    def link(self, habits, entrance: str, user: trmq.Credentials | None = APP, *, uses_tls: bool = False) -> Link:
        return Link(client_host(self.world.host("app"), uses_tls and self.tls), self.nursery, habits, entrance, user)

    def grpc_client(self, name: str, user: trmq.Credentials | None = APP, at: str = "127.0.0.1") -> GrpcClient:
        client = GrpcClient(self.world.host("app"), (at, GRPC_PORT), self.nursery, name)
        if user is not None:
            client.sign(user)
        return client

    async def keep_sending(self, way: str, send, is_official: bool = True) -> None:
        while True:
            id, began, error = f"{next(self._numbers):032X}", trio.current_time(), ""
            try:
                await send(id.encode())
            except TrmqError as failure:
                error = str(failure)
            self.events.append(ApplicationSent(id, way, is_official, began, error))
            await trio.sleep(PAUSE_S)

    async def send_with_trmq(self, way: str, entrance: str) -> None:
        options = {"host": self.world.host("app"), "credentials": APP, "tls": way == "list" and self.tls}
        async with trmq.connect(entrance, **options) as mq, mq.producer() as producer:
            await self.keep_sending(way, partial(producer.send, "T"), is_official=False)

    async def consume(self, entrance: str) -> None:
        async def handle(queue, message) -> bool:
            self.events.append(ApplicationGot(bytes(message.body).decode(), trio.current_time()))
            return True

        settings = Settings(client_id="go", group="g", topic="T", handle=handle, from_first=True)
        await PushConsumer(self.link(GO, entrance), settings, Observer(saw=lambda what: None), self.world.rng("consumer")).run()


async def send_in_order(link: Link, body: bytes, topic: str = "T") -> None:
    """Java has only one try for it."""
    sent = await Producer(link).send(topic, body, {UNIQ_KEY: body.decode()}, lambda queues: queues[0])
    if not sent.is_ok:
        raise TrmqError(f"{link.habits.name}: {sent.errors}")


@asynccontextmanager
async def machines(seed: object) -> AsyncIterator[Machines]:
    """The master is on mq1, and returns there. The user of the applications has no right for the topic "Other"."""
    with tempfile.TemporaryDirectory() as folder:
        async with trio.open_nursery() as nursery:
            made = Machines(World(seed), nursery, Authority(Path(folder, "ca")))
            for name in HOSTS:
                made.boot(name)
            await until(lambda: "mq1" in made.brokers and not made.brokers["mq1"].is_slave, 60)
            await trio.sleep(5)
            async with trmq.connect(listed(NAMES_PORT), host=made.world.host("operator"), credentials=ROOT, tls=made.tls) as mq:
                await mq.admin.access.create_user(APP.access_key, APP.secret_key)
                for topic in "T", "Other":
                    await mq.admin.create_topic(topic, queues=1)
                for resource in "Topic:T", "Group:g":
                    await mq.admin.access.allow(APP.access_key, resource, "All")
            await made.start_own_proxy()
            yield made
            for name in HOSTS:
                made.world.host(name).crash()
            nursery.cancel_scope.cancel()


async def a_machine_goes_down(how: str, victim: str, seed: object) -> list[Event]:
    """The clients with a list ask the victim first."""
    async with machines(seed) as cluster:
        entrances = {"beside": f"127.0.0.1:{PORT}", "list": listed(PORT, victim)}
        cluster.nursery.start_soon(cluster.consume, entrances["beside"])
        async with trio.open_nursery() as senders:
            senders.start_soon(cluster.keep_sending, "beside", partial(cluster.grpc_client("sender").send, "T"))
            for way, entrance in entrances.items():
                senders.start_soon(cluster.send_with_trmq, way, entrance)
                for habits in JAVA_5, GO:
                    link = cluster.link(habits, entrance, uses_tls=way == "list")
                    senders.start_soon(cluster.keep_sending, way, partial(send_in_order, link))
            await trio.sleep(3 + 25 * cluster.world.rng("story").random())
            await cluster.take_down(victim, how)
            await trio.sleep(75 if victim == "mq1" and how != "stop" else 10)
            cluster.boot(victim)
            await trio.sleep(40)
            senders.cancel_scope.cancel()
        await trio.sleep(5)
    return cluster.events


async def strangers_call_an_own_proxy() -> list[Event]:
    async def call(at: str, user: trmq.Credentials | None, topic: str) -> None:
        remoting = partial(send_in_order, cluster.link(GO, f"{at}:{PORT}", user), topic=topic)
        for send in remoting, partial(cluster.grpc_client("caller", user, at).send, topic):
            was_served = False
            with suppress(TrmqError):
                await send(b"0" * 32)
                was_served = True
            cluster.events.append(OwnProxyCalled(at == "127.0.0.1", (user, topic) == (APP, "T"), was_served))

    async with machines(1) as cluster:
        for user in APP, None, trmq.Credentials("app", "wrong"), trmq.Credentials("inner", APP.secret_key):
            for topic in "T", "Other":
                await call("127.0.0.1", user, topic)
        with suppress(ConfigError):
            await cluster.start_own_proxy("neighbour", bind="0.0.0.0")
        await call("neighbour", APP, "T")
    return cluster.events
