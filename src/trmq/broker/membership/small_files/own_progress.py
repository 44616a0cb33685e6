"""Makes the text of a table of progress that is safe with this broker's log, however far another broker's log is ahead.

It counts no message that this store has not counted before. The records of the own log then bring it up to date (`roles.mended_tables`).
"""

from __future__ import annotations

from trmq.broker.base.turns import finished
from trmq.broker.features.delay import service as delay
from trmq.broker.tables import offsets
from trmq.common.file_seal import without_seal
from trmq.common.store_layout import BAK
from trmq.host import Disk
from trmq.log.base.inventory import State, state_of
from trmq.runtime.durable_file import read_file
from trmq.runtime.signals import paced
from trmq.wire.bodies import decode_table, encode_in_steps
from trmq.wire.bodies.group import OffsetsAndResets

PROGRESS = (offsets.PATH, delay.PATH)


async def own_progress(disk: Disk, path: str, theirs: bytes) -> bytes:
    """The newest sound text that the store has of the table at `path`.

    A queue in which only the other broker's table `theirs` has a consumer offset gets the offset 0. Without an offset, the consumer group
    would count as new after a promotion, and begin at the queue's end.
    """
    text = _newest_sound_text(disk, path)
    if path != offsets.PATH:
        return text
    own = await finished(decode_table(text, OffsetsAndResets))
    other = await finished(decode_table(theirs, OffsetsAndResets))
    table = OffsetsAndResets(offset_table=own.offset_table, began=own.began, rewound=own.rewound, log_end=own.log_end)
    async for key, queues in paced(other.offset_table.items()):
        table.offset_table[key] = dict.fromkeys(queues, 0) | table.offset_table.get(key, {})
    async for key, began_ms in paced(other.began.items()):
        table.began.setdefault(key, began_ms)
    return await finished(encode_in_steps(table))


def _newest_sound_text(disk: Disk, path: str) -> bytes:
    for name in (path, path + BAK):
        content = read_file(disk, name)
        if content is not None and state_of(content) in (State.SOUND, State.UNSEALED):
            return without_seal(content)
    return b"{}"
