"""S: the TLA+ models of both elections. The safe configurations hold, and each of the others breaks the invariant that it names."""

from __future__ import annotations

import re
import time

import pytest

from models import runs, tlc

pytestmark = pytest.mark.slow

FOLDER = tlc.MODELS / "elections"
CONFIGS = {path.stem: path.read_text() for path in sorted(FOLDER.glob("*.cfg"))}
EXPECTED = {name: "".join(re.findall(r"EXPECTED TO FAIL (\w+)", text)) for name, text in CONFIGS.items()}
AT_EVERY_COMMIT = {
    "vote": {"MaxEpoch": "2", "MaxRecords": "1"},
    "vote_forgotten": {},
    "controller": {"MaxChanges": "1"},
    "controller_no_union": {},
    "controller_unclean": {},
}
"""Configuration -> the constants that make it tiny."""


def model_of(name: str) -> str:
    return name.partition("_")[0].capitalize()


def variables_of(model: str) -> list[str]:
    return re.findall(r"^vars == <<(.*)>>", (FOLDER / f"{model}.tla").read_text(), re.M)[0].split(", ")


def together(chosen: dict[str, dict[str, str]]) -> str:
    """One module for several configurations, because a JVM's start costs more than their states. The first state chooses one of them.
    A broken invariant is printed, and ends the search of its configuration."""
    every = sorted({variable for name in chosen for variable in variables_of(model_of(name))})
    lines, inits, nexts, goes_on = [], [], [], []
    for number, (name, changes) in enumerate(chosen.items(), 1):
        constants = dict(re.findall(r"^ +(\w+) = (\w+)$", CONFIGS[name], re.M)) | changes
        lines.append(f"M{number} == INSTANCE {model_of(name)} WITH " + ", ".join(f"{key} <- {value}" for key, value in constants.items()))
        unused = [variable for variable in every if variable not in variables_of(model_of(name))]
        zeros = "".join(f" /\\ {variable} = 0" for variable in unused)
        inits.append(f"(which = {number} /\\ TLCSet({number}, TRUE) /\\ M{number}!Init{zeros})")
        nexts.append(f"(which = {number} /\\ M{number}!Next /\\ UNCHANGED <<{', '.join(['which', *unused])}>>)")
        for invariant in CONFIGS[name].partition("INVARIANTS")[2].split():
            report = f'PrintT("{name} breaks {invariant}") /\\ TLCSet({number}, FALSE)'
            goes_on.append(f"(IF which = {number} /\\ ~M{number}!{invariant} THEN {report} ELSE TRUE)")
    lines += ["Init == " + " \\/ ".join(inits), "Next == TLCGet(which) /\\ (" + " \\/ ".join(nexts) + ")"]
    lines += ["Watched == " + " /\\ ".join(goes_on), "Renamings == Permutations(Brokers)"]
    return "\n".join(["---- MODULE All ----", "EXTENDS TLC", "CONSTANT Brokers", f"VARIABLES which, {', '.join(every)}", *lines, "===="])


def test_tiny_configurations_hold_or_fail_as_they_say() -> None:
    config = "INIT Init NEXT Next INVARIANT Watched SYMMETRY Renamings CONSTANT Brokers = {a, b, c}"
    said = tlc.output("All", config, more={"All": together(AT_EVERY_COMMIT)})
    assert "No error has been found" in said, said[-3000:]
    assert set(re.findall(r'"(\w+) breaks (\w+)"', said)) == {(name, EXPECTED[name]) for name in AT_EVERY_COMMIT if EXPECTED[name]}


@pytest.mark.long
def test_every_configuration_holds_or_fails_as_it_says() -> None:
    figures = {}
    for name, config in sorted(CONFIGS.items(), key=lambda item: not EXPECTED[item[0]]):
        began = time.perf_counter()
        found = tlc.check(model_of(name), config, long=not EXPECTED[name])
        spent = round(time.perf_counter() - began, 1)
        print(f"TLA+, {name}: {found}, {spent} s", flush=True)
        assert found.violated == EXPECTED[name], name
        figures[name] = {"distinct_states": found.distinct, "violated": found.violated, "steps": found.steps, "wall_s": spent}
    runs.write("tla-elections", configurations=figures)
