"""Plans and does the work of `trmq store forget`: sets single parts of a stopped broker's store aside.

It takes no part that may have the only copy of a log's records.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import datetime
from pathlib import Path

import msgspec
import trio

from trmq.common.file_seal import sealed, without_seal
from trmq.common.remedies import SEAL_OF
from trmq.common.store_layout import ASIDE_PREFIX, INVENTORY, MIXED_FOLDERS, PARTS, SPARE_ENDINGS, Mend
from trmq.config import updates
from trmq.errors import ConfigError
from trmq.host import Disk
from trmq.log.base.config_file import load_json_text, persist
from trmq.log.base.inventory import State, state_of
from trmq.real_host import RealDisk
from trmq.runtime.durable_file import read_file, remove_file, replace_file

from .aside import set_aside

ROLE_PART = "role"
"""This part is no file. It stands for `ROLE_KEYS` among the settings that admin commands have saved."""
ROLE_KEYS = ("brokerRole", "brokerId")
EFFECTS = {ROLE_PART: "the role from `trmq ha promote` or `demote` is removed, and the configured role applies"}
"""The parts that have a consequence of their own, which the operator is shown. For other tables, that is `OF_A_TABLE`."""
EFFECTS |= {part.path: part.if_forgotten for part in PARTS if part.if_forgotten}
OF_A_TABLE = (
    "the broker starts with the file's .bak copy if you keep that copy, or else without this metadata; a slave copies the metadata from "
    "its master"
)
TABLE_ENDINGS = (".json", ".json.bak", "timercheck")
SEALS = {SEAL_OF + part.path: part.path for part in PARTS if part.mend is Mend.FROM_MEMBER}
"""The part that stands for the seal of an edited table -> the table's path."""
OF_A_SEAL = "the broker accepts the edited file as intact; a master passes it on to its slaves, and a slave copies its master's file again"


def effect_of(part: str) -> str:
    """The sentence that says what follows if this part is set aside. Raises `ConfigError` for a part that a broker cannot do without."""
    if part in EFFECTS:
        return EFFECTS[part]
    if part in SEALS:
        return OF_A_SEAL
    if part.rpartition("/")[0] in MIXED_FOLDERS and part.endswith(TABLE_ENDINGS):
        return OF_A_TABLE
    known = ", ".join(name for name in EFFECTS if not name.endswith(".json"))
    raise ConfigError(
        f"name the parts to forget: {known}, or a JSON file in config/ or trmq/; to discard the commit log, "
        "use `trmq store resync` instead, which moves the log aside"
    )


class ForgetPlan:
    """What a store has of the named parts. The caller has checked them with `effect_of`, and holds the store's lock."""

    def __init__(self, disk: RealDisk, store: Path, parts: Iterable[str]) -> None:
        self._disk = disk
        self._store = store
        self._settings: updates.Updates = {}
        """The settings that admin commands have saved. They are read only for the part `ROLE_PART`."""
        self._files: dict[str, list[str]] = {}
        """The existing files of each other part."""
        self._edited: list[str] = []
        """The named tables that are complete, and whose seals do not fit."""
        for part in parts:
            if part == ROLE_PART:
                self._settings = updates.read_updates(load_json_text(disk, updates.PATH))
            elif part not in SEALS:
                self._files[part] = _files(store, part)
            elif state_of(read_file(disk, SEALS[part])) is State.ALTERED:
                self._edited.append(SEALS[part])

    def has(self, part: str) -> bool:
        """Whether the store has anything to forget of this part."""
        if part == ROLE_PART:
            return any(key in self._settings for key in ROLE_KEYS)
        if part in SEALS:
            return SEALS[part] in self._edited
        return bool(self._files[part])

    def carry_out(self, now: datetime, *, note: Callable[[str], None]) -> Path:
        """Forget the parts, and return the folder for their files. It exists only if a file has moved there. `note`: see `set_aside`."""
        if self.has(ROLE_PART):
            kept = {key: one for key, one in self._settings.items() if key not in ROLE_KEYS}
            # The first write makes the old content the `.bak`. If the file were lost later, the role would return from there.
            for _ in range(2):
                trio.run(persist, self._disk, updates.PATH, msgspec.json.encode(kept))
        for path in self._edited:
            trio.run(seal_again, self._disk, path)
        aside = f"{ASIDE_PREFIX}{now:%Y%m%d-%H%M%S-%f}"
        # A file comes twice if the operator has named both a part and its spare file.
        moves = dict.fromkeys(name for names in self._files.values() for name in names)
        # The inventory goes first. Otherwise the next start would take the forgotten files for damage, and bring them back.
        if self._files or self._settings:
            trio.run(remove_file, self._disk, INVENTORY)
        set_aside(self._disk, self._store, moves, aside, note=note)
        return self._store / aside


async def seal_again(disk: Disk, path: str) -> None:
    """Give an edited table the seal that fits its text."""
    if (content := read_file(disk, path)) is not None:
        await replace_file(disk, path, sealed(without_seal(content)))


def _files(store: Path, part: str) -> list[str]:
    """The existing files to move for a part, in the order of their moves.

    A part of `EFFECTS` comes after its spare files, so an interrupted run brings no older state back. A table's `.bak` stays unless it is
    named too.
    """
    spares = [part + ending for ending in SPARE_ENDINGS if part in EFFECTS]
    return [name for name in (*spares, part) if (store / name).exists()]
