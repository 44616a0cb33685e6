"""Ways to damage a file of a simulated disk, as functions that a test applies later."""

from __future__ import annotations

from collections.abc import Callable

from trmq.sim.disk import SimDisk

Harm = Callable[[SimDisk], None]


def flip(path: str, offset: int, bit: int = 1) -> Harm:
    return lambda disk: disk.flip(path, offset, bit)


def zero(path: str, offset: int, size: int) -> Harm:
    return lambda disk: disk.rot(path, offset, bytes(min(size, disk.size_of(path) - offset)))


def cut(path: str, size: int) -> Harm:
    def harm(disk: SimDisk) -> None:
        file = disk.open(path)
        file.truncate(size)
        file.close()

    return harm


def remove(path: str) -> Harm:
    def harm(disk: SimDisk) -> None:
        for name in disk.names(path) if disk.is_folder(path) else ():
            remove(f"{path}/{name}")(disk)
        disk.remove(path)

    return harm
