"""S: a TLA+ model of log, flush, replication and acks, written from the documents. Its promises hold, and other messages can be lost.
The model must also allow the histories of the shipped code, from scripted stories and from the event simulator. A Python copy of the
model checks many histories, and TLC checks a few.
"""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path

import pytest

from chaos.bugs.event_searches import SEARCHES
from chaos.every import SCENARIOS
from models import runs, tlc
from trmq_lab.atlas import FAULTS, KIND, draw
from trmq_lab.event_sim import play as event_sim
from trmq_lab.scenario import FLUSHES, PAIRS, Scenario, parse
from trmq_lab.tla_trace import module, rules_of, trace_of
from trmq_lab.tla_twin import Act, Rules, Twin
from trmq_specs.history import History, SendAnswered, SendReceived

pytestmark = pytest.mark.slow

CONFIGS = sorted(tlc.MODELS.glob("*.cfg"), key=lambda path: path.name)
EXPECTED = {"lost": "NoLoss", "apache": "AckImpliesHeld"}
"""By the first word of a configuration's name: the invariant that must be seen to fail."""
AT_EVERY_COMMIT = {
    "sync_async_one_machine",
    "async_sync_power",
    "lost_async_promoted",
    "lost_sync_async_power_of_both",
    "apache_longer_slave",
}
FOUND: dict[str, dict[str, object]] = {}
STORIES = ("half_open_slave", "not_enough_in_sync", "longer_slave_returns")
"""Whole brokers play these. The first has two slaves, which the event simulator lacks."""
UNKNOWN = {"rot"}
"""The model has no disk corruption."""
KNOWN = sorted(set(FAULTS) - UNKNOWN)
KEPT = Path(__file__).parent.parent / "chaos" / "scenarios"
TRACES: dict[str, object] = {}


@cache
def checked(config: str, long: bool) -> tlc.Found:
    """Cached, because two tests check the same small configuration."""
    return tlc.check("Replication", config, long=long)


@pytest.mark.parametrize("path", CONFIGS, ids=lambda path: path.stem)
def test_the_model_promises_what_it_says_and_nothing_more(path: object, profile: str) -> None:
    name = str(getattr(path, "stem", path))
    config = (tlc.MODELS / f"{name}.cfg").read_text()
    if profile != "long":
        if name not in AT_EVERY_COMMIT:
            pytest.skip("runs with --profile long")
        config = config.replace("MaxRecords = 3", "MaxRecords = 2")
    began = time.perf_counter()
    found = checked(config, profile == "long")
    spent = round(time.perf_counter() - began, 1)
    end = f"{found.violated} fails after {found.steps} steps" if found.violated else "holds"
    print(f"TLA+, {name}: {found.distinct} states, {spent} s, {end}")
    assert found.violated == EXPECTED.get(name.partition("_")[0], "")
    FOUND[name] = {"distinct_states": found.distinct, "violated": found.violated, "steps": found.steps, "wall_s": spent}


def test_the_twin_and_the_model_have_the_same_states() -> None:
    config = (tlc.MODELS / "sync_async_one_machine.cfg").read_text().replace("MaxRecords = 3", "MaxRecords = 2")
    assert checked(config, False).distinct == Twin(Rules(need=2, faults_max=1, most=2)).states()


def stories(seed: int) -> Iterator[History]:
    return (history for name in STORIES for history in SCENARIOS[name](str(seed), False))


def scene(seed: int) -> Scenario:
    """A scenario for a pair, with only the faults that the model knows."""
    rng = random.Random(f"trace/{seed}")
    mode, flush = rng.choice(PAIRS), rng.choice(FLUSHES)
    return draw(seed, mode, flush, rng.sample(KNOWN, rng.choice((1, 1, 2, 3))), length=16)


def allowed(histories: Iterable[History]) -> dict[str, object]:
    """Assert that the model allows all these runs. Returns the event counts by kind."""
    kinds: Counter[str] = Counter()
    count = 0
    for history in histories:
        acts = trace_of(history)
        found = Twin(rules_of(history)).rejected(acts)
        assert found is None, f"{history.origin}: the model does not allow event {found}, after {acts[max(0, found[0] - 8) : found[0]]}"
        unwaited = {event.id for event in history.all(SendReceived) if not event.wait}
        acked = [event for event in history.all(SendAnswered) if event.status == "OK" and event.id not in unwaited]
        assert sum(act[0] == "ack" for act in acts) == len(acked)
        kinds.update(str(act[0]) for act in acts)
        count += 1
    print(f"TLA+: {count} histories, {sum(kinds.values())} events of the model: {dict(kinds.most_common())}")
    return {"histories": count, "events": sum(kinds.values()), "kinds": dict(sorted(kinds.items()))}


