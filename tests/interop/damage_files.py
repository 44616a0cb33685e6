"""Damages a file of a real store, and tells whether the damage is gone. `damage_drill.py` uses it."""

from __future__ import annotations

import re
from pathlib import Path
from random import Random
from typing import NamedTuple

from trmq.common.file_seal import seal_holds
from trmq.common.store_layout import COMMIT_LOG, KEY_INDEX, NAMESRV, QUEUES, VOTE, Mend, is_scrap, part_of
from trmq.log.check.check import check_store
from trmq.log.index.index_file import ENTRY, HEADER_SIZE
from trmq.real_host import RealDisk
from trmq.route.config_requests import DAMAGED_ENDING

KINDS = {
    COMMIT_LOG: "log",
    "trmq/checksums": "checksums",
    QUEUES: "queue",
    KEY_INDEX: "index",
    VOTE: "vote",
    "epochFileCheckpoint": "epochs",
    NAMESRV: "names",
}
"""By the row of the store's layout. The other kinds are "table" and "other"."""
HARMS = ("flip", "zero", "truncate", "remove")
SECTOR = 512
NEWEST_SHARE = 0.3
"""How often the file that was written last is chosen, because recovery and the running broker treat it differently."""


class Damage(NamedTuple):
    """`path` is relative to the store. `at` is the first changed byte. `left` is the content afterwards, or None after a removal."""

    path: str
    harm: str
    at: int
    former: bytes
    left: bytes | None

    def __str__(self) -> str:
        return f"{self.harm} {self.path}" + ("" if self.left is None else f" at byte {self.at}")


def kind_of(path: str) -> str:
    part = part_of(path)
    if part is None or path in part.paths[1:] or path.endswith(DAMAGED_ENDING):
        return "other"
    return KINDS.get(part.path, "table" if part.mend is Mend.FROM_MEMBER else "other")


def content_of(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def files_of(store: Path, kind: str) -> list[str]:
    paths = (path.relative_to(store) for path in sorted(store.rglob("*")) if path.is_file())
    return [str(path) for path in paths if not any(map(is_scrap, path.parts)) and kind_of(str(path)) == kind]


def do_damage(store: Path, kind: str, harm: str, rng: Random) -> Damage | None:
    """Damage a file of this kind, at a byte that is not zero. Returns None if the chosen file has none.

    A running broker may rename a file meanwhile, which raises `FileNotFoundError`.
    """
    paths = files_of(store, kind)
    is_newest = kind in KINDS.values() and rng.random() < NEWEST_SHARE
    path = max(paths, key=lambda path: (store / path).stat().st_mtime) if is_newest else rng.choice(paths)
    if harm == "remove":
        content = (store / path).read_bytes()
        (store / path).unlink()
        return Damage(path, harm, 0, content, None)
    with open(store / path, "r+b", buffering=0) as file:
        content = file.readall()
        used = len(content.rstrip(b"\0"))
        found = re.compile(rb"[^\0]").search(content, int(rng.random() * used))
        if found is None:
            return None
        at = found.start()
        if harm == "truncate":
            file.truncate(at)
        elif harm == "flip":
            file.seek(at)
            file.write(bytes([content[at] ^ 1 << rng.randrange(8)]))
        else:
            at -= at % SECTOR
            file.seek(at)
            file.write(bytes(min(SECTOR, len(content) - at)))
        file.seek(0)
        return Damage(path, harm, at, content, file.readall())


def indexed_offsets(damage: Damage, slots: int) -> list[int]:
    """The log offsets in the entries of a damaged index file. Those come first whose entry or slot the damage has changed."""
    left = damage.left or b""
    changed: list[int] = []
    others: list[int] = []
    for at in range(HEADER_SIZE + 4 * slots, len(damage.former), ENTRY.size):
        key_hash, offset, _, _ = ENTRY.unpack_from(damage.former, at)
        slot_at = HEADER_SIZE + 4 * (key_hash % slots)
        is_same = all(damage.former[part] == left[part] for part in (slice(at, at + ENTRY.size), slice(slot_at, slot_at + 4)))
        if key_hash:
            (others if is_same else changed).append(offset)
    return list(dict.fromkeys(changed + others))


def assert_repaired(damage: Damage, store: Path, sound_store: Path) -> str:
    """Look at the files, and return what shows the repair. `sound_store` is another member's.

    The brokers may run, so a failure can also come from a write that is under way.
    """
    kind = kind_of(damage.path)
    content = content_of(store / damage.path)
    report = check_store(RealDisk(store))
    assert report.ok, [str(finding) for finding in report.findings]
    assert report.facts["records_with_checksum"] == report.facts["records"], "records lack their checksums"
    if kind in ("log", "queue", "epochs"):
        used = len(damage.former.rstrip(b"\0"))  # the members write the later bytes at different times
        sound = (sound_store / damage.path).read_bytes()
        assert content is not None, f"{damage.path} is missing"
        assert (len(content), content[:used]) == (len(sound), sound[:used]), f"{damage.path} differs from another member's"
        return "it equals another member's file"
    if kind == "checksums":
        return "each record matches a checksum"
    if kind == "index":
        return "each key is found, and the file " + ("is replaced" if content is None else "is kept")
    if kind == "names":
        assert seal_holds(content or b""), f"{damage.path} is missing, or has a wrong seal"
        return "it is written again"
    part = part_of(damage.path)
    if part is not None and part.mend is not None and part.path == damage.path:
        is_merged = content is None and damage.path.endswith("-changes.json")
        assert is_merged or content is not None, f"{damage.path} is missing"
        assert content != damage.left or is_merged, f"{damage.path} is still damaged"
        assert content is None or not part.is_sealed or seal_holds(content), f"{damage.path} has a wrong seal"
        return "the whole table has replaced it" if is_merged else "it is written again"
    return "the broker does without it" if content == damage.left else "it is written again"
