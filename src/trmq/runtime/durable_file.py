"""Atomic file replacement: after a crash the file has its old content or its new content, never a part.

The order is: write the content under a temporary name, sync it, rename it, sync the folder. With `backup`, the old file is renamed to
`.bak` just before the new one takes its name. Whichever of the two renames a crash keeps, one of the two names holds whole content.
"""

from __future__ import annotations

from contextlib import closing

from trmq.host import Buffer, Disk


class Replacement:
    """Replaces the content of `path` atomically. Call `write` for each piece, then `finish`, and in any case `close`.

    The old content stays until `finish`. With `aside`, it then gets that name, and does not become the `.bak`.

    Only one replacement of a path may be open at a time, because they share the temporary name. Raises `DiskFull` or `DiskFailed`.
    """

    def __init__(self, disk: Disk, path: str, *, backup: bool = False, temporary: str | None = None, aside: str | None = None) -> None:
        self._disk = disk
        self._path = path
        self._backup = backup
        self._aside = aside
        self._temporary = temporary or f"{path}.new"
        disk.remove(self._temporary)
        self._file = disk.open(self._temporary)
        self._size = 0

    def write(self, piece: Buffer) -> None:
        self._file.write_at(self._size, piece)
        self._size += len(piece)

    async def finish(self, *, is_folder_durable: bool = False) -> None:
        """Put the new content in place. It is durable when this returns. For `is_folder_durable`, see `sync_name`."""
        await self._file.sync()
        self.finish_unsynced()
        await sync_name(self._disk, self._path, is_folder_durable=is_folder_durable)

    def finish_unsynced(self) -> None:
        """Put the new content in place without waiting. It survives the death of the process, but a power cut may tear it."""
        self._file.close()
        if self._aside is not None and self._disk.exists(self._path):
            self._disk.rename(self._path, self._aside)
        if self._backup and self._disk.exists(self._path):
            self._disk.rename(self._path, f"{self._path}.bak")
        self._disk.rename(self._temporary, self._path)

    def close(self) -> None:
        self._file.close()


async def sync_name(disk: Disk, path: str, *, is_folder_durable: bool = False) -> None:
    """Make the last rename to `path` durable. That may also be a rename by an earlier process, which was killed before its sync.

    `is_folder_durable` says that the folder's own name is durable already, which saves a sync.
    """
    folder = path.rpartition("/")[0]
    await disk.sync_directory(folder)
    if folder and not is_folder_durable:
        await disk.sync_directory(folder.rpartition("/")[0])


async def replace_file(
    disk: Disk, path: str, data: Buffer, *, backup: bool = False, aside: str | None = None, is_folder_durable: bool = False
) -> None:
    """Replace the content of `path` durably. Raises `DiskFull` (the old content stays) or `DiskFailed`."""
    await disk.ready()
    with closing(Replacement(disk, path, backup=backup, aside=aside)) as fresh:
        fresh.write(data)
        await fresh.finish(is_folder_durable=is_folder_durable)


async def remove_file(disk: Disk, path: str) -> bool:
    """Remove `path` durably. Returns whether it was there."""
    if found := disk.exists(path):
        disk.remove(path)
        await disk.sync_directory(path.rpartition("/")[0])
    return found


def read_file(disk: Disk, path: str) -> bytes | None:
    """The whole content of a small file, None if there is no such file. Raises `Unreadable`."""
    if not disk.exists(path):
        return None
    with closing(disk.open_read(path)) as file:
        return bytes(file.read_at(0, file.size))
