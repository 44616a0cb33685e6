"""Plays one plan and judges its history."""

from __future__ import annotations

from collections import Counter

import attrs
import trio

from trmq.sim.determinism import run_seeded
from trmq_lab import coverage_goals
from trmq_lab.clients import TOPIC
from trmq_lab.cluster import running
from trmq_lab.outages.disturbances import HOUR_MS, disturb
from trmq_lab.outages.plan import Plan
from trmq_lab.outages.power import cut_off_slave, cut_power, recover, wait_for_moment
from trmq_lab.outages.run import GROUP, OutageRun
from trmq_lab.taps.disks import FOLDER
from trmq_specs import CLUSTER
from trmq_specs.clause import Verdict
from trmq_specs.history import History, TopicDeleted, TopicDrained

ARRIVAL: tuple[str, ...] = ("P-ALO-3", "P-ALO-4")
"""The clauses that judge every run."""
TIMING: frozenset[str] = frozenset({"P-DLY-2", "P-RTY-1", "P-RTY-3", "P-DUP-4"})
"""Clauses left out here. They count and time redeliveries, and do not allow for power cuts or wrong clocks."""
ALL = tuple(id for id in CLUSTER if id not in TIMING)
QUIET_S = 200.0
"""A message that fails twice comes again 10 s and 30 s later; a member whose machine fell silent is missed after 120 s."""
OLD_LOG = 1 << 30


async def drive(run: OutageRun) -> None:
    run.sometimes["a slave copied a log that begins far above 0"] += run.plan.old and run.slave is not None
    await run.create()
    await run.join()
    run.working = True
    run.lab.nursery.start_soon(run.produce)
    for number in range(run.plan.cuts):
        await disturb(run)
        await cut_off_slave(run)
        await wait_for_moment(run)
        await cut_power(run)
        await recover(run)
        if number == 0 or run.rng.random() < 0.5:
            await run.join()
    await trio.sleep(run.rng.choice((1.0, 8.0)))
    run.working = False
    await finish(run)


async def finish(run: OutageRun) -> None:
    lab = run.lab
    for node in run.nodes:
        lab.world.hosts[node].clock.skew_ms = 0
    await run.join()
    await trio.sleep(QUIET_S)
    lab.note(TopicDrained(GROUP, TOPIC, trio.current_time()))
    run.behind = run.slave is not None and lab.logs[run.slave].end < lab.logs[run.master].end
    run.found = await finds_the_last(run)
    await lab.finish()


async def finds_the_last(run: OutageRun) -> bool:
    """Send a message to the healthy cluster. Returns whether a query by key finds it within an hour of the true time."""
    if run.plan.deletes:  # a new topic can be lost with its master
        await run.lab.create_topic(run.plan.queues)
    now_ms = run.lab.world.hosts[run.master].wall_ms()
    id = await run.lab.send("last", keys="last")
    admin = (await run.lab.clients.client("producer")).admin
    found = await admin.messages_by_key(TOPIC, "last", begin_ms=now_ms - HOUR_MS, end_ms=now_ms + HOUR_MS)
    return [message.message_id for message in found] == [id]


@attrs.frozen
class OutageResult:
    plan: Plan
    history: History
    sometimes: Counter[str]
    found: bool
    """A query by key and time found the last message."""
    behind: bool
    """The slave lacked a part of the master's log at the end."""


def play(plan: Plan) -> OutageResult:
    """Play a plan. An unexpected error of a broker or client propagates, with the plan in a note."""
    made: list[OutageRun] = []
    groups = {"a": 0 if plan.mode == "single" else 1}
    every_hour = ";".join(f"{hour:02d}" for hour in range(24))
    config = {
        "delete_when": every_hour,
        "clean_file_forcibly_enable": False,  # a full disk may cost messages by configuration; not here
        "max_index_num": 30,
        "max_hash_slot_num": 10,  # key index files roll over often
        "mounts": {FOLDER} if plan.troubles else set(),
        "begins": OLD_LOG if plan.old else 0,
    }

    async def main() -> None:
        async with running(plan.seed, groups, sync=plan.mode == "sync-pair", flush=plan.flush, **config) as lab:
            made.append(OutageRun(lab, plan))
            await drive(made[0])

    try:
        run_seeded(main, plan.seed)
    except BaseException as error:
        error.add_note(str(plan))
        raise
    history = made[0].lab.history(str(plan))
    return OutageResult(plan, history, made[0].sometimes + coverage_goals.goals_reached(history), made[0].found, made[0].behind)


def judge(played: OutageResult) -> Verdict:
    deleted = any(isinstance(event, TopicDeleted) for event in played.history.events)
    return Verdict().judge(played.history, ARRIVAL if deleted else ALL)
