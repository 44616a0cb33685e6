"""Runs a backup or a restore of a store, and explains its failures."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from trmq.cli.base.common import amount, folder_of, when
from trmq.cli.base.exit_codes import EXIT_INTERRUPTED, fail
from trmq.cli.base.progress import Meter, progress_line
from trmq.errors import DiskFull, TooManyFiles
from trmq.real_host.os_errors import FULL

if TYPE_CHECKING:
    from trmq.store_ops.backup.manifest import Manifest


def run_copy(
    what: str,
    work: Callable[[Path, Path, Meter, Path], Manifest],
    source: Path,
    target: Path,
    commit_log: str,
    advice_if_full: Callable[[], str] = str,
) -> int:
    """Run a backup or a restore with a progress line, and print its outcome. `what` names it in the messages. Returns the exit code.

    `advice_if_full` gives a further remedy for a full target, which comes first.
    """
    source, target = (Path(os.path.normpath(folder_of(path))) for path in (source, target))
    # SIGTERM and SIGHUP interrupt the work as Ctrl-C does. A signal that is ignored, as under nohup, stays ignored.
    stops = [one for one in signal.Signals if one.name in ("SIGTERM", "SIGHUP") and signal.getsignal(one) != signal.SIG_IGN]
    former = {one: signal.signal(one, signal.default_int_handler) for one in stops}
    try:
        with progress_line() as show:
            manifest = work(source, target, meter := Meter(show), Path(commit_log).expanduser())
    except KeyboardInterrupt:
        return fail(f"the {what} to {target} was interrupted: run the command again", EXIT_INTERRUPTED)
    except TooManyFiles:
        raise
    except (DiskFull, OSError) as error:
        if isinstance(error, OSError) and error.errno not in FULL:
            return fail(f"the {what} failed at {error.filename or target} ({error.strerror}): correct that, and run the command again")
        size = f" of about {amount(meter.total)}" if meter.total else ""
        return fail(f"{target} has no room for the {what}{size}: {advice_if_full()}free some space, or give a directory on another disk")
    finally:
        for one, handler in former.items():
            signal.signal(one, handler)
    print(
        f"the {what} is done: {target} has the data as of {when(manifest.began_ms)}, {len(manifest.files)} files, {amount(manifest.used)}"
    )
    return 0
