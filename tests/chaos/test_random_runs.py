"""Random runs of a group of brokers, judged by every clause of the cluster; and runs that once went wrong.

A failure prints the call that replays the run.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator

import pytest
import trio

from chaos.random_runs import Step, drawn, play
from trmq.sim.determinism import run_seeded
from trmq_lab.cluster import running
from trmq_specs import CLUSTER
from trmq_specs.clause import Verdict, checks

RUNS, LONG_RUNS = 40, 2000


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def judge(seed: object, steps: list[Step], setting: int, verdict: Verdict | None = None) -> Verdict:
    verdict = Verdict() if verdict is None else verdict
    verdict.judge(play(seed, steps, setting), CLUSTER)
    assert not verdict.violations, "\n".join(f"{id} {origin}: {witness}" for id, witness, origin in verdict.violations[:5])
    return verdict


@pytest.mark.slow
@checks(*CLUSTER)
def test_fresh_runs(seed: int, profile: str) -> None:
    """A failure prints the call that replays the run."""
    verdict = Verdict()
    for number in range(LONG_RUNS if profile == "long" else RUNS):
        judge(seed + number, drawn(seed + number), number, verdict)
    print(f"{verdict.histories} runs from seed {seed}: {dict(sorted(verdict.witnesses.items()))}")


PAST: dict[str, tuple[int, list[Step], int]] = {
    "the slave that had a message leaves as it is read": (
        220297224,
        [("send", 5), ("send", 1), ("reset", 2), ("liar", 1), ("wait", 2)],
        39,
    ),
    "what was read while no slave was in sync": (1075, [("slow", 3), ("send_some", 5)], 30),
    "a report while earlier ones are still being sent": (587, [("send", 4), ("pause", 1), ("send", 1), ("wait", 5)], 3),
    "a flush that waited for one that failed": (764, [("no_sync", 1), ("slow_disk", 1), ("no_sync", 0), ("send", 2)], 4),
    "the same, with the master dead": (692, [("slow_disk", 2), ("send_some", 3), ("die", 0), ("no_sync", 5), ("wait", 4)], 4),
    "an old master fenced by one that lost its power": (
        1992977073,
        [("die", 0), ("promote", 5), ("room", 2), ("die", 1), ("promote", 5)],
        39,
    ),
    "a master that lost its power takes over again from the slave that has everything": (
        1541727049,
        [("send", 1), ("die", 2), ("promote", 5), ("die", 3), ("promote", 3)],
        30,
    ),
    "one slave's process stands still for two minutes, and another one goes on": (
        50340,
        [
            ("close", 4),
            ("send_some", 1),
            ("start", 4),
            ("pause", 0),
            ("slow_disk", 2),
            ("pause", 4),
            ("close", 2),
            ("start", 5),
            ("wait", 5),
            ("die", 3),
            ("promote", 1),
            ("send", 5),
        ],
        340,
    ),
    "the system keeps a write waiting, and no slave is there": (
        777000224,
        [("slow_disk", 5), ("die", 0), ("promote", 5), ("send_some", 4)],
        224,
    ),
    "a broker is stopped whose log cannot be flushed: it keeps older offsets": (50091, drawn(50091), 3),
    "a master with a slow disk is killed seven seconds after a commit": (871232403, drawn(871232403), 2403),
    "a slave dies right after its master and is promoted without a topic that was just made": (
        1011,
        [("close", 2), ("die", 5), ("promote", 5)],
        11,
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", PAST)
def test_a_run_that_once_went_wrong(name: str) -> None:
    judge(*PAST[name])


@pytest.mark.slow
def test_a_failure_says_how_to_play_it_again() -> None:
    history = play(7, [("send", 1)], 0)
    call = re.search(r"chaos\.random_runs\.play\((.*)\)$", history.origin)
    assert call is not None
    again = play(*eval(f"({call[1]})"))
    assert [repr(event) for event in again.events] == [repr(event) for event in history.events], "one seed, one history"


def test_a_master_that_stood_back_for_one_that_is_gone_is_the_master_again() -> None:
    """Name servers still list the interim master, which lost power. The master that was promoted last counts as newer, although it never
    followed the interim master."""
    codes: list[int] = []

    async def main() -> None:
        async with running("back", {"a": 1}) as lab:
            await lab.create_topic()
            lab.kill("a0")
            await lab.close("a1")
            await lab.start_broker("a1", broker_id=0)
            await trio.sleep(2)
            lab.power("a1")
            await lab.start_broker("a0", broker_id=1)
            await trio.sleep(2)
            await lab.close("a0")
            await lab.start_broker("a0", broker_id=0)
            await trio.sleep(10)
            codes.append((await lab.probe.send_to("a0")).code)

    run_seeded(main, "back")
    assert codes == [0]
