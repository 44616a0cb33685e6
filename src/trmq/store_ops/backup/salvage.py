"""`Salvage`: makes a usable store of a restored copy whose backup is damaged, and tells what that costs.

    the damaged file is                    the restore                                    loses
    a queue, the key index, a checkpoint   lets the first start build it from the log     nothing
    a file of checksums, a spare copy      leaves it out                                  nothing
    a segment of the log                   gives up its damaged records                   their messages
    any other                              takes its spare copy, or else leaves it out    its last changes, or all

The caller removes the store if the operator has not accepted the losses.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection, Mapping
from contextlib import closing
from fnmatch import fnmatchcase
from pathlib import Path

import trio
from msgspec.structs import replace

from trmq.common.store_layout import ABORT, BAK, CHECKPOINT, COMMIT_LOG, GIVEN_UP, KEY_INDEX, OWN_CHECKPOINT, QUEUES, TAILS, part_of
from trmq.log.commitlog.checksums import FOLDER as CHECKSUMS
from trmq.log.consumequeue.queue_ends import ENDS_PATH
from trmq.log.durability.checkpoint import SPARE_PATH, Checkpoints, Marks
from trmq.real_host import RealDisk, RealHost
from trmq.store_ops.give_up import GiveUpPlan

from .manifest import Content
from .verifying import damaged_records, damaged_tables, last_record_end, opened_log

NEEDLESS = (f"{CHECKSUMS}/*", ENDS_PATH, SPARE_PATH, ABORT, CHECKPOINT, OWN_CHECKPOINT)
"""Patterns of the files that a store can do without, or that `Salvage` writes anew."""


class Salvage:
    """One restored store at `store`, whose log lies in `log`. `files` are its entries of the manifest, and `changed` those that differ.

    The backup must be of a store that trmq has run last.
    """

    def __init__(self, store: Path, log: Path, files: Mapping[str, Content], changed: Collection[str]) -> None:
        self.losses: list[str] = []
        """For the operator: each damaged part whose content the store lacks."""
        self._store = store
        self._log = str(log.relative_to(store) if log.is_relative_to(store) else COMMIT_LOG)
        self._files = files
        self._changed = {*changed, *(flaw.path for flaw in damaged_tables(store, Path(), may_be_edited=True))}
        self._segments = sorted(path for path in changed if path.startswith(f"{COMMIT_LOG}/"))

    def run(self, *, may_lose: bool) -> None:
        """Mend the store, and fill `losses`. Without `may_lose`, damaged records are only listed.

        Raises `CorruptRecord` if the lost messages cannot be told.
        """
        # The spare copies come first, so that no damaged one takes the place of its file.
        for path in sorted(self._changed.difference(self._segments), key=lambda path: (not path.endswith(BAK), path)):
            self._drop(path)
        if self._changed:
            self._write_marks()
        if damaged_records(self._store, Path(), self._files, self._log):
            self._give_up_records(may_lose)
        for path in self._segments:
            if not any(path.rpartition("/")[2] in loss for loss in self.losses):
                self.losses.append(f"{path} has changed, although no record shows that: a message may be altered, or the newest ones lost")

    def _drop(self, path: str) -> None:
        """Go on without a damaged file that is no segment."""
        file = self._store / path
        if path.startswith((f"{QUEUES}/", f"{KEY_INDEX}/")):
            shutil.rmtree(file.parent, ignore_errors=True)  # another damaged file may have had the same folder
        elif any(fnmatchcase(path, pattern) for pattern in NEEDLESS) or (path.endswith(BAK) and path.removesuffix(BAK) in self._files):
            file.unlink()
        elif fnmatchcase(path, TAILS) or fnmatchcase(path, GIVEN_UP):
            self.losses.append(f"{path}, which consumers do not read, is damaged")
        else:
            part = part_of(path)
            name = path if part is None else f"{path} ({part.content})"
            file.unlink()
            if (spare := file.with_name(file.name + BAK)).exists():
                spare.rename(file)
                self.losses.append(f"{name} is damaged, so its last change is lost")
            else:
                self.losses.append(f"{name} is damaged, so its content is lost")

    def _write_marks(self) -> None:
        """Write checkpoints with which recovery builds all indexes again, and takes no damaged record for the log's end."""
        with opened_log(self._store, self._files, self._log) as log:
            end = last_record_end(log)
            size = log.segment_size if log.segments else 0
        with closing(Checkpoints(RealDisk(self._store))) as checkpoints:
            marks = checkpoints.marks or Marks(incarnation=1, segment_size=size)
            trio.run(checkpoints.save, replace(marks, flushed=max(marks.flushed, end), queues=0, index=0), checkpoints.apache)
        (self._store / ABORT).write_bytes(b"0\n")

    def _give_up_records(self, may_lose: bool) -> None:
        with closing(GiveUpPlan(RealDisk(self._store), self._log)) as plan:
            trio.run(plan.find)
            self.losses += [f"{plan.describe(loss)}, and has {loss.summary()}" for loss in plan.losses]
            if may_lose:
                trio.run(plan.carry_out, RealHost(self._store).wall_ms())
