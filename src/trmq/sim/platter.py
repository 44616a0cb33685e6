"""The content of a simulated disk, which outlives its incarnations, and the effect of a power cut on it."""

from __future__ import annotations

import errno
import random
from collections.abc import Iterator
from typing import Literal, NamedTuple

from trmq.sim.pages import PAGE, Pages

SECTOR = 512
Kept = Literal["none", "all", "prefix", "random"]
KEPT: tuple[Kept, ...] = ("none", "all", "prefix", "random")


class Dirty(NamedTuple):
    """A write (`data`) or a truncation to `offset` (`data` is None) that is not durable yet."""

    order: int
    offset: int
    data: bytes | None


class Node:
    """The content of a file, without its name, like an inode.

    Reads see `cache`, and `durable` survives a power cut. `dirty` has the writes that wait for a sync, and `order` is the number of the
    last write.
    """

    __slots__ = ("cache", "cold", "created_size", "dirty", "durable", "order", "unreadable")

    def __init__(self, size: int) -> None:
        self.cache = Pages()
        self.cache.size = size
        self.durable = Pages()
        self.created_size = size  # becomes durable with the name or with the first sync
        self.dirty: list[Dirty] = []
        self.order = 0
        self.cold = False  # out of the page cache
        self.unreadable: list[tuple[int, int]] = []  # [start, end) that the disk cannot read

    def heal(self, offset: int, size: int) -> None:
        """Make a range readable again, because it was written."""
        before = [(start, min(end, offset)) for start, end in self.unreadable]
        behind = [(max(start, offset + size), end) for start, end in self.unreadable]
        self.unreadable = [(start, end) for start, end in before + behind if start < end]

    def note(self, offset: int, data: bytes | None) -> None:
        """Add a write to the dirty list, or a truncation to `offset` if `data` is None."""
        self.order += 1
        self.dirty.append(Dirty(self.order, offset, data))

    def settle(self, order: int, *, lost: bool) -> None:
        """Remove the writes up to `order` from the dirty list. They become durable, unless they are `lost`."""
        done = [entry for entry in self.dirty if entry.order <= order]
        self.dirty = [entry for entry in self.dirty if entry.order > order]
        if lost:
            return
        self.settle_creation()
        for entry in done:
            _apply(self.durable, entry)

    def settle_creation(self) -> None:
        """Make the size durable with which the file was created."""
        if self.created_size > self.durable.size:
            self.durable.resize(self.created_size)
        self.created_size = 0

    def copy(self) -> Node:
        other = Node(0)
        other.cache = self.cache.copy()
        other.durable = self.durable.copy()
        other.created_size = self.created_size
        other.dirty = list(self.dirty)
        other.order = self.order
        other.cold = self.cold
        other.unreadable = list(self.unreadable)
        return other


class Change(NamedTuple):
    """An atomic change of names: a creation, a rename or a removal.

    `names` maps each path to its file, or to None if it is removed. A sync of any of `folders` makes the change durable.
    """

    folders: set[str]
    names: dict[str, Node | None]


class Platter:
    """The files, their visible and their durable names, and the changes of names that are not durable yet."""

    def __init__(self) -> None:
        self.names: dict[str, Node] = {}
        self.durable_names: dict[str, Node] = {}
        self.changes: list[Change] = []
        self.folders: set[str] = {""}
        self.locks: dict[str, object] = {}

    def names_in(self, folder: str) -> list[str]:
        prefix = f"{folder}/" if folder else ""
        every = (*self.names, *self.folders)
        return sorted({path[len(prefix) :].split("/", 1)[0] for path in every if path.startswith(prefix)} - {""})

    def rename(self, old: str, new: str) -> None:
        """Rename a file, or a folder with all its content, as one `Change`. Raises `FileNotFoundError`."""
        moved: dict[str, Node | None] = {}
        for path in [old] if old in self.names else [p for p in self.names if p.startswith(f"{old}/")]:
            node = self.names.pop(path)
            moved[path] = None
            moved[new + path[len(old) :]] = node
        if not moved and old not in self.folders:
            raise FileNotFoundError(errno.ENOENT, "no such file", old)
        self.names.update({path: node for path, node in moved.items() if node is not None})
        for folder in [f for f in self.folders if f == old or f.startswith(f"{old}/")]:
            self.folders.discard(folder)
            self.folders.add(new + folder[len(old) :])
        self.folders.update(parents_of(new))
        self.changes.append(Change({folder_of(old), folder_of(new)}, moved))

    def remove_folder(self, folder: str) -> None:
        """Remove an empty folder. A sync of its parent then also makes the changes durable that emptied it."""
        self.folders.discard(folder)
        for change in self.changes_in(folder):
            change.folders.add(folder_of(folder))

    def changes_in(self, folder: str) -> list[Change]:
        return [change for change in self.changes if folder in change.folders]

    def settle_names(self, synced: list[Change]) -> None:
        """Make these changes durable, at the end of a folder's sync.

        A sync that began later may have ended first. Its changes are not applied again, because that would undo the newer ones."""
        covered = {id(change) for change in synced}
        for change in self.changes:
            if id(change) in covered:
                apply_names(self.durable_names, change)
        self.changes = [change for change in self.changes if id(change) not in covered]

    def nodes(self) -> list[Node]:
        """Every file that has a visible name, a durable name, or a name in a pending change. The order is stable."""
        seen: dict[int, Node] = {}
        for view in (self.names, self.durable_names):
            for path in sorted(view):
                seen.setdefault(id(view[path]), view[path])
        for change in self.changes:
            for node in change.names.values():
                if node is not None:
                    seen.setdefault(id(node), node)
        return list(seen.values())

    def copy(self) -> Platter:
        """Return an independent copy without the locks. Names that share a file also share it in the copy."""
        copies = {id(node): node.copy() for node in self.nodes()}
        other = Platter()
        other.names = {path: copies[id(node)] for path, node in self.names.items()}
        other.durable_names = {path: copies[id(node)] for path, node in self.durable_names.items()}
        other.changes = [
            Change(set(change.folders), {path: node and copies[id(node)] for path, node in change.names.items()}) for change in self.changes
        ]
        other.folders = set(self.folders)
        return other


