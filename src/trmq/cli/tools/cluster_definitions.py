"""`trmq cluster export`, `diff` and `apply`. They import their work late, because it needs much of the broker."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trmq.cli.base.exit_codes import EXIT_DIFFERENT
from trmq.cli.base.options import NameServer
from trmq.cli.base.progress import progress_line
from trmq.cli.base.session import with_client
from trmq.cli.base.status_line import is_piped
from trmq.client import Client
from trmq.common.plain_text import escape_controls
from trmq.errors import ConfigError

from .user import BrokerGroup

FILE_HELP = "JSON from `trmq cluster export` or `mqadmin exportMetadata`, or - for standard input."
File = Annotated[Path, Parameter(allow_leading_hyphen=True, help=FILE_HELP)]


def export_cluster(*, broker: BrokerGroup = None, cluster: str | None = None, namesrv: NameServer = None) -> int:
    """Print the topics, consumer groups and users as JSON, for `trmq cluster apply`. It has no passwords, offsets or messages.

    Example: trmq cluster export > definitions.json
    """
    from trmq.cluster_ops.definitions.export import exported
    from trmq.cluster_ops.definitions.masters import read_masters

    async def work(mq: Client) -> None:
        print(await exported(await read_masters(mq, cluster, broker), note=_print_note))

    return with_client(work, namesrv)


def _print_note(note: str) -> None:
    print(escape_controls(note), file=sys.stderr)


def diff_cluster(
    file: File, /, *, delete: bool = False, broker: BrokerGroup = None, cluster: str | None = None, namesrv: NameServer = None
) -> int:
    """Print what `trmq cluster apply` would change. The exit code is 0 if that is nothing, and 4 otherwise.

    Example: trmq cluster diff definitions.json

    Parameters
    ----------
    delete
        Topics and consumer groups that are not in the file count as differences.
    """
    return _run(file, None, dry_run=True, delete=delete, shrink=True, broker=broker, cluster=cluster, namesrv=namesrv)


def apply_cluster(
    file: File,
    /,
    *,
    passwords: Annotated[Path | None, Parameter(allow_leading_hyphen=True)] = None,
    delete: bool = False,
    shrink: bool = False,
    broker: BrokerGroup = None,
    cluster: str | None = None,
    namesrv: NameServer = None,
) -> int:
    """Create and change topics, consumer groups and users to match a file. A setting that the file omits gets its default.

    The whole file is checked before the first change. If a broker then refuses a change or fails, run the command again.

    Example: trmq cluster apply definitions.json

    Parameters
    ----------
    passwords
        A JSON file, or -, with {"NAME": "PASSWORD"} for each user that must be created.
    delete
        Delete the topics and consumer groups that are not in the file, with their messages and offsets.
    shrink
        Also make changes that hide messages from consumers: fewer queues to read, or a stricter retention.
    """
    return _run(file, passwords, dry_run=False, delete=delete, shrink=shrink, broker=broker, cluster=cluster, namesrv=namesrv)


def _run(
    path: Path,
    passwords: Path | None,
    *,
    dry_run: bool,
    delete: bool,
    shrink: bool,
    broker: str | None,
    cluster: str | None,
    namesrv: str | None,
) -> int:
    """Compare the file with the masters, and make the changes. With `dry_run`, only print them. Returns the exit code."""
    from trmq.cluster_ops.definitions.file import read_definitions
    from trmq.cluster_ops.definitions.masters import read_masters
    from trmq.cluster_ops.definitions.plan import Plan
    from trmq.cluster_ops.definitions.queue_sums import divided
    from trmq.cluster_ops.definitions.user_file import read_passwords

    from .planned_steps import run_steps

    if delete and broker is not None:
        raise ConfigError(
            "--delete removes topics from all broker groups, because name servers can only delete a topic completely: leave --broker out"
        )
    with progress_line() as show:
        show("" if str(path) == "-" or is_piped(sys.stdout) else f"reading {path}")
        file = read_definitions(path, whole_cluster=broker is None)
    # `diff` takes no passwords. Empty ones let it show the creation of a new user.
    secrets = read_passwords(passwords) if passwords else dict.fromkeys(file.users if dry_run else (), "")

    async def work(mq: Client) -> int:
        masters = await read_masters(mq, cluster, broker)
        # A file of `mqadmin exportMetadata -c` has the sums of all broker groups' queues, which must be divided again.
        plan = Plan(mq, divided(file, {one.name: one.sections for one in masters}) if file.has_sums else file, masters)
        if broker is None:
            plan.check_broker_names()
        await plan.add_changes(secrets)
        if plan.hiding is not None and not shrink:
            raise plan.hiding
        if delete:
            plan.add_deletions(cluster)
        else:
            plan.note_further()
        for note in plan.notes:
            _print_note(note)
        await run_steps(plan.steps, dry_run=dry_run)
        return EXIT_DIFFERENT if dry_run and plan.steps else 0

    return with_client(work, namesrv)
