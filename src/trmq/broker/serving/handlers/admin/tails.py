"""The requests about the tail files of a forced switch. A tail has messages of all topics and the sealed users.

A tail file keeps records that a broker had to cut off its log after such a switch. An operator resends them, or gives them up.
"""

from __future__ import annotations

from functools import partial

from trmq.broker.serving.handlers.jobs import after
from trmq.broker.state.round import Round
from trmq.remoting import Answer, Connection, Job
from trmq.wire.bodies import encode_body
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.tails import ForcedTailList, ReadTail, SettleTail


def list_tails(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with this broker's tail files that are neither resent nor given up yet."""
    return encode_response(command, ResponseCode.SUCCESS, body=encode_body(ForcedTailList(list(round_.broker.forced_tails.tails.values()))))


def read_tail(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with one piece of a tail file, from the byte `position` on. A position outside the file is refused."""
    header = command.header(ReadTail)

    async def work() -> bytes:
        return encode_response(command, ResponseCode.SUCCESS, body=await round_.broker.forced_tails.read(header.name, header.position))

    return Job(work)


def settle_tail(round_: Round, conn: Connection, command: Command) -> Answer:
    """Mark a tail file as resent or as given up, so that it is listed no more. This only renames the file, and resends nothing."""
    header = command.header(SettleTail)
    return after(
        partial(round_.broker.forced_tails.settle, header.name, given_up=header.given_up), encode_response(command, ResponseCode.SUCCESS)
    )