def _apply(layer: Pages, entry: Dirty) -> None:
    if entry.data is None:
        layer.resize(entry.offset)
    else:
        layer.write(entry.offset, entry.data)


def apply_names(view: dict[str, Node], change: Change) -> None:
    """Apply a change to the durable names `view`. A file's initial size becomes durable with its name."""
    for path, node in change.names.items():
        if node is None:
            view.pop(path, None)
        else:
            view[path] = node
            node.settle_creation()


def lose_power(platter: Platter, rng: random.Random, kept: Kept | None, *, torn: bool = True) -> None:
    """Change `platter` as a power cut does: keep a part of the unsynced writes and changes of names, and lose the rest.

    `kept` chooses the part. With None, each file draws its own. Writes survive in sectors, and the last one may be torn. If `torn` is False
    (a system crash), they survive in whole pages.
    """
    for node in platter.nodes():
        how: Kept = kept if kept is not None else rng.choice(KEPT)
        if how == "all" or (how != "none" and rng.random() < 0.5):
            node.settle_creation()
        for entry in _survivors(node.dirty, how, rng, torn):
            _apply(node.durable, entry)
        if how == "random" and rng.random() < 0.5 and node.cache.size > node.durable.size:
            node.durable.resize(node.cache.size)  # the size reached the disk, the data did not: zeros
        node.cache = node.durable.copy()
        node.dirty = []
        node.created_size = 0
    for change in platter.changes:
        if kept == "all" or (kept != "none" and rng.random() < 0.5):
            apply_names(platter.durable_names, change)
    platter.changes = []
    platter.names = dict(platter.durable_names)
    platter.folders = {"", *(folder for path in platter.names for folder in parents_of(path))}


def _survivors(dirty: list[Dirty], how: Kept, rng: random.Random, torn: bool) -> list[Dirty]:
    """The part of the unsynced writes that the power loss leaves, cut into sectors, in order."""
    if how == "none":
        return []
    if how == "all":
        return dirty
    sectors = [piece for entry in dirty for piece in _sectors(entry, SECTOR if torn else PAGE)]
    if how == "prefix":
        sectors = sectors[: rng.randrange(len(sectors) + 1)]
    else:
        sectors = [piece for piece in sectors if rng.random() < 0.5]
    if torn and sectors and rng.random() < 0.5:
        last = sectors[-1]
        if last.data is not None:
            sectors[-1] = last._replace(data=last.data[: rng.randrange(len(last.data) + 1)])
    return sectors


def _sectors(entry: Dirty, grain: int) -> Iterator[Dirty]:
    """Split a write at each multiple of `grain` bytes in the file. A truncation stays whole."""
    if entry.data is None:
        yield entry
        return
    at = 0
    while at < len(entry.data):
        length = min(grain - (entry.offset + at) % grain, len(entry.data) - at)
        yield Dirty(entry.order, entry.offset + at, entry.data[at : at + length])
        at += length


def folder_of(path: str) -> str:
    return path.rpartition("/")[0]


def parents_of(path: str) -> list[str]:
    parts = path.split("/")[:-1]
    return ["/".join(parts[: n + 1]) for n in range(len(parts))]
