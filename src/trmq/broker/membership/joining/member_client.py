"""The client with which a broker asks the other members of its group, and the name servers, outside a round."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import trio

from trmq.broker.state.process import BrokerProcess
from trmq.remoting import Limits, RemotingClient
from trmq.runtime.nursery import first_cause

TABLE_BYTES_MAX = 1 << 30
"""The largest frame that a broker accepts from a member. A master sends each table in one frame, also one of 100,000 topics."""


@asynccontextmanager
async def member_client(broker: BrokerProcess, beside: Callable[[], Awaitable[None]] | None = None) -> AsyncIterator[RemotingClient]:
    """A client for the other members and the name servers. The task `beside` runs during the block.

    An error in the block leaves it without an exception group.
    """
    try:
        async with trio.open_nursery() as nursery:
            if beside is not None:
                nursery.start_soon(beside)
            limits = Limits(frame_bytes_max=TABLE_BYTES_MAX)
            client = RemotingClient(broker.host, nursery, limits=limits, credentials=broker.config.inner_credentials)
            try:
                yield client
            # During a slow stop, the scrubber's task still has the client. Its requests must fail as after a lost connection.
            finally:
                with trio.CancelScope() as without_waiting:
                    without_waiting.cancel()
                    await client.aclose()
            nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        raise first_cause(group) from None
