"""`Health`: whether a balancer should send calls to this proxy. It answers `grpc.health.v1.Health/Check`, and gives `/readyz` its cause."""

from __future__ import annotations

from enum import IntEnum

import trio
from google.protobuf.message import DecodeError

from trmq.client.core.instance import Instance
from trmq.errors import RemoteRefused, TrmqError
from trmq.wire.codes import RequestCode

from . import schema as pb
from .descriptors import Proto, field, message
from .http2 import GrpcStatus, Method, Requests

CHECK = b"/grpc.health.v1.Health/Check"
REQUEST_BYTES_MAX = 1024
ASK_AGAIN_S = 2.0
SERVICES = ("", pb.SERVICE.strip("/"))
"""The empty name stands for the whole server."""


class ServingStatus(IntEnum):
    SERVING = 1
    NOT_SERVING = 2


@message
class HealthCheckRequest(Proto):
    service: str = field(1)


@message
class HealthCheckResponse(Proto):
    status: int = field(1)


class Health:
    """The readiness of one proxy. `stop` is set when the proxy begins to stop."""

    def __init__(self, instance: Instance, stop: trio.Event) -> None:
        self.methods = {CHECK: Method(self._check, REQUEST_BYTES_MAX)}
        self._instance = instance
        self._stop = stop
        self._no_name_server = "no name server has answered yet"
        """Why no name server answers, or "" if one does."""
        self.refusal = ""
        """Why the brokers have not accepted the proxy's user since its start, or "". `Proxy.check_own_user` sets it."""

    def problem(self) -> str:
        """Why the proxy is not ready, or "".

        A proxy that knows routes stays ready without a name server. Else their outage would take all proxies out of the balancer at once.
        """
        if self._stop.is_set():
            return "the proxy is stopping"
        return self.refusal or ("" if self._instance.table.routes else self._no_name_server)

    async def watch_name_servers(self) -> None:
        """Test at intervals whether a name server answers, whenever the proxy knows no route. Runs until cancelled."""
        while True:
            if not self._instance.table.routes:
                try:
                    await self._instance.name_servers.ask(RequestCode.GET_BROKER_CLUSTER_INFO)
                    self._no_name_server = ""
                # A refusal shows that the name server is up. This request may need more rights than the request for a route.
                except RemoteRefused:
                    self._no_name_server = ""
                except TrmqError as error:
                    self._no_name_server = str(error)
            await trio.sleep(ASK_AGAIN_S)

    def _check(self, requests: Requests) -> None:
        """Answer health checks. They need no client id and no user, because a balancer has neither."""
        for call, data in requests:
            try:
                service = HealthCheckRequest.FromString(data).service
            except DecodeError:
                call.fail(GrpcStatus.INTERNAL, "the request cannot be read as a HealthCheckRequest: send valid protobuf")
            else:
                if service in SERVICES:
                    status = ServingStatus.NOT_SERVING if self.problem() else ServingStatus.SERVING
                    call.put(HealthCheckResponse(status=status), last=True)
                else:
                    call.fail(GrpcStatus.NOT_FOUND, f"there is no service {service[:80]}: leave the name empty")
            call.channel.finished(len(data))
