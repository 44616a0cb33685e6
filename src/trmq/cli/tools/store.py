"""`trmq store`: tools for the files of a store. `check` writes nothing, not even a lock. The other commands have their own modules."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from trmq.cli.base.common import folder_of, when
from trmq.cli.base.exit_codes import EXIT_DAMAGED
from trmq.cli.base.options import Format
from trmq.cli.base.output import Output, show, show_one
from trmq.cli.base.progress import progress_line, share
from trmq.common.plain_text import count_of
from trmq.common.store_layout import COMMIT_LOG, GROUPS
from trmq.errors import ConfigError
from trmq.log.check.check import check_store as verify
from trmq.log.check.report import CheckReport, Finding
from trmq.real_host import RealDisk
from trmq.store_ops.store_folder import must_be_store

from .backup import backup_store as backup_store
from .backup import restore_store as restore_store
from .forget import forget_store as forget_store
from .give_up import give_up_store as give_up_store
from .resync import resync_store as resync_store
from .tail import tail_store as tail_store

KEYS_MAX = 100_000


def check_store(
    dir: Path,
    *,
    commit_log: str = COMMIT_LOG,
    slots: int | None = None,
    entries: int | None = None,
    keys: int = KEYS_MAX,
    output: Format = Output.table,
) -> int:
    """Verify log, queues, index, checkpoint and configuration of a data directory, trmq's or Apache's. Read-only; exit code 7 on damage.

    Example: trmq store check ~/.trmq/store
    Example: trmq store check /data/rocketmq/store -o json | jq .findings

    Parameters
    ----------
    dir
        The data directory (storePathRootDir). If a broker is running on it, its newest writes can look unfinished.
    commit_log
        Directory of the commit log (storePathCommitLog), if it is inside the data directory.
    slots, entries
        maxHashSlotNum and maxIndexNum. Needed only if the index files use neither the defaults nor four entries per slot.
    keys
        How many message keys to look up in the index; the links of all index files are followed in any case.
    """
    folder = folder_of(dir)
    must_be_store(folder, commit_log)
    if (slots is None) != (entries is None):
        raise ConfigError("--slots and --entries belong together: give both or none")
    layout = None if slots is None or entries is None else (slots, entries)
    with progress_line() as show_line:

        def progress(what: str, done: int, of: int) -> None:
            show_line(f"checking {what}: {share(done, of) if what == 'log' else f'{done:,} of {of:,}'}")

        report = verify(RealDisk(folder), commit_log=commit_log, progress=progress, index_layout=layout, keys_max=keys)
    print_report(folder, report, output)
    for other in sorted((folder / GROUPS).glob("[0-9]*")):
        print(f"trmq: the data directory of another broker group was not checked: run `trmq store check {other}`", file=sys.stderr)
    return 0 if report.ok else EXIT_DAMAGED


def print_report(folder: Path, report: CheckReport, output: Output) -> None:
    """Print the report in the chosen format. With jsonl, each finding has a line, and the last line has the rest of the report."""
    if output is Output.json:
        print(json.dumps(report.to_dict(), ensure_ascii=False))
    elif output is Output.jsonl:
        plain = report.to_dict()
        for finding in plain.pop("findings"):
            print(json.dumps(finding, ensure_ascii=False))
        print(json.dumps(plain, ensure_ascii=False))
    else:
        show_report(folder, report)


def show_report(folder: Path, report: CheckReport) -> None:
    """Print the facts, the findings (worst first), and a one-line verdict."""
    facts: dict[str, Any] = {"store": folder}
    for name, value in report.facts.items():
        if name == "checkpoint":
            value = ", ".join(f"{mark.removesuffix('_ms')} {when(ms) or 'none yet'}" for mark, ms in value.items())
        facts[name.replace("_", " ")] = {True: "yes", False: "no"}.get(value, value) if isinstance(value, bool) else value
    show_one(facts, Output.table)
    rank = {"error": 0, "warning": 1, "info": 2}
    found = sorted(report.findings, key=lambda finding: rank[finding.severity])
    if found:
        print()
        show([row(finding) for finding in found], Output.table)
    for kind, more in report.hidden.items():
        print(f"and {more} more of kind {kind}")
    errors = report.facts.get("errors", 0)
    print("\nThe data directory is intact." if report.ok else f"\nThe data directory is DAMAGED: {count_of(errors, 'error')}.")


def row(finding: Finding) -> dict[str, Any]:
    text = finding.message + (f"; {finding.remedy}" if finding.remedy else "")
    return {"severity": finding.severity, "file": finding.file, "byte": "" if finding.offset is None else finding.offset, "finding": text}
