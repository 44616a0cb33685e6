"""Brings the census of a master's pending timers, or of its open transactions, up to date."""

from __future__ import annotations

from collections.abc import Iterator

from trmq.broker.base.census import Census, Part, parts_of
from trmq.broker.state.round import Round
from trmq.errors import RemoteProtocolError
from trmq.message import SCHEDULE_TOPIC
from trmq.wire.codes import ResponseCode
from trmq.wire.waiting import Kind


async def census_of(round_: Round, kind: Kind, wait_s: float) -> Census:
    """Raises `RemoteProtocolError` on a slave, and on a master that has not read them within `wait_s`."""

    opened = round_.opened

    def timers() -> Iterator[Part]:
        if opened.timers.pending is not None:
            yield from opened.timers.pending.parts()
        for level in opened.delay.levels:
            if (queue := opened.store.opened_queue((SCHEDULE_TOPIC, level.queue_id))) is not None:
                yield from parts_of(SCHEDULE_TOPIC, level.queue_id, range(level.offset, queue.index.max_offset))

    if not (await opened.timers.scanned(wait_s) if kind == "timers" else opened.transactions.ledger is not None):
        remark = (
            f"only a master that has loaded its {'scheduled messages' if kind == 'timers' else kind} can list them: ask again when the "
            "broker group has such a master"
        )
        raise RemoteProtocolError(remark, ResponseCode.SYSTEM_BUSY)
    census, parts = (opened.timers.census, timers) if kind == "timers" else (opened.transactions.census, opened.transactions.parts)
    await census.update(round_.nursery, parts, wait_s)
    return census
