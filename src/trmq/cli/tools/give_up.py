"""`trmq ha give-up` and `trmq store give-up`: show the damaged records that have no sound copy, ask, and give them up."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import trio

from trmq.cli.base.common import confirmed, folder_of
from trmq.cli.base.exit_codes import EXIT_FAILED
from trmq.cli.base.options import NameServer, Switch
from trmq.cli.base.progress import hide_progress
from trmq.cli.base.session import with_client
from trmq.client import Client
from trmq.client.internals import Internals
from trmq.cluster_ops.survey.cluster import now_ms
from trmq.common.plain_text import count_of
from trmq.common.store_layout import COMMIT_LOG, VOTE
from trmq.errors import ConfigError
from trmq.replica.standing.group_file import has_had_slaves
from trmq.store_ops.aside import locked_store
from trmq.store_ops.give_up import GiveUpPlan
from trmq.store_ops.store_folder import must_be_store
from trmq.wire.bodies import decode_body
from trmq.wire.codes import RequestCode
from trmq.wire.damage import PLACES_MAX, QUEUES_MAX, GiveUpReport

ANSWER_S = 600.0
"""The broker may wait for silent members, and write a whole segment."""
QUESTION = "Lose these messages permanently?"


def give_up_ha(address: str, /, *, force: Switch = False, dry_run: Switch = False, yes: Switch = False, namesrv: NameServer = None) -> int:
    """Discard the damaged records of a running broker if no broker of its group has an intact copy. Their queues then continue.

    The command lists the lost messages, and asks for confirmation. The damaged bytes are kept in a file in the data directory.

    Example: trmq ha give-up 127.0.0.3:10911 --dry-run

    Parameters
    ----------
    address
        The broker, as `trmq ha status` shows it.
    force
        Continue even if a broker of the group does not answer. That broker may have an intact copy.
    dry_run
        Show what would be lost, and change nothing.
    yes
        Do not ask for confirmation.
    """

    async def ask(mq: Client, fields: dict[str, str]) -> GiveUpReport:
        internals = Internals(mq.admin)
        answer = await internals.ask(await internals.proxied.own_address(address), RequestCode.TRMQ_GIVE_UP, fields, timeout=ANSWER_S)
        return decode_body(answer.body, GiveUpReport)

    async def work(mq: Client) -> int:
        listed = (await ask(mq, {})).places
        for place in listed:
            if place.refusal:
                print(place.refusal)
            else:
                _show(place.text, place.messages, place.queues, place.queue_count)
        if not listed:
            print(f"the broker at {address} knows of no damaged record without an intact copy")
        places = [place for place in listed if not place.refusal]
        code = 0 if places == listed else EXIT_FAILED
        if not places or dry_run:
            return code
        if not yes:
            hide_progress()
            if not await trio.to_thread.run_sync(confirmed, QUESTION, abandon_on_cancel=True):
                return EXIT_FAILED
        for place in places:
            report = await ask(mq, {"start": str(place.start), "end": str(place.end), "force": str(force).lower()})
            print(f"log offset {place.start}: {report.outcome}")
        if len(listed) == PLACES_MAX:
            print("the broker may have more damaged places: repeat this command")
        return code

    return with_client(work, namesrv)


def give_up_store(store: Path, /, *, commit_log: str = COMMIT_LOG, force: Switch = False, yes: Switch = False) -> int:
    """Discard the damaged records of a stopped broker's log, so that the broker starts again.

    The command reads the whole log, lists the lost messages, and asks for confirmation.
    The damaged bytes are kept in a file in the data directory.

    Example: trmq store give-up /data/a-1/store

    Parameters
    ----------
    store
        The broker's data directory (storePathRootDir). The broker must be stopped.
    commit_log
        Directory of the commit log (storePathCommitLog), if it is inside the data directory.
    force
        Continue even if the broker group has other brokers. This command cannot ask them for an intact copy.
    yes
        Do not ask for confirmation.
    """
    folder = folder_of(store)
    must_be_store(folder, commit_log)
    with locked_store(folder) as disk, closing(GiveUpPlan(disk, commit_log)) as plan:
        if not force and (has_had_slaves(disk) or disk.exists(VOTE) or disk.exists("epochFileCheckpoint")):
            raise ConfigError(
                "other brokers of this broker group may have an intact copy: start them and this broker, which then repairs itself; if no "
                "broker has a copy, add --force"
            )
        if lost := plan.lost_files():
            print("\n".join(f"{path} is missing or truncated" for path in lost))
            if not yes and not confirmed("Are these bytes lost permanently, and not only on a disk that is not mounted?"):
                return EXIT_FAILED
        trio.run(plan.find)
        for loss in plan.losses:
            _show(plan.describe(loss), loss.messages, [str(run) for run in loss.runs[:QUEUES_MAX]], len(loss.runs))
        if not plan.losses:
            print("the log has no damaged record to give up, so nothing was discarded")
            return 0
        if not yes and not confirmed(QUESTION):
            return EXIT_FAILED
        for path in trio.run(plan.carry_out, now_ms()):
            print(f"given up: the damaged records are discarded, and {path} in the data directory keeps the damaged bytes")
    return 0


def _show(where: str, messages: int, queues: Sequence[str], queue_count: int) -> None:
    print(f"{where}; it has {count_of(messages, 'message')}")
    for queue in queues:
        print(f"  {queue}")
    if queue_count > len(queues):
        print(f"  and messages of {queue_count - len(queues)} more queues")
