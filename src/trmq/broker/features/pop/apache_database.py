"""Takes over the popped messages without an ack from the database of Apache's broker.

With popConsumerKVServiceEnable, Apache's broker keeps its popped messages in a database, and the consumer offsets pass them.

A takeover of that store moves each group back to its first message without an ack, which is where trmq keeps the offset. The later
messages of that queue come again too. A slave cannot get that database, so it warns of such a master (`apache_master`).

Source: ref:features#3; `PopConsumerRecord#getKeyBytes`.
"""

from __future__ import annotations

import logging
import struct
from contextlib import suppress

from trmq.broker.base.turns import finished
from trmq.broker.tables.metadata import Metadata
from trmq.broker.tables.offsets import PATH as OFFSETS_PATH
from trmq.broker.tables.offsets import OffsetTable
from trmq.common.remedies import forget
from trmq.errors import DiskFull, StoreMismatch
from trmq.host import Disk
from trmq.log import Store
from trmq.runtime.durable_file import read_file, replace_file
from trmq.runtime.pacing import Pace
from trmq.wire.fastjson import Steps

from .progress import Place
from .rocksdb import UnknownForm, live_keys

logger = logging.getLogger("trmq.broker")

FOLDER = "kvStore"
PATH = "trmq/pop-database"
"""Names the state of the database that the offsets include. Each start of Apache's broker gives the database a new manifest.
The file is empty before the first move."""
DEADLINE_BYTES = 8
KEY_END = struct.Struct(">xixq")
"""A key is the deadline, `GROUP@TOPIC`, and this end: the queue id and the offset, each behind a separator."""
EXPORT = "run `mqadmin updateBrokerConfig -k popConsumerKVServiceEnable -v false` and then `mqadmin exportPopRecord`"


async def expect_pops(disk: Disk) -> None:
    """Create the empty file `PATH` if the store has Apache's database, to note that a takeover is due.

    Call this first if Apache's broker ran last. If this start fails, the next start cannot see that Apache's broker ran before.
    """
    if disk.is_folder(FOLDER) and not disk.exists(PATH):
        with suppress(DiskFull):
            await replace_file(disk, PATH, b"")


async def take_over_pops(store: Store, offsets: OffsetTable, metadata: Metadata, *, from_apache: bool) -> None:
    """Move the consumer offsets back to the messages in Apache's database, once for each state of that database.

    Call this when the offsets are loaded. Raises `StoreMismatch` if the database has an unknown form.
    """
    disk = store.disk
    known = read_file(store.disk, PATH)
    state = b"".join(read_file(disk, f"{FOLDER}/{name}") or b"" for name in ("CURRENT", "IDENTITY"))
    if not state or state == known or (known is None and not from_apache):
        return
    try:
        moved = await finished(_move_back(store, offsets))
    except UnknownForm as error:
        remedy = f"start Apache's broker, {EXPORT}, stop it, and {forget(FOLDER)}"
        raise StoreMismatch(
            f"Apache's broker may have left popped messages without an ack, but {error}, so this broker refuses to serve, because it "
            f"might never deliver these messages again: {remedy}"
        ) from None
    if moved:
        logger.warning(
            "%d consumer offsets were moved back, so that popped messages without an ack (found in the directory %s/ of Apache's broker) "
            "are delivered again",
            moved,
            FOLDER,
        )
    metadata.mark(OFFSETS_PATH)
    with suppress(DiskFull):  # the next start repeats the move
        await metadata.write()
        await metadata.inventory.replace(PATH, state)


def _move_back(store: Store, offsets: OffsetTable) -> Steps[int]:
    """Lower each group's offset to its lowest message in the database. Returns how many offsets were moved.

    A group has no offset if Apache's broker died before it had saved the offsets. Then the group gets one.
    """
    lowest: dict[Place, int] = {}
    keys = yield from live_keys(store.disk, FOLDER)
    pace = Pace()
    for key in keys:
        group, _, topic = key[DEADLINE_BYTES : -KEY_END.size].decode(errors="replace").partition("@")
        if not topic:
            raise UnknownForm(f"a key in {FOLDER}/ has an unknown form")
        queue_id, offset = KEY_END.unpack(key[-KEY_END.size :])
        place = Place(group, topic, queue_id)
        lowest[place] = min(offset, lowest.get(place, offset))
        if pace.due():
            yield
    moved = 0
    for place, offset in lowest.items():
        queue = store.queue(place.topic, place.queue_id)
        stored = offsets.query(*place)
        if queue is not None and 0 <= offset < (queue.max_offset if stored is None else stored):
            moved += offsets.commit(*place, offset, hand_back=False)
        yield
    return moved
