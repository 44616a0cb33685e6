"""The event simulator: all clauses hold, all coverage goals are reached, runs are deterministic, and seeded bugs are found.

To replay one: `trmq sim --seed N`, or `trmq_lab.event_sim.play.play(trmq_lab.atlas.draw(N))`.
"""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from chaos.bugs.event_searches import SEARCHES, Search
from trmq_lab import atlas, coverage_goals, judging
from trmq_lab.campaign import NEVER, Tally, counts
from trmq_lab.event_sim.play import play
from trmq_lab.judging import CORES
from trmq_lab.search import Scenarios, main
from trmq_specs.clause import checks

FIRST, CI_SEEDS, FRESH, LONG_SEEDS = 1_000, 1_200, 200, 50_000
CORNERS = (
    (Scenarios("cores", "masters", faults=("link", "cut")), 120),
    (Scenarios("cores", "async-pair", faults=("machine", "kill", "cut")), 200),
    (Scenarios("cores", flush="async", faults=("power",)), 200),
)
"""These reach the rare situations: duplicates, promotions, torn records."""


def looked(order: Scenarios, first: int, count: int) -> Tally:
    tally = order.search(range(first, first + count))
    assert not tally.violations, f"seeds {first} to {first + count}: {tally.violations[:3]}"
    return tally


@pytest.mark.slow
@checks(*CORES)
def test_every_clause_holds_and_every_rare_thing_happens(profile: str) -> None:
    """The seeds are fixed, so the test can require every coverage goal."""
    tally = looked(Scenarios("cores"), FIRST, LONG_SEEDS if profile == "long" else CI_SEEDS)
    for order, count in CORNERS:
        tally.merge(looked(order, FIRST, count))
    rate = tally.events / tally.busy_s
    print(f"{tally.seeds} seeds, {tally.events} events, {rate:.0f} events/s a core, {tally.seeds / tally.busy_s:.0f} seeds/s with judging")
    print(f"struck: {counts(tally.hits)}\nreached: {counts(tally.sometimes)}\nwitnesses: {counts(tally.witnesses)}")
    assert coverage_goals.never("cores", tally.sometimes) == [], "coverage goals missed"
    assert not [id for id in CORES if not tally.witnesses[id]], "clauses that nothing was judged by"
    assert not [fault for fault in atlas.FAULTS if not tally.hits[fault]], "faults that never struck"


@pytest.mark.slow
@checks(*CORES)
def test_seeds(seed: int) -> None:
    tally = looked(Scenarios("cores"), seed, FRESH)
    print(f"{tally.seeds} seeds from {seed}: {counts(tally.witnesses)}")


def test_a_run_that_was_judged_wrongly() -> None:
    """The client gave up its first attempt. The answer came after the broker, without a slave, had read the second attempt."""
    looked(Scenarios("cores"), 91038421, 1)


def test_a_retry_at_a_restarted_master_has_its_own_time() -> None:
    """P-ACK-9 measured the answer to a second attempt from the first one, which the killed process had read."""
    looked(Scenarios("cores"), 7425, 1)


def test_the_operator_stops_a_damaged_slave_that_is_ahead() -> None:
    """While that slave ran, P-HIS-2 counted its copies of the records that the master had lost."""
    looked(Scenarios("cores", "sync-pair", faults=("rot", "power", "link", "pause", "io-error", "disk"), length=30), 931, 1)


PRINT = (
    "from trmq_lab import atlas; from trmq_lab.event_sim.play import play;"
    " print(*(play(atlas.draw(seed)).fingerprint for seed in range({first}, {first} + 40)))"
)


@pytest.mark.slow
def test_the_same_seed_is_the_same_run_in_every_process(seed: int) -> None:
    prints = []
    for salt in ("0", "4711"):
        environment = {**os.environ, "PYTHONHASHSEED": salt}
        done = subprocess.run([sys.executable, "-c", PRINT.format(first=seed)], env=environment, capture_output=True, text=True, check=True)
        prints.append(done.stdout.split())
    assert prints[0] == prints[1], f"seeds from {seed}"
    assert len(set(prints[0])) > 35, "other seeds, other runs"


@pytest.mark.slow
@pytest.mark.parametrize("name", SEARCHES)
def test_seeded_bugs_are_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """One of the bug's clauses must catch it within a limited number of seeds. That run passes without the bug."""
    search = SEARCHES[name]
    seed = first_broken(search, monkeypatch)
    print(f"{name}: seed {seed}, the {seed - FIRST + 1}th")
    order = Scenarios("cores", search.mode, search.flush, search.faults)
    looked(order, seed, 1)


def first_broken(search: Search, monkeypatch: pytest.MonkeyPatch) -> int:
    with monkeypatch.context() as patch:
        search.bug.plant(patch)
        for seed in range(FIRST, FIRST + search.seeds):
            run = play(atlas.draw(seed, search.mode, search.flush, search.faults))
            broken = {part for id, _ in judging.summarize(run).violations for part in (id, id.split()[0])}
            if broken.intersection(search.bug.clauses):
                return seed
    raise AssertionError(f"{search.bug.name} broke none of {search.bug.clauses} in {search.seeds} seeds")


@pytest.mark.slow
def test_search_writes_its_figures(tmp_path, capsys: pytest.CaptureFixture[str]) -> None:  # type: ignore[no-untyped-def]
    out = tmp_path / "runs" / "cores.json"
    assert main(["--seeds", "60", "--jobs", "1", "--mode", "sync-pair", "--faults", "kill,power", "--out", str(out), "--every", "3"]) == 0
    said = capsys.readouterr().out
    assert "60 seeds" in said
    assert "20 judged by all clauses" in said
    assert '"sync-pair|async|kill"' in out.read_text()


@pytest.mark.slow
@pytest.mark.parametrize(("more", "code"), [((), NEVER), (("--mode", "sync-pair"), 0)], ids=["all is drawn", "a mode is given"])
def test_search_fails_when_something_never_came_about(
    more: tuple[str, ...], code: int, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """With too few seeds, or with restricted scenarios, the search only warns."""
    few = ["--seeds", "12", "--first", str(FIRST), "--jobs", "1", *more]
    assert main(few) == 0
    assert "(expected: few seeds" in capsys.readouterr().out
    monkeypatch.setattr(coverage_goals, "ENOUGH", {"cores": 12})
    assert main(few) == code
    said = capsys.readouterr().out.splitlines()[-1]
    assert said.startswith("coverage goals missed")
    assert "a slave had no disk space" in said
