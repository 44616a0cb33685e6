"""A simulated cluster with a proxy, gRPC clients, and trmq's own client."""

from contextlib import asynccontextmanager, contextmanager

import attrs
import pytest
import trio

import trmq
from trmq.grpc import schema as pb
from trmq.grpc.status import Refused
from trmq.remoting import parse_address
from trmq.testing.nodes import Node
from trmq_lab.grpc_client import GrpcClient


class Rig:
    def __init__(self, cluster, mq, nursery):
        self.cluster, self.mq, self.nursery, self.admin = cluster, mq, nursery, mq.admin

    def client(self, name="one", *, alive=True, at="proxy"):
        client = GrpcClient(self.cluster.world.hosts["client"], parse_address(self.cluster.address(at)), self.nursery, name)
        if alive:
            self.nursery.start_soon(client.keep_alive)
        return client

    @property
    def proxy(self):
        return self.cluster._nodes["proxy"].server

    async def add_proxy(self, name):
        """A further endpoint of the same cluster."""
        cluster, new_server = self.cluster, self.cluster._new_server
        cluster._new_server = lambda node, host: new_server(attrs.evolve(node, name="proxy") if node.name == name else node, host)
        cluster._nodes[name] = Node(name, cluster._network.address(name), keys=cluster._nodes["proxy"].keys)
        await cluster._start(cluster._nodes[name])

    async def restart(self, name):
        await self.cluster.kill(name)
        await self.cluster.restart(name)
        await trio.sleep(0.1)

    async def stored(self, topic):
        async with self.mq.reader(topic) as reader:
            found = await reader.getmany(100)
            while len(found) >= 32 and (more := await reader.getmany(100, timeout=1)):
                found += more
            return found


@asynccontextmanager
async def running(seed, credentials=None, **options):
    """The topic T has one queue in each group."""
    options = {"slaves": 0, "role": "async_master"} | options if "mode" not in options else options
    async with (
        trmq.testing.cluster(seed=seed, topics={"T": 1}, **{"grpcAutoCreateTopic": False, **options}) as cluster,
        trmq.connect(cluster.namesrv, credentials=credentials) as mq,
        trio.open_nursery() as nursery,
    ):
        await cluster.grpc()
        yield Rig(cluster, mq, nursery)
        nursery.cancel_scope.cancel()


@contextmanager
def refused(code, match=None):
    with pytest.raises(Refused, match=match) as caught:
        yield
    assert caught.value.code.name == code, caught.value


def bodies(messages):
    return [message.body for message in messages]


def consumer_settings(group, topic="T"):
    entry = pb.SubscriptionEntry(topic=pb.Resource(name=topic))
    return pb.Settings(client_type=2, subscription=pb.Subscription(group=pb.Resource(name=group), subscriptions=[entry]))


def producer_settings(topic="T"):
    return pb.Settings(publishing=pb.Publishing(topics=[pb.Resource(name=topic)]))
