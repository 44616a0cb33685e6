"""Under elections, a request that changes a table gets its answer when the change is committed. Upholds P-EL-12."""

from __future__ import annotations

from collections.abc import Generator
from functools import partial

from trmq.broker.server.requests import REQUESTS
from trmq.broker.state import BrokerState, Handler
from trmq.broker.table_log.change_writer import ChangeWriter
from trmq.remoting import Answer, Connection, HandlerSteps, Job
from trmq.wire.command import Command

CHANGING = [
    code
    for code, request in REQUESTS.items()
    if request.role == "master" and request.action in ("Create", "Update", "Delete") and request.resource != "cluster"
]
"""The requests that create, change or delete topics and groups, or move offsets. A consumer's commit waits in its handler."""


def confirming(handlers: dict[int, Handler], writer: ChangeWriter) -> dict[int, Handler]:
    return handlers | {code: partial(_confirmed, handlers[code], writer) for code in CHANGING}


def _confirmed(handler: Handler, writer: ChangeWriter, broker: BrokerState, conn: Connection, command: Command) -> HandlerSteps:
    answer: Answer = handler(broker, conn, command)
    while isinstance(answer, Generator):
        answer = yield from answer
    done = answer
    assert isinstance(done, bytes | Job)

    async def committed() -> bytes | None:
        return await writer.answer(await done.run() if isinstance(done, Job) else done)

    return Job(committed)
