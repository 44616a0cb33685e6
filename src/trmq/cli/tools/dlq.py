"""`trmq dlq`: list, show, resend and export the dead letters of a group."""

from __future__ import annotations

import itertools
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Annotated

import trio
from cyclopts import Parameter

from trmq.cli.base.bodies import Bodies
from trmq.cli.base.common import moment_ms, when
from trmq.cli.base.exit_codes import EXIT_DAMAGED, EXIT_FAILED, EXIT_TIMEOUT, explain, fail
from trmq.cli.base.options import Format, NameServer
from trmq.cli.base.output import Output, show, show_one
from trmq.cli.base.progress import note_progress
from trmq.cli.base.session import unless_denied, with_client
from trmq.client import Client
from trmq.client.admin.dead_letters import PLANNED_MAX, DeadLetter, DeadLetters, Outcome, Resent
from trmq.client.internals import Internals
from trmq.common.plain_text import printable
from trmq.config.fields import LONG_MAX
from trmq.errors import ConfigError, ConnectionLost, CorruptRecord
from trmq.message import DLQ_PREFIX

from .message import fields

COLLECTED_BYTES = 32 << 20
"""A resend keeps about this many bytes of dead letters in memory."""


@Parameter(name="*")
@dataclass(kw_only=True)
class Which:
    id: Annotated[list[str], Parameter(help="Only this message id, or dead-letter id. Can be repeated.")] = field(default_factory=list)
    topic: Annotated[str | None, Parameter(help="Only messages that came from this topic.")] = None
    since: Annotated[str, Parameter(help="Only messages that became dead letters at or after this time: 2026-11-20T08:00:00, or ms.")] = (
        "earliest"
    )
    until: Annotated[str, Parameter(help="Only messages that became dead letters at or before this time.")] = "latest"


Visit = Callable[[DeadLetters, DeadLetter], Awaitable[bool]]
"""Handles one dead letter, and returns whether it wants more."""
AtEnd = Callable[[DeadLetters], Awaitable[None]]


def _each(group: str, which: Which | None, namesrv: str | None, visit: Visit, at_end: AtEnd | None = None) -> int:
    """Call `visit` for each selected dead letter, until it returns False. Call `at_end` after the last one. Returns the exit code.

    An unknown group or id is a failure, and so is a damaged record.
    """
    chosen = which or Which()
    since_ms, until_ms = (LONG_MAX if ms < 0 else ms for ms in map(moment_ms, (chosen.since, chosen.until)))

    async def work(mq: Client) -> int:
        missing = set(chosen.id)
        found = False
        damage = None
        letters = mq.admin.dead_letters_of(group, ids=chosen.id, topic=chosen.topic, since_ms=since_ms, until_ms=until_ms)
        try:
            async for letter in letters:
                found = True
                missing -= {letter.message_id, letter.offset_message_id}
                if not await visit(letters, letter):
                    return 0
        # The iteration passes over damaged records, and raises this at its end. So all other dead letters are still shown.
        except CorruptRecord as error:
            damage = error
        if at_end is not None:
            await at_end(letters)
        if damage is not None:
            return fail(str(damage), EXIT_DAMAGED)
        # A broker group that is down may have further dead letters. That matters unless all the ids that were asked for are found.
        if missing or not chosen.id:
            try:
                await Internals(mq.admin).broker_groups.check_complete(DLQ_PREFIX + group)
            # The command still shows the dead letters of the other broker groups.
            except ConnectionLost as error:
                return explain(error)
        with unless_denied(f"whether group {group} exists"):
            if not found and await mq.admin.group(group) is None:
                return fail(f"group {group} does not exist")
        return fail(f"group {group} has no dead letter {', '.join(sorted(missing))}") if missing else 0

    return with_client(work, namesrv)


def list_dlq(group: str, *, which: Which | None = None, max: int = 100, namesrv: NameServer = None, output: Format = Output.table) -> int:
    """List a group's dead letters, oldest first. `trmq group list` counts them for all groups.

    Parameters
    ----------
    max
        Show at most this many.
    """
    rows: list[dict[str, object]] = []
    bodies = Bodies()

    async def visit(letters: DeadLetters, letter: DeadLetter) -> bool:
        if len(rows) >= max:
            print(f"there are more than {max}: raise --max, or use trmq dlq export", file=sys.stderr)
            return False
        about = {"died": when(letter.store_ms), "tries": letter.reconsume_times, "reason": letter.reason}
        rows.append(_named(letter) | about | {"body": printable(letter.body)[:40] if bodies.readable(letter) else None})
        return True

    code = _each(group, which, namesrv, visit)
    if rows or not code:
        show(rows, output, empty=f"group {group} has no such dead letters")
    return code or bodies.code


