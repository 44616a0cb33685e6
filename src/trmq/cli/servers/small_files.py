"""Smaller default sizes for a store whose files are not sparse, as on Windows. Apache's sizes would take 1.5 GB for the first message.

Nothing records the choice: at each start, the files that the store has tell their size.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import attrs

from trmq.cli.base.common import folder_of
from trmq.cli.base.group_stores import store_of
from trmq.common.store_layout import COMMIT_LOG
from trmq.config import BrokerConfig, Loaded
from trmq.config.load import attributes
from trmq.config.shape import SMALL
from trmq.real_host.space import has_sparse_files
from trmq.store_ops.store_folder import log_files


class FileKind(NamedTuple):
    """One kind of a store's files, with its small size."""

    pattern: str
    """The glob pattern of these files, relative to the store."""
    small_bytes: int
    settings: dict[str, int]
    """The configuration keys and values that give a file `small_bytes`."""


SEGMENT_BYTES = int(SMALL["mappedFileSizeCommitLog"])
"""The same segment size as in `trmq dev`."""
QUEUE_BYTES = 300_000
TIMER_LOG_BYTES = 4 << 20
SLOTS = 100_000
ENTRIES = 4 * SLOTS
KINDS = (
    FileKind(f"{COMMIT_LOG}/*", SEGMENT_BYTES, {"mappedFileSizeCommitLog": SEGMENT_BYTES}),
    FileKind("consumequeue/*/*/*", QUEUE_BYTES, {"mappedFileSizeConsumeQueue": QUEUE_BYTES}),
    # An index file has a header of 40 bytes, 4 bytes for each slot, and 20 for each entry.
    FileKind("index/*", 40 + 4 * SLOTS + 20 * ENTRIES, {"maxHashSlotNum": SLOTS, "maxIndexNum": ENTRIES}),
    FileKind("timerlog/*", TIMER_LOG_BYTES, {"mappedFileSizeTimerLog": TIMER_LOG_BYTES}),
)


def with_small_files(loaded: Loaded[BrokerConfig]) -> Loaded[BrokerConfig]:
    """Return the configuration with small file sizes, unless the store's file system has sparse files.

    A size that the user has set stays. A kind of file keeps its default size if the store has larger files of that kind. A store with large
    segments keeps all defaults, because Apache's broker may get it back.
    """
    config = loaded.config
    store = store_of(config)
    if has_sparse_files(store):
        return loaded
    segments = log_files(folder_of(Path(config.store_path_commit_log or store / COMMIT_LOG)))
    asks_for_large_segments = loaded.origins["mappedFileSizeCommitLog"] != "default" and config.mapped_file_size_commit_log > SEGMENT_BYTES
    if asks_for_large_segments or _any_larger(segments, SEGMENT_BYTES):
        return loaded
    small: dict[str, Any] = {}
    for kind in KINDS:
        is_unset = all(loaded.origins[key] == "default" for key in kind.settings)
        if is_unset and not _any_larger(store.glob(kind.pattern), kind.small_bytes):
            small |= {attributes(BrokerConfig)[key].name: value for key, value in kind.settings.items()}
    return attrs.evolve(loaded, config=attrs.evolve(config, **small))


def _any_larger(files: Iterable[Path], size: int) -> bool:
    """Whether one of the files is larger than `size`. A shorter file proves nothing, because a crash may leave one."""
    for file in files:
        with suppress(FileNotFoundError):  # a running broker has just deleted it
            if file.stat().st_size > size:
                return True
    return False
