"""Failover on real processes: the master is killed, paused and stopped under load. `-rP` prints the times without a master."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from .cluster import Group
from .controlled import Controlled
from .elections import Rounds, three_brokers
from .jvm import Driver

FAULTS = ("kill", "pause", "kill", "stop")
WINDOW = {"duplicateWindowKeys": 100_000}


def play(group: Group, folder: Path, faults: list[str], retry_in_group: float | None = None) -> dict[str, int]:
    with ExitStack() as stack:
        stack.callback(group.stop)
        group.start()
        rounds = Rounds(group, stack.enter_context(closing(Driver(group.name_server, folder / "driver"))), retry_in_group)
        stack.callback(setattr, rounds.own, "runs", False)
        rounds.begin()
        for fault in faults:
            rounds.play(fault)
        counts = rounds.check()
    print(rounds.report(), counts, sep="\n")
    return counts


@pytest.mark.parametrize("mode", ["vote", "controller"])
def test_no_acknowledged_message_is_lost_and_none_is_stored_twice(mode: str, tmp_path: Path, java_home: Path, profile: str) -> None:
    faults = list(FAULTS * 25 if profile == "long" else FAULTS[:2])
    assert play(three_brokers(mode, tmp_path, **WINDOW), tmp_path, faults, retry_in_group=20)["stored twice"] == 0


@pytest.mark.long
@pytest.mark.parametrize(
    ("controller", "kinds"), [("apache", ("trmq", "trmq")), ("apache", ("apache", "trmq")), ("trmq", ("trmq", "apache"))], ids=str
)
def test_apaches_controller_and_brokers_take_part(controller: str, kinds: tuple[str, ...], tmp_path: Path, java_home: Path) -> None:
    """Two kills move the master there and back."""
    group = Controlled(tmp_path, controller)
    for number, kind in enumerate(kinds):
        group.add(f"broker{number}", kind)
    play(group, tmp_path, ["kill", "kill"])
