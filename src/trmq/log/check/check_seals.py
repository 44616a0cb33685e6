"""The part of `check_store` that compares the small files with their seals, and with the inventory."""

from __future__ import annotations

from contextlib import suppress

from trmq.common.store_layout import CONFIG, INVENTORY
from trmq.errors import Unreadable
from trmq.host import Disk
from trmq.log.base.inventory import SMALL_FILES, State, is_interrupted, read_listed, state_of
from trmq.log.check.report import CheckReport
from trmq.runtime.durable_file import read_file

MENDED = "start the broker while another broker of its group runs, and it repairs the file"
EDITED = "if nobody has edited it, check the disk"


def check_seals(disk: Disk, report: CheckReport) -> None:
    """Report the small files that have changed or vanished. A changed file of a lone broker may be an operator's edit."""
    listed = read_listed(disk)
    is_in_group = disk.exists(INVENTORY)
    for path, part in SMALL_FILES.items():
        with suppress(Unreadable):  # a start reports it
            if not disk.exists(path):
                if listed is not None and path in listed.files and not is_interrupted(disk, path):
                    report.add("error", "seal", path, None, f"is missing, though {INVENTORY} lists it", MENDED)
                continue
            state = state_of(read_file(disk, path)) if part.is_sealed else State.UNSEALED
            is_reported = state is State.BROKEN and path.startswith(CONFIG)  # by `check_config`
            if state in (State.ALTERED, State.BROKEN) and not is_reported:
                remedy = MENDED if is_in_group else EDITED
                report.add("error" if is_in_group else "warning", "seal", path, None, "has changed since the broker wrote it", remedy)
