"""The four ways in which a disk damages a file without a report, and the choice of a file."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from random import Random

from trmq.common.store_layout import is_scrap, part_of
from trmq.sim.disk import SimDisk
from trmq.sim.platter import SECTOR

LOG_SHARE = 0.4
"""The share of drawn files that are segments of the log. They have most of a real store's bytes."""


def used_bytes(disk: SimDisk, path: str) -> bytes:
    """The content of a file, without the zeros at its end."""
    return disk.peek(path).rstrip(b"\0")


def flip(disk: SimDisk, path: str, rng: Random) -> None:
    """Flip one bit. In a text it is mostly one of a digit, so that the text stays valid."""
    content = used_bytes(disk, path)
    digits = [found.start() for found in re.finditer(rb"\d", content)] if b"\0" not in content else []
    if digits and rng.random() < 0.75:
        disk.flip(path, rng.choice(digits))
    else:
        disk.flip(path, rng.randrange(len(content)), rng.randrange(8))


def zero(disk: SimDisk, path: str, rng: Random) -> None:
    """Zero a sector that has data, or the whole file."""
    content = used_bytes(disk, path)
    start = rng.choice([at for at in range(0, len(content), SECTOR) if any(content[at : at + SECTOR])])
    start, size = rng.choice(((start, SECTOR), (0, len(content))))
    disk.rot(path, start, bytes(min(size, len(content) - start)))


def truncate(disk: SimDisk, path: str, rng: Random) -> None:
    """Take the end of the data, or all of it."""
    disk.shrink(path, rng.choice((0, *rng.choices(range(len(used_bytes(disk, path))), k=2))))


def remove(disk: SimDisk, path: str, rng: Random) -> None:
    disk.lose(path)


HARMS: Mapping[str, Callable[[SimDisk, str, Random], None]] = {"flip": flip, "zero": zero, "truncate": truncate, "remove": remove}


def can_harm(disk: SimDisk, path: str, harm: str) -> bool:
    """A file without data can only vanish."""
    return harm == "remove" or bool(used_bytes(disk, path))


def files_of(disk: SimDisk) -> list[str]:
    """The files of a store, without unfinished ones and those that were set aside."""
    return [path for path in disk.paths() if not any(map(is_scrap, path.split("/")))]


def draw_file(paths: Iterable[str], rng: Random) -> str:
    """Draw a kind of file, and then one of that kind. Otherwise the many queue files would hide the few tables."""
    kinds: dict[str, list[str]] = {}
    for path in paths:
        kinds.setdefault(path if (part := part_of(path)) is None else part.path, []).append(path)
    is_of_log = rng.random() < LOG_SHARE and "commitlog" in kinds
    return rng.choice(kinds["commitlog"] if is_of_log else rng.choice(list(kinds.values())))
