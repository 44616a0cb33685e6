"""Gives each connection to Hypercorn. Its own `serve` would end the whole server at some malformed requests."""

from __future__ import annotations

import logging
from typing import Any, cast

import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ASGIFramework
from starlette.types import ASGIApp

from trmq.runtime.nursery import first_cause

logger = logging.getLogger("trmq.console")


class _Connection(TCPServer):
    """One HTTP connection, which ends when the browser has closed it. Hypercorn would hold it for its whole keep-alive time."""

    async def _read_data(self) -> None:
        await super()._read_data()
        await self.idle_task.stop()


async def serve_http(app: ASGIApp, listener: trio.SocketListener) -> None:
    config = Config()
    context = WorkerContext(None)
    wrapped = ASGIWrapper(cast(ASGIFramework, app))
    config.errorlog = logger
    config.include_server_header = False

    async def serve_one(stream: Any) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_close_at_the_end, stream)
                await _Connection(wrapped, config, context, {}, stream).run()
                nursery.cancel_scope.cancel()
        except* Exception as errors:
            logger.debug("a connection has failed: %r", first_cause(errors))

    await trio.serve_listeners(serve_one, [listener])


async def _close_at_the_end(stream: trio.SocketStream) -> None:
    """Close the stream when this task is cancelled.

    Hypercorn shields its writes, so a browser that does not read would prevent the stop.
    """
    async with stream:
        await trio.sleep_forever()
