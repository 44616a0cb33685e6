"""`trmq/damage.json`: the damaged places of the log, the scrubber's position and the other members, for the next start.

The file only saves time. Without it, readers and the scrubber find the damage again.

    {"places": [{"start": 4096, "hasVanished": false}], "scrubbed": 1048576, "members": ["127.0.0.2:10911"]}
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from trmq.errors import Unreadable
from trmq.host import Disk
from trmq.log.commitlog.commit_log import CommitLog
from trmq.runtime.durable_file import read_file, remove_file, replace_file

PATH = "trmq/damage.json"


class NotedPlace(msgspec.Struct, frozen=True, rename="camel"):
    start: int
    has_vanished: bool = False


class DamageNote(msgspec.Struct, frozen=True):
    places: tuple[NotedPlace, ...] = ()
    scrubbed: int = 0
    """The log offset at which the scrubber goes on."""
    members: tuple[str, ...] = ()
    """The addresses of the other members. One that waits at its start is at no name server."""


def read_note(disk: Disk) -> DamageNote:
    """The saved note, or an empty one if the file is missing or damaged."""
    with suppress(ValueError, Unreadable):
        return msgspec.json.decode(read_file(disk, PATH) or b"{}", type=DamageNote)
    return DamageNote()


async def save_note(disk: Disk, note: DamageNote) -> None:
    """Save the note durably. An empty one needs no file. Raises `DiskFull`."""
    if note == DamageNote():
        await remove_file(disk, PATH)
    else:
        await replace_file(disk, PATH, msgspec.json.encode(note))


def recall_places(log: CommitLog, note: DamageNote) -> None:
    """Note the saved places in the log again. The repair checks each one before it changes anything."""
    for noted in note.places:
        if log.min_phy <= noted.start < log.max_phy:
            log.damage.note(noted.start).has_vanished = noted.has_vanished


def noted_places(log: CommitLog) -> tuple[NotedPlace, ...]:
    return tuple(NotedPlace(place.start, place.has_vanished) for place in log.damage.places)
