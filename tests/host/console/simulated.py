"""A console without HTTP, in front of a simulated cluster."""

import json
from contextlib import asynccontextmanager
from functools import partial

import trio
import trio.testing

import trmq.testing
from host.console.rig import ACCESS, ROOT
from trmq.console.api import Api
from trmq.console.server import application
from trmq.console.switches import Switches
from trmq.console.watcher import Watcher

REQUIRED = {key: value for key, value in ACCESS.items() if key != "consoleLoginRequired"}
SAMPLED_S = 8
"""After this time, the watcher has seen a change."""


class Console:
    """The console's application, called without HTTP. `mq` is the operator's client."""

    def __init__(self, cluster, mq, watcher, require_login, switches):
        self.cluster = cluster
        self.mq = mq
        self.watcher = watcher
        self.api = Api(watcher, partial(trmq.connect, cluster.namesrv), switches, require_login=require_login)
        self.app = application(self.api)

    async def request(self, method, path, token="", body=None):
        """The status and the JSON of the answer."""
        path, _, query = path.partition("?")
        headers = [(b"x-trmq-login", token.encode())]
        scope = {"type": "http", "method": method, "path": path, "query_string": query.encode(), "headers": headers}
        sent = []

        async def receive():
            return {"type": "http.request", "body": json.dumps(body).encode()}

        async def send(message):
            sent.append(message)

        await self.app(scope | {"client": ("127.0.0.9", 1)}, receive, send)
        return sent[0]["status"], json.loads(sent[1]["body"])

    async def status(self, page, token=""):
        return (await self.request("GET", f"/api/{page}", token))[0]

    async def attempt(self, user="app", password="s3cret"):
        return await self.request("POST", "/api/login", body={"user": user, "password": password})

    async def log_in(self, user="app", password="s3cret"):
        status, answer = await self.attempt(user, password)
        assert status == 200, answer
        return answer["token"]

    async def refusals(self):
        """What all brokers have counted as failed authentications and authorizations."""
        infos = [await self.mq.admin.broker_runtime(broker.address) for broker in await self.mq.admin.cluster()]
        return sum(int(info[f"accessFailed{kind}"]) for info in infos for kind in ("Authentication", "Authorization"))


@asynccontextmanager
async def running(keys=REQUIRED, *, require_login=False, own_user=ROOT, switches=None, **shape):
    """A cluster and its console. With access control, the cluster has the Normal user "app", without any right."""
    async with (
        trmq.testing.cluster(seed=1, topics=["orders"], **shape, **keys) as cluster,
        trmq.connect(cluster.namesrv, credentials=ROOT) as mq,
        trmq.connect(cluster.namesrv, credentials=own_user) as own,
        trio.open_nursery() as nursery,
    ):
        if keys:
            await mq.admin.access.create_user("app", "s3cret")
        watcher = Watcher(own, lambda: int(trio.current_time() * 1000))
        nursery.start_soon(watcher.run)
        await trio.sleep(SAMPLED_S)
        yield Console(cluster, mq, watcher, require_login, switches or Switches())
        nursery.cancel_scope.cancel()
