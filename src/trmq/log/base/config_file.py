"""Reads and replaces the JSON files under `config/`, so that at any moment either the old or the new content can be loaded (P-REC-9).

Apache renames the file to `.bak` and writes a new one. After a crash before the new one is complete, `.bak` is valid. trmq makes the new
content durable under a third name before it renames anything (`durable_file`). Reading follows Apache's rule, so each broker can read
the other's files.

Source: `ConfigManager#persist`, `#load`; ref:store#9.
"""

from __future__ import annotations

import re

import msgspec

from trmq.common.file_seal import sealed, without_seal
from trmq.common.remedies import forget, forget_table
from trmq.errors import StoreMismatch, Unreadable
from trmq.host import Disk
from trmq.runtime.durable_file import read_file, replace_file

_MARKS = re.compile(rb'"(?:[^"\\]|\\.)*"|["{}\[\]]', re.DOTALL)
"""Matches a whole JSON string, a bracket, or a quote that is never closed."""


def if_unreadable(path: str) -> str:
    """The advice in an error about a file that the disk cannot read."""
    return f"check the disk, and {forget(path)} to go on without its last changes"


def without_table(path: str) -> str:
    """The advice in an error about a table that has no usable file."""
    return (
        f"{forget_table(path)} to start without the file, preferably as a slave, which copies the file from its master; or restore a backup"
    )


def load_json_text(disk: Disk, path: str, whole: set[str] | None = None) -> bytes | None:
    """Return the content of `path` if it is a complete JSON object, else that of its `.bak`. None if both are missing.

    The text is not parsed, and may be in fastjson's dialect. Its seal is removed, and not checked. `path` is added
    to `whole` if it needs no `.bak`.

    Raises `StoreMismatch` if neither file is complete, or if the disk cannot read one that is needed.
    """
    damaged = False
    for name in (path, f"{path}.bak"):
        if not disk.exists(name):
            continue
        content = _read(disk, name)
        if content is not None and is_whole(content):
            if name == path and whole is not None:
                whole.add(path)
            return without_seal(content)
        damaged = True
    if damaged:
        raise StoreMismatch(f"{path} in the data directory is damaged and has no intact .bak: {without_table(path)}")
    return None


async def drop_torn(disk: Disk, folder: str) -> None:
    """Remove files that Apache's broker left half written, if they have a complete `.bak`. Otherwise the next update would rename the torn
    file to `.bak`, and a crash at that moment would leave no complete file."""
    torn = [
        path
        for path in (f"{folder}/{name}".removesuffix(".bak") for name in disk.names(folder) if name.endswith(".bak"))
        if disk.exists(path) and not _is_whole_file(disk, path) and _is_whole_file(disk, f"{path}.bak")
    ]
    for path in torn:
        disk.remove(path)
    if torn:
        await disk.sync_directory(folder)


def _is_whole_file(disk: Disk, path: str) -> bool:
    content = _read(disk, path)
    return content is not None and is_whole(content)


def _read(disk: Disk, path: str) -> bytes | None:
    """Return the file's content, or None if it is missing. Raises `StoreMismatch` if the disk cannot read it.

    Such a file must not be treated as half written: it may have changes that its `.bak` lacks.
    """
    try:
        return read_file(disk, path)
    except Unreadable as error:
        raise StoreMismatch(f"{error}: {if_unreadable(path)}") from None


async def persist(disk: Disk, path: str, data: bytes) -> None:
    """Seal and replace a file that `load_json_text` reads, and keep the old content as its `.bak`. Raises `DiskFull` or `DiskFailed`."""
    await replace_file(disk, path, sealed(data), backup=True)


def _is_json_object(text: bytes) -> bool:
    try:
        msgspec.json.decode(text, type=dict[str, msgspec.Raw])
    except msgspec.DecodeError:
        return False  # it may be fastjson's dialect, which needs the slower check
    return True


def is_whole(content: bytes) -> bool:
    """Whether `content` is one brace-balanced object with nothing missing: a torn or half-written file isn't."""
    text = content.strip()
    if _is_json_object(text):
        return True
    if not text.startswith(b"{") or not text.endswith(b"}") or b"\0" in text:
        return False
    depth = 0
    for mark in _MARKS.finditer(text):
        c = mark.group()
        if c in (b"{", b"["):
            depth += 1
        elif c in (b"}", b"]"):
            depth -= 1
            if depth == 0:
                return mark.end() == len(text)
        elif len(c) == 1:  # an unclosed quote
            return False
    return False
