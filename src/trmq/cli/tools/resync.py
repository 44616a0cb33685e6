"""`trmq store resync`: says what moves, asks, and sets a slave's log aside. `trmq.store_ops.resync` finds the parts."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

from trmq.cli.base.common import amount, confirmed, folder_of
from trmq.cli.base.exit_codes import EXIT_FAILED
from trmq.common.store_layout import COMMIT_LOG, TAILS, VOTE
from trmq.store_ops.aside import locked_store, set_aside
from trmq.store_ops.resync import ResyncPlan, check_role, plan_resync
from trmq.store_ops.store_folder import must_be_store


def resync_store(store: Path, *, yes: bool = False, master_too: bool = False, commit_log: str = COMMIT_LOG) -> int:
    """Move a stopped slave's log aside, so that at its next start the slave copies everything from its master.

    Use this when a master refuses a slave because the slave's log is longer or different. Nothing is deleted: the old log stays in
    aside-<date> in the data directory until you remove it. The disk needs space for both logs.

    Example: trmq store resync /data/a-1/store

    Parameters
    ----------
    store
        The slave's data directory (storePathRootDir). Its broker must be stopped.
    yes
        Do not ask for confirmation.
    master_too
        Also accept the data directory of a former master. Messages that its slaves lack then exist only in aside-<date>.
    commit_log
        Directory of the commit log (storePathCommitLog), if it is inside the data directory.
    """
    folder = folder_of(store)
    must_be_store(folder, commit_log)
    with locked_store(folder) as disk:
        found = plan_resync(folder, commit_log, datetime.now())
        check_role(found, master_too)
        if not found.moves:
            print(f"{folder} contains no log: at its next start as a slave, the broker copies everything anyway")
            return 0
        print(explanation(found))
        if not yes and not confirmed("Move the log aside?"):
            return EXIT_FAILED
        set_aside(disk, folder, found.moves, found.aside, note=print)
    print(f"done; {'the old log' if (folder / found.aside / commit_log).exists() else 'the rest'} is in {folder / found.aside}")
    return 0


def explanation(found: ResyncPlan) -> str:
    """The text that the operator reads before confirming: what moves, what stays, and any warnings."""
    who = ""
    if found.role.get("role") == "SLAVE":
        who = f", slave {found.role.get('brokerId')} of group {found.role.get('brokerName')}"
    lines = [
        f"store     {found.store}{who}",
        f"moves to  {found.aside}/: {', '.join(found.moves)} ({amount(found.size)})",
        "stays     config/ (topics, groups, offsets)"
        + (f", {TAILS} (messages that were truncated earlier; perhaps their only copy)" if any(found.store.glob(TAILS)) else ""),
        "then      at its next start the slave copies everything that its master has",
    ]
    if (found.store / VOTE).exists():
        lines.append("careful   after a forced switch, let this broker rejoin first: `trmq ha resend` does not read a moved log")
    if found.free < found.size:
        lines.append(f"room      only {amount(found.free)} are free: move {found.aside} to another disk before you start the slave")
    return "\n".join(lines)
