"""Seeded bugs of static and batch topics."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from support.seeded import Patch, bug
from trmq.broker.serving.handlers.consume import static_pull
from trmq.broker.serving.handlers.consume.static_offsets import LogicalQueue
from trmq.broker.serving.handlers.produce import static_send
from trmq.broker.serving.static_topics.parts import forward
from trmq.broker.state.round import Round
from trmq.log.consumequeue import unpacking
from trmq.wire.bodies.mapping import Part
from trmq.wire.command import Command


@bug("P-SPT-1")
def a_part_ends_one_message_early(patch: Patch) -> None:
    async def early(round_: Round, topic: str, part: Part, code: int, fields: dict[str, str]) -> Command:
        answer = await forward(round_, topic, part, code, fields | {"maxMsgNums": "1"})
        if not answer.code and answer.ext["nextBeginOffset"] == answer.ext["maxOffset"]:
            answer.body = b""
        return answer

    patch.setattr(static_pull, "forward", early)


@bug("P-SPT-1")
def a_batch_has_the_tag_of_its_record(patch: Patch) -> None:
    patch.setattr(unpacking, "selects", lambda wanted, record, code: code in wanted.codes)


@bug("P-SPT-2")
def a_send_names_the_physical_offset(patch: Patch) -> None:
    logical = static_send._logical
    patch.setattr(static_send, "_logical", lambda mapping, id, part, stored: logical(mapping, id, replace(part, logic_offset=0), stored))


@bug("P-SPT-3")
def the_oldest_part_has_the_groups_offset(patch: Patch) -> None:
    committed = LogicalQueue.committed

    async def oldest(queue: LogicalQueue, part: Part, *rest: Any) -> int:
        return await committed(queue, part, *rest) if part is queue.parts[0] else -1

    patch.setattr(LogicalQueue, "committed", oldest)
