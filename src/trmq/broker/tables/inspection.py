"""`Inspection`: which small files of a stopped store are damaged. It only reads.

The evidence is a seal that does not fit, a text that is incomplete, or a file that the inventory lists and the store lacks.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property

import msgspec

from trmq.common.store_layout import BAK, CONFIG, INVENTORY
from trmq.config import BrokerConfig, updates
from trmq.errors import Unreadable
from trmq.host import Disk
from trmq.log.base.config_file import load_json_text
from trmq.log.base.inventory import ENCODING, SMALL_FILES, Listed, State, is_interrupted, read_listed, state_of
from trmq.log.durability.checkpoint import Checkpoints
from trmq.replica.epochs import EpochList
from trmq.replica.standing import assignment, group_file, lost_tail
from trmq.runtime.durable_file import read_file

from . import offsets

WRITTEN_IN_EACH_RUN = (offsets.PATH, updates.PATH)
"""Apache's broker writes the first of these every few seconds, and an earlier release writes the second at its start."""


class Inspection:
    """One look at a store. It reads a file only when an answer needs it."""

    def __init__(self, disk: Disk, config: BrokerConfig) -> None:
        self._disk = disk
        self._config = config
        self._states: dict[str, State] = {}

    def state(self, path: str) -> State:
        """The state of a file that trmq seals. One that the disk cannot read counts as sound here: its owner reports that."""
        if path not in self._states:
            self._states[path] = State.SOUND
            with suppress(Unreadable):
                self._states[path] = state_of(read_file(self._disk, path))
        return self._states[path]

    @cached_property
    def listed(self) -> Listed | None:
        """The inventory. None if there is no sound one, or if Apache's broker or an earlier release has run since it was saved."""
        listed = read_listed(self._disk)
        if listed is None:
            return None
        if any(self.state(path) is State.UNSEALED for path in WRITTEN_IN_EACH_RUN):
            return None
        # Apache's broker was killed while it wrote a table. An unsealed `.bak` alone is no proof: it stays until trmq's second write, which
        # may never come for a table that does not change.
        torn = [path for path in SMALL_FILES if self._may_be_torn(path)]
        return None if offsets.PATH in torn or (torn and self._apache_ran_last) else listed

    @cached_property
    def _apache_ran_last(self) -> bool:
        return Checkpoints(self._disk).foreign()

    def _may_be_torn(self, path: str) -> bool:
        """Whether Apache's broker may have left this file half written. It renames a table to `.bak`, and then writes it in place."""
        if not path.startswith(f"{CONFIG}/") or self.state(path) not in (State.BROKEN, State.MISSING):
            return False
        spare = self.state(path + BAK)
        return spare is State.UNSEALED or (spare is State.SOUND and self._apache_ran_last)

    @cached_property
    def is_in_group(self) -> bool:
        """Whether another broker may have this store's tables."""
        config = self._config
        if self._disk.exists(INVENTORY) or self.group.slaves:
            return True
        if config.enable_dleger_commit_log:
            return ";" in config.dleger_peers.strip("; ") or bool(config.standby_peers)
        return not config.elects and config.broker_role == "SLAVE"

    @cached_property
    def group(self) -> group_file.Known:
        """The content of `trmq/group.json`. It is empty if the file is missing or cannot be decoded."""
        with suppress(Unreadable, ValueError):
            return msgspec.json.decode(read_file(self._disk, group_file.PATH) or b"{}", type=group_file.Known)
        return group_file.Known()

    def copy_of(self, path: str) -> bytes | None:
        copy = None if self.listed is None else self.listed.files.get(path)
        return None if copy is None else copy.encode(ENCODING)

    def is_damaged(self, path: str) -> bool:
        """Whether a broker of a group must mend this file before it relies on it."""
        with suppress(Unreadable):
            return self.is_in_group and (self._has_vanished(path) or self._has_changed(path))
        return False

    def _has_vanished(self, path: str) -> bool:
        return not self._disk.exists(path) and self._is_listed(path) and not is_interrupted(self._disk, path)

    def _is_listed(self, path: str) -> bool:
        return self.listed is not None and path in self.listed.files

    def _has_changed(self, path: str) -> bool:
        part = SMALL_FILES[path]
        if not self._disk.exists(path):
            return False
        if path == assignment.PATH:
            return not _has_epochs(read_file(self._disk, path) or b"", may_be_empty=self._disk.exists(path + BAK) and self.listed is None)
        if not part.is_sealed:
            return self.copy_of(path) not in (None, read_file(self._disk, path))
        state = self.state(path)
        if state is State.BROKEN and not self._is_listed(path):
            return not self._may_be_torn(path)  # then the `.bak` counts
        return state in (State.ALTERED, State.BROKEN)

    def sound_text(self, path: str) -> bytes | None:
        """The text of a JSON file that is needed before the mending. For a damaged file, that is its copy, or None."""
        return self.copy_of(path) if self.is_damaged(path) else load_json_text(self._disk, path)

    def lost_tail(self) -> bytes | None:
        """The text that stands in for a damaged `trmq/lost.json`. None if the file is not damaged."""
        if not self.is_damaged(lost_tail.PATH):
            return None
        return self.copy_of(lost_tail.PATH) or msgspec.json.encode(lost_tail.UNKNOWN_END)


def _has_epochs(content: bytes, *, may_be_empty: bool) -> bool:
    """Whether this is a valid file of epochs. It has a checksum of its own."""
    if not content:
        return may_be_empty
    try:
        EpochList.decode(content)
    except ValueError:
        return False
    return True