def test_histories_of_whole_brokers_are_what_the_model_allows(profile: str) -> None:
    found = allowed(history for seed in range(20 if profile == "long" else 1) for history in stories(seed))
    assert not {"store", "replicate", "say", "hear", "ack", "power", "connect", "refuse"} - set(found["kinds"])  # type: ignore[call-overload]
    TRACES["stories"] = found


def scenes(count: int) -> list[Scenario]:
    """The scenarios that are kept, and `count` from seeds."""
    kept = [parse(path.read_text(encoding="utf-8"), path.name) for path in sorted(KEPT.rglob("*.txt"), key=lambda path: path.name)]
    known = [one for one in kept if one.mode in PAIRS and {KIND.get(step.verb, "") for step in one.steps}.isdisjoint(UNKNOWN)]
    return known + [scene(seed) for seed in range(count)]


def test_runs_of_the_event_simulator_are_what_the_model_allows(profile: str) -> None:
    found = allowed(event_sim.play(one, masters_too=True).history for one in scenes(2000 if profile == "long" else 120))
    wanted = {"store", "flush", "replicate", "say", "hear", "ack", "connect", "kill", "power", "machine", "return", "promote", "truncate"}
    assert not wanted - set(found["kinds"])  # type: ignore[call-overload]
    TRACES["heap"] = found
    if profile == "long" and len(FOUND) == len(CONFIGS) and len(TRACES) == 2:
        runs.write("tla", configs=FOUND, traces=TRACES)


REJECTED = (
    "ack_before_report",
    "believes_any_report",
    "lowered_to_one",
    "nobody_is_enough",
    "longer_slave_accepted",
    "empty_slave_starts_late",
    "report_before_write",
    "report_before_sync",
    "flush_lies",
    "recovery_trusts_the_cache",
)
"""Seeded bugs of L2, by name, whose runs the model must not allow. Other bugs affect things outside the model: frames, times, tries."""


@pytest.mark.parametrize("name", REJECTED)
def test_the_model_does_not_allow_what_a_seeded_bug_does(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    search = SEARCHES[name]
    for seed in range(search.seeds):
        scenario = draw(seed, search.mode or "sync-pair", search.flush, search.faults, length=16)
        with monkeypatch.context() as patch:
            search.bug.plant(patch)
            wrong = event_sim.play(scenario, masters_too=True).history
        found = Twin(rules_of(wrong)).rejected(trace_of(wrong))
        if found is not None:
            print(f"{name}: seed {seed}, the model does not allow event {found}")
            allowed([event_sim.play(scenario, masters_too=True).history])
            return
    raise AssertionError(f"the model allows what {name} does in {search.seeds} runs")


def corrupted(acts: list[Act], rules: Rules) -> list[Act]:
    """Move the first ack that needed a report before that report."""
    for at, act in enumerate(acts):
        before = [n for n in range(at) if acts[n][0] == "hear"]
        if act[0] == "ack" and before and rules.need > 1:
            for n in before:
                moved = [*acts[:n], act, *acts[n:at], *acts[at + 1 :]]
                if Twin(rules).rejected(moved) == (n, act) and acts[n - 1][0] != "store":
                    return moved
    raise AssertionError("no ack that waited for a report")


LIVED = {"stories": lambda seed: next(stories(seed)), "heap": lambda seed: event_sim.play(scene(seed), masters_too=True).history}


def waited(who: str = "stories") -> tuple[Rules, list[Act]]:
    """A short history in which an ack waited for a slave. At L2, a slave also takes over in it."""
    wanted = {"ack"} if who == "stories" else {"ack", "promote", "return"}
    for seed in range(200):
        history = LIVED[who](seed)
        rules, acts = rules_of(history), trace_of(history)
        if rules.need > 1 and 20 < len(acts) < 150 and wanted <= {act[0] for act in acts}:
            return rules, acts
    raise AssertionError("no such history")


def test_an_ack_before_its_report_is_rejected() -> None:
    rules, acts = waited()
    assert Twin(rules).rejected(acts) is None
    wrong = corrupted(acts, rules)
    found = Twin(rules).rejected(wrong)
    assert found is not None
    assert found[1][0] == "ack"


@pytest.mark.parametrize("who", LIVED)
@pytest.mark.parametrize("damaged", [False, True])
def test_tlc_judges_a_trace_as_the_twin_does(damaged: bool, who: str) -> None:
    rules, acts = waited(who)
    text, config = module(rules, corrupted(acts, rules) if damaged else acts)
    found = tlc.check("Trace", config, more={"Trace": text})
    assert found.violated == ("" if damaged else "NotDone"), "TLC reaches the end of a trace exactly if the model allows it"