def show_dlq(group: str, id: str, *, namesrv: NameServer = None, output: Format = Output.table) -> int:
    """One dead letter with its body and properties, by its message id or dead-letter id."""
    return _print(group, Which(id=[id]), namesrv, output)


def export_dlq(group: str, *, which: Which | None = None, namesrv: NameServer = None) -> int:
    """Print a group's dead letters with all their fields, one JSON object per line.

    Example: trmq dlq export billing --topic orders > dead.jsonl
    """
    return _print(group, which, namesrv, Output.jsonl)


def _print(group: str, which: Which | None, namesrv: str | None, output: Output) -> int:
    """Print each selected dead letter with all its fields, as soon as it is read. Returns the exit code."""
    bodies = Bodies()
    numbers = itertools.count(1)

    async def visit(letters: DeadLetters, letter: DeadLetter) -> bool:
        note_progress(f"{next(numbers):,} dead letters read")
        show_one(fields(letter, bodies, output) | {"origin_topic": letter.origin_topic, "reason": letter.reason}, output)
        return True

    return _each(group, which, namesrv, visit) or bodies.code


def resend_dlq(
    group: str,
    *,
    which: Which | None = None,
    to_origin: bool = False,
    again: bool = False,
    dry_run: bool = False,
    yes: bool = False,
    namesrv: NameServer = None,
    output: Format = Output.table,
) -> int:
    """Deliver the dead letters to their consumer group again, and print the outcome of each; needs --yes or --dry-run.

    Dead letters that were resent before are left out, so an interrupted run can be repeated.

    Parameters
    ----------
    to_origin
        Send each dead letter to its original topic, where every consumer group receives it.
    again
        Also send dead letters that were resent before.
    dry_run
        Make all checks, and send nothing.
    """
    if not (yes or dry_run):
        raise ConfigError(f"resending makes group {group} handle these messages again; add --dry-run to see them, or --yes to do it")
    rows: list[dict[str, object]] = []
    counts: Counter[Outcome] = Counter()
    collected: list[DeadLetter] = []
    collected_bytes = 0

    async def visit(letters: DeadLetters, letter: DeadLetter) -> bool:
        nonlocal collected_bytes
        collected.append(letter)
        collected_bytes += letter.size
        if len(collected) == PLANNED_MAX or collected_bytes >= COLLECTED_BYTES:
            await resend_collected(letters)
        return True

    async def resend_collected(letters: DeadLetters) -> None:
        try:
            results = await letters.resend_many(collected, to_origin=to_origin, again=again, dry_run=dry_run)
        except* trio.Cancelled:
            if not dry_run:
                note([Resent(Outcome.UNKNOWN, None, "the command was interrupted")] * len(collected))
            raise
        note(results)
        note_progress(", ".join(f"{count:,} {outcome}" for outcome, count in counts.items()))

    def note(results: list[Resent]) -> None:
        """Count and keep the results of the collected dead letters."""
        nonlocal collected_bytes
        for letter, done in zip(collected, results, strict=True):
            counts[done.outcome] += 1
            row = _named(letter) | {"outcome": done.outcome, "to": done.topic, "detail": done.detail}
            if output is Output.jsonl:
                show_one(row, output)
            else:
                rows.append(row)
        collected.clear()
        collected_bytes = 0

    try:
        code = _each(group, which, namesrv, visit, resend_collected)
    finally:  # after an error too, the operator must see what was sent
        if rows or output is Output.json:
            show(rows, output)
    print(", ".join(f"{count} {outcome}" for outcome, count in counts.items()) or "nothing to resend", file=sys.stderr)
    return code or (EXIT_FAILED if counts[Outcome.FAILED] else EXIT_TIMEOUT if counts[Outcome.UNKNOWN] else 0)


def _named(letter: DeadLetter) -> dict[str, object]:
    """The columns that identify a dead letter."""
    return {"message_id": letter.message_id, "dead_letter_id": letter.offset_message_id, "topic": letter.origin_topic}
