"""Writes dirty consume queues to their files in short steps, and says what to sync. See `QueueIndexSet.write_back`."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from trmq.host import File
from trmq.log.base.index_files import FileCache, ToSync
from trmq.log.consumequeue.queue_index import QueueIndex

QUEUES_A_STEP = 8
"""Queues that are written before other tasks get their turn."""
MANY_DUMMIES = 30_000
"""Other tasks also run before a queue that begins with more dummy units than this."""
UNITS_A_STEP = 50_000
"""Other tasks also run after this many units of one queue."""


class QueueWriter:
    """Knows which queues have unwritten changes, and which files and folders still need a sync.

    Its generators yield a `ToSync` after each step. The caller syncs it before it takes the next step.
    """

    def __init__(self, files: FileCache) -> None:
        self.removals: set[str] = set()
        """Unsynced folders in which a whole queue or topic was removed."""
        self._files = files
        self._queues: dict[QueueIndex, None] = {}
        """The dirty queues, as an ordered set."""
        self._unsynced: dict[str, File] = {}
        """By path: the files that are written and not synced."""
        self._folders: set[str] = set()

    @property
    def _sync_due(self) -> bool:
        return bool(self._unsynced or self._folders or self.removals)

    def add(self, queue: QueueIndex) -> None:
        self._queues[queue] = None

    def discard(self, queue: QueueIndex) -> None:
        self._queues.pop(queue, None)

    def forget_folder(self, folder: str) -> None:
        """Drop a removed folder and its subfolders from the folders to sync."""
        for names in (self._folders, self.removals):
            names.difference_update([name for name in names if f"{name}/".startswith(f"{folder}/")])

    def write_back(self, below: int | None, batch: int, stop: Callable[[], bool]) -> Iterator[ToSync]:
        """Write the queues that are dirty now, `batch` of them in each step, but only units below the log offset `below`."""
        todo = list(self._queues)
        at = 0
        while (at < len(todo) or self._sync_due) and not stop():
            for queue in todo[at : at + batch]:
                yield from self._write_queue(queue, below)
            at += batch
            # Only pause, and sync later: fewer syncs of more files cost much less. But unsynced files stay open, so their number has a
            # limit.
            if at < len(todo) and len(self._unsynced) < self._files.limit // 2:
                yield ToSync([], [])
            elif self._sync_due:
                yield from self._sync_step(list(self._unsynced), set(self._folders))

    def write_truncations(self, queues: list[QueueIndex]) -> Iterator[ToSync]:
        """Shorten the files of these queues and write no units. The files of an interrupted write-back stay unsynced."""
        lot = max(1, self._files.limit // 4)
        for at in range(0, max(1, len(queues)), lot):
            for number, queue in enumerate([queue for queue in queues[at : at + lot] if queue.files_due], 1):
                self._write_some(queue, 0)
                if not number % QUEUES_A_STEP:
                    yield ToSync([], [])
            folders = {queue.folder for queue in queues[at : at + lot]}
            yield from self._sync_step([path for path in self._unsynced if path.rpartition("/")[0] in folders], folders & self._folders)

    def _write_queue(self, queue: QueueIndex, below: int | None) -> Iterator[ToSync]:
        """Write one queue, with a pause after each `UNITS_A_STEP` units."""
        if queue.dummies_due > MANY_DUMMIES:
            yield ToSync([], [])
        for _ in range(queue.units_due // UNITS_A_STEP):
            self._write_some(queue, below)
            yield ToSync([], [])
        self._write_some(queue, below)

    def _write_some(self, queue: QueueIndex, below: int | None) -> None:
        """Write at most `UNITS_A_STEP` units of a queue, and note its files and folders for the next sync."""
        if queue in self._queues:  # else its topic was deleted meanwhile
            self._unsynced.update((file.path, file) for file in queue.write_back(below, UNITS_A_STEP))
            self._folders |= queue.new_folders
            queue.new_folders = set()
            if not queue.dirty:  # else it has more units, perhaps beyond `below`
                self.discard(queue)

    def _sync_step(self, paths: list[str], folders: set[str]) -> Iterator[ToSync]:
        """Have the caller sync these files and folders, and `removals`. Then the file cache may close the files."""
        files = {path: self._unsynced.pop(path) for path in paths}
        removals = self.removals
        self.removals = set()
        self._folders -= folders
        try:
            yield ToSync(list(files.values()), sorted(folders | removals))
        # The caller has given up, perhaps before the sync. Keep all of it for the next write-back.
        except GeneratorExit:
            self._unsynced = files | self._unsynced
            self._folders |= folders
            self.removals |= removals
            raise
        self._files.unpin(path for path in files if path not in self._unsynced)
