"""A backup of the whole cluster, on one of its machines. Each machine has a copy of every broker group.

The machine may have only slaves. So the backup first waits until they have all that their masters have acknowledged.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

from trmq.cluster_ops.new_cluster.folders import folder_name, write_file
from trmq.common.store_layout import LAST_BACKUP
from trmq.credentials import Credentials
from trmq.errors import ConfigError, StoreLocked
from trmq.real_host import RealDisk
from trmq.store_ops.backup.manifest import FILES, SPARE_MANIFEST, UNFINISHED
from trmq.store_ops.backup.restoring import is_sound
from trmq.store_ops.backup.store_view import StoreView
from trmq.store_ops.store_folder import MANIFEST

from .group_view import GroupView, Mark
from .lookout import Lookout


def fingerprint(secret: Credentials) -> str:
    """A short name for a secret of the brokers, which a backup may show. A guess at it costs as much as one at the stored passwords."""
    salt = f"trmq backup: {secret.access_key}".encode()
    return hashlib.scrypt(secret.secret_key.encode(), salt=salt, n=1 << 14, r=8, p=1, dklen=6).hex()


async def wait_until_complete(lookout: Lookout, host: str, stores: Sequence[tuple[Path, Path]]) -> None:
    """Return when the files of this machine have each message that was acknowledged before the call. Raises `Stalled`.

    `stores` has the folder of each broker group's store and that of its log.
    """
    goals: dict[str, Mark] = {}

    async def obstacle(views: list[GroupView]) -> str:
        for view, (store, log) in zip(views, stores, strict=True):
            if lack := view.why_unfit(host):
                return lack
            assert view.mark is not None
            # A new master may have truncated the end of the former one's log.
            if view.name not in goals or goals[view.name].epoch != view.mark.epoch:
                goals[view.name] = view.mark
            if _written_end(store, log) < goals[view.name].end:
                return f"the broker of {view.name} has not written its log up to byte {goals[view.name].end:,}"
        return ""

    await lookout.wait("for a complete copy on this machine", obstacle)


def _written_end(store: Path, log: Path) -> int:
    """The end of a log as a backup finds it in the files. 0 if the broker removes a file at this moment."""
    with suppress(FileNotFoundError):
        return StoreView(store, log).end
    return 0


class Backups:
    """The backups of one machine in `folder`. Each is named by the machine and by its time in UTC, so machines can share a folder."""

    def __init__(self, folder: Path, host: str) -> None:
        self._folder = folder
        self._name = folder_name(host)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep a second backup of this machine out, which would take the present one for the remains of a failed one."""
        disk = RealDisk(self._folder)
        path = f".{self._name}.lock"
        try:
            disk.lock(path)
        except StoreLocked:
            raise ConfigError(f"another backup into {self._folder} is running: wait until it has finished") from None
        try:
            yield
        finally:
            (self._folder / path).unlink(missing_ok=True)  # a file of root's would keep the service's user out
            disk.unlock(path)

    def new_path(self) -> Path:
        return self._folder / f"{self._name}-{datetime.now(UTC):%Y%m%d-%H%M%S}"

    def remove_unfinished(self) -> None:
        """Delete what a killed backup, or a killed deletion, has left."""
        for path in self._own():
            if (path / UNFINISHED).exists():
                _remove(path)

    def keep_newest(self, count: int, new: Path) -> list[Path]:
        """Delete all but `count` backups, and return the deleted ones. `new` stays, also if the clock has been set back."""
        older = [path for path in self.finished() if path != new]
        return _remove_all(older[: max(0, len(older) - (count - 1))])

    def make_room(self, count: int) -> list[Path]:
        """Delete all but the newest `count` backups before a new one is made, and return the deleted ones.

        The new one may fail, and the kept ones may be damaged. So the newest sound backup stays in any case.
        """
        finished = self.finished()
        surplus = finished[: max(0, len(finished) - count)]
        sound = next(filter(is_sound, reversed(finished)), None) if surplus else None
        return _remove_all([path for path in surplus if path != sound])

    def finished(self) -> list[Path]:
        """The complete backups, the oldest first."""
        return [path for path in self._own() if (path / MANIFEST).exists() and not (path / UNFINISHED).exists()]

    def _own(self) -> list[Path]:
        """The folders with a name from `new_path`, the oldest first. Those of another user, such as a copy for a restore, are left out."""
        own = re.compile(rf"{re.escape(self._name)}-\d{{8}}-\d{{6}}")
        named = [path for path in self._folder.iterdir() if own.fullmatch(path.name) and path.is_dir() and not path.is_symlink()]
        return sorted(path for path in named if os.access(path, os.R_OK | os.W_OK | os.X_OK))


def _remove_all(backups: list[Path]) -> list[Path]:
    for path in backups:
        # First, so that nobody takes the rest for a whole backup. A rename needs no room on a full disk.
        (path / MANIFEST).rename(path / UNFINISHED)
        _remove(path)
    return backups


def _remove(backup: Path) -> None:
    """Delete a backup that is marked as unfinished. The marker goes last, so the next run finishes an interrupted deletion."""
    if (backup / FILES).exists():
        shutil.rmtree(backup / FILES)
    for name in (MANIFEST, SPARE_MANIFEST):
        (backup / name).unlink(missing_ok=True)
    shutil.rmtree(backup)


def note_success(store: Path, began_ms: int) -> None:
    """Write the time of a good backup into the store, where the broker's metrics read it."""
    write_file(store / LAST_BACKUP, str(began_ms).encode(), is_public=True)
