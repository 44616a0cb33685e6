"""`trmq store forget`: says what follows, asks, and sets parts of a store aside. `trmq.store_ops.forget` does the work."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

from trmq.cli.base.common import confirmed, folder_of
from trmq.cli.base.exit_codes import EXIT_FAILED
from trmq.common.store_layout import COMMIT_LOG
from trmq.store_ops.aside import locked_store
from trmq.store_ops.forget import ForgetPlan, effect_of
from trmq.store_ops.store_folder import must_be_store


def forget_store(store: Path, /, *parts: str, yes: bool = False) -> int:
    """Move parts of a stopped broker's data directory aside. Use this when an error message or the manual tells you to.

    The command shows the effects, and asks for confirmation. Nothing is deleted: the files move to aside-<date> in the data directory.

    Example: trmq store forget /data/a-1/store consumequeue

    Parameters
    ----------
    store
        The broker's data directory (storePathRootDir). The broker must be stopped.
    parts
        Such as consumequeue, index, brokerIdentity, role, or a JSON file in config/ or trmq/.
    yes
        Do not ask for confirmation.
    """
    folder = folder_of(store)
    must_be_store(folder, COMMIT_LOG)
    # Without any part, "" makes `effect_of` raise the error that lists the parts.
    effects = {part: effect_of(part) for part in (Path(given).as_posix() for given in parts or [""])}
    with locked_store(folder) as disk:
        plan = ForgetPlan(disk, folder, effects)
        for part, effect in effects.items():
            print(f"{part}: {effect if plan.has(part) else 'not found in the data directory'}")
        if not any(plan.has(part) for part in effects):
            return 0
        if not yes and not confirmed("Move these parts aside?"):
            return EXIT_FAILED
        aside = plan.carry_out(datetime.now(), note=print)
    print(f"done; the old files are in {aside}" if aside.exists() else "done")
    return 0
