"""`trmq ha resend`: sends the messages again that a forced switch has lost. `trmq.client.admin.resend` does the work."""

from __future__ import annotations

from typing import Annotated

from cyclopts import Parameter

from trmq.cli.base.exit_codes import EXIT_FAILED, explain, fail
from trmq.cli.base.options import NameServer, Switch
from trmq.cli.base.progress import progress_line
from trmq.cli.base.session import with_client
from trmq.client import Client
from trmq.client.admin import resend
from trmq.errors import ConfigError, TrmqError


def resend_ha(
    *,
    broker: Annotated[str | None, Parameter(name=["--broker", "-b"])] = None,
    all_groups: Annotated[bool, Parameter(name="--all", negative="")] = False,
    without: str | None = None,
    dry_run: Switch = False,
    give_up: Switch = False,
    namesrv: NameServer = None,
) -> int:
    """Resend the messages that only the former voters had at a forced switch. Start these brokers first. Some messages may arrive twice.

    Example: trmq ha resend --all --dry-run
    Example: trmq ha resend -b a

    Parameters
    ----------
    broker
        The broker group (brokerName).
    all_groups
        All broker groups.
    without
        The brokers whose data is lost permanently, such as n1,n2. Nothing is sent or given up until all other brokers have rejoined.
    dry_run
        Make the checks, and change nothing.
    give_up
        Send nothing, and stop reporting these messages in `trmq ha status`. Their files (trmq/tail-*.log) are kept.
    """
    if (broker is not None) == all_groups:
        raise ConfigError("name the broker groups: give either -b GROUP or --all")
    gone = (without or "").replace(",", " ").split()

    async def of_group(mq: Client, group: str) -> int:
        """Resend or give up the lost messages of one broker group. Returns its exit code, so that a failure stops no other group."""
        try:
            with progress_line() as progress:
                if give_up:
                    report = await resend.give_up(mq.admin, group, without=gone, dry_run=dry_run)
                else:
                    report = await resend.resend(mq.admin, group, without=gone, dry_run=dry_run, progress=progress)
        except TrmqError as error:
            print(f"{group}: not finished; the command can be repeated", flush=True)
            return explain(error)
        return _show(group, report, dry_run=dry_run)

    async def work(mq: Client) -> int:
        groups = [broker] if broker is not None else sorted({one.broker_name for one in await mq.admin.cluster(with_standbys=True)})
        if not groups:
            raise ConfigError("no broker is registered: check the address of the name servers")
        return max([await of_group(mq, group) for group in groups])

    return with_client(work, namesrv)


def _show(group: str, report: resend.Report, *, dry_run: bool) -> int:
    """Print the report of one broker group, and return its exit code."""
    if report.given_up:
        print(
            f"{group}: {'would give' if dry_run else 'gave'} up {report.given_up} message(s); their tail files (trmq/tail-*.log) are kept"
        )
    elif report.sent or report.present or not report.is_complete:
        print(f"{group}: {'would send' if dry_run else 'sent'} {report.sent} message(s) again; the master had {report.present} already")
    else:
        print(f"{group}: no registered broker has lost messages")
    for reason, count in report.refused.items():
        fail(
            f"{group}: {count} message(s) cannot be sent, because {reason}; then repeat this command, or use --give-up to leave the "
            "messages unsent"
        )
    for problem in report.problems:
        fail(f"{group}: {problem}")
    return 0 if report.is_complete else EXIT_FAILED
