"""`trmq sim`: simulates a cluster, prints the events and checks the run. The command line of trmq loads this module as a plug-in."""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import Any

import attrs

from trmq.cli.base.common import text_of
from trmq.cli.base.exit_codes import EXIT_FAILED, EXIT_VIOLATED
from trmq.cli.base.options import Switch, TextOrJson
from trmq.errors import ConfigError
from trmq_lab.atlas import draw
from trmq_lab.campaign import Campaign, conduct, counts
from trmq_lab.campaign import show as show_seed
from trmq_lab.election_sim.search import ElectionEvents
from trmq_lab.elections.search import Elections
from trmq_lab.features.search import FeatureStory, features
from trmq_lab.judging import CRASH, Judged, Level, Play, breaks, judge, player
from trmq_lab.mixed.play import Mixed
from trmq_lab.outages.search import Outages
from trmq_lab.scenario import Flush, Mode, Scenario, parse
from trmq_lab.search import Scenarios
from trmq_lab.shrink import shrink as shortest
from trmq_lab.timeline import tell
from trmq_specs.clause import REGISTRY

KEPT = Path("tests/chaos/scenarios")
"""The folder of saved scenarios, relative to the top of the source tree."""
KEPT_BUSY = KEPT.with_name("busy_scenarios")
"""These are apart, because the event simulator cannot play them."""
SHOWN = 5
"""How many violations of each clause are printed."""


def sim(
    *,
    seed: int | None = None,
    mode: Mode | None = None,
    flush: Flush | None = None,
    faults: str | None = None,
    level: Level = "shell",
    scenario: str | None = None,
    shrink: bool = False,
    story: Switch = True,
    output: TextOrJson = "text",
    campaign: str = "scenarios",
    seeds: int | None = None,
    jobs: int = 2,
    out: Path | None = None,
) -> int:
    """Simulate a cluster from a seed, print the events, and check every clause. Exit code 6 if a clause is violated.

    Brokers and clients run their real code. Disk, network, clocks and random numbers are simulated.

    Example: trmq sim --seed 7 --mode sync-pair --faults power,cut
    Example: trmq sim --seed 7 --level cores -o json
    Example: trmq sim --seed 7 --shrink
    Example: trmq sim --campaign elections --level cores --seeds 5000

    Parameters
    ----------
    seed
        Decides all random choices: faults, delays, and the data that survives a crash. Default: 1, or the scenario's seed.
    mode
        single, masters (two groups), async-pair or sync-pair. Drawn from the seed unless given.
    flush
        async or sync. Drawn from the seed unless given.
    faults
        Kinds of fault to inject, such as kill,power, or `none`. Drawn from the seed unless given.
    level
        shell: whole servers and clients. cores: only their decision logic, on an event queue, which is much faster.
    scenario
        Run this scenario file instead of a random scenario. In trmq's source tree, the name of a saved scenario is enough.
    shrink
        If a clause is violated, find a shorter scenario that still violates it, and save it as a file.
    story
        Print every event (text output only).
    output
        text or json.
    campaign
        The kind of run: scenarios, elections, outages, mixed, or a feature such as transactions.
    seeds
        Search so many seeds, from --seed or 0 on, and print the totals. Exit code 1 if a long search misses a coverage goal.
    jobs
        The number of processes of a search.
    out
        Write the totals of a search to this file, as JSON.
    """
    if seeds is not None or campaign != "scenarios" or out is not None:
        if scenario is not None or shrink or output == "json":
            raise ConfigError("--scenario, --shrink and -o json are for one scenario, not for --campaign, --seeds or --out")
        return search(campaign_of(campaign, Scenarios(level, mode, flush, kinds(faults))), seed, seeds, jobs, out, story=story)
    chosen = (
        load(scenario, seed, mode, flush, faults) if scenario is not None else draw(1 if seed is None else seed, mode, flush, kinds(faults))
    )
    if chosen.is_busy and level == "cores":
        raise ConfigError("a busy scenario needs whole brokers: use --level shell")
    logging.disable(logging.CRITICAL)  # brokers would log every injected fault
    try:
        play = player(level)
        judged = judge(chosen, play)
        broken = judged.broken()
        kept = keep(judged, play, level) if shrink and broken else None
    finally:
        logging.disable(logging.NOTSET)
    if output == "json":
        print(json.dumps(facts(judged, level) | ({} if kept is None else {"kept": str(kept)}), ensure_ascii=False))
    else:
        show(judged, level, story=story)
        if kept is not None:
            print(f"\nThe shortest scenario that still breaks {broken[0]} is kept: {kept}")
        elif shrink:
            print("\nThere is nothing to shrink.")
    return EXIT_VIOLATED if broken else 0


def campaign_of(name: str, scenarios: Scenarios) -> Campaign[Any, Any]:
    """`scenarios` has the options of the command. Raises `ConfigError` if the campaign lacks one of them."""
    if name == "scenarios":
        return scenarios
    known: dict[str, Campaign[Any, Any]] = {"elections": Elections(), "outages": Outages(), "mixed": Mixed()}
    known |= {feature: FeatureStory(feature) for feature in features()}
    if name not in known:
        raise ConfigError(f"there is no campaign {name}: use one of scenarios, {', '.join(known)}")
    if scenarios != Scenarios(scenarios.level):
        raise ConfigError(f"--mode, --flush and --faults are for scenarios: the campaign {name} draws them from the seed")
    if scenarios.level == "cores" and name != "elections":
        raise ConfigError(f"the campaign {name} runs only at --level shell")
    return ElectionEvents() if scenarios.level == "cores" else known[name]


def search(campaign: Campaign[Any, Any], seed: int | None, seeds: int | None, jobs: int, out: Path | None, *, story: bool) -> int:
    """Without `seeds`, play one seed and print its events."""
    if jobs < 1 or (seeds is not None and seeds < 1):
        raise ConfigError("--seeds and --jobs must be at least 1")
    first = seed if seed is not None else 1 if seeds is None else 0
    if seeds is None and story:
        show_seed(campaign, first)
    try:
        tally = conduct(campaign, range(first, first + (seeds or 1)), jobs if seeds else 1, out)
    finally:
        logging.disable(logging.NOTSET)
    return EXIT_VIOLATED if tally.violations else EXIT_FAILED if seeds and campaign.exit_code(tally) else 0


def kinds(faults: str | None) -> tuple[str, ...] | None:
    if faults is None:
        return None
    return () if faults == "none" else tuple(dict.fromkeys(fault.strip() for fault in faults.split(",") if fault.strip()))


def load(name: str, seed: int | None, mode: Mode | None, flush: Flush | None, faults: str | None) -> Scenario:
    """Read a scenario. Raises `ConfigError` if it is missing or invalid, or if the options contradict it."""
    if faults is not None:
        raise ConfigError("--faults cannot be used with --scenario: the file lists its own faults")
    path = Path(name)
    saved = {file.stem: file for folder in (KEPT, KEPT_BUSY) for file in folder.rglob("*.txt")}
    if not path.is_file():
        path = saved.get(name.removesuffix(".txt"), KEPT / name)
    if not path.is_file():
        known = ", ".join(sorted(saved))
        hint = f"; known by name: {known}" if known else ""
        raise ConfigError(f"there is no scenario file {name}{hint}")
    text, where = text_of(path, "")
    found = parse(text, where)
    for what, given, said in (("mode", mode, found.mode), ("flush", flush, found.flush)):
        if given is not None and given != said:
            raise ConfigError(f"{where} is a scenario of {what} {said}, which --{what} {given} contradicts")
    return found if seed is None else attrs.evolve(found, seed=seed)


def keep(judged: Judged, play: Play, level: Level) -> Path:
    """Shrink the scenario and return its file. The file joins the saved ones in a source tree, else it is in the current folder."""
    broken = judged.broken()
    short = shortest(judged.scenario, breaks(broken, play))
    says = "a program crashes" if broken[0] == CRASH else REGISTRY[broken[0]].says
    short = attrs.evolve(short, comment=f"breaks {broken[0]} at level {level}: {says}\nshrunk from {len(judged.scenario.steps)} steps")
    home = KEPT_BUSY if short.is_busy else KEPT
    folder = home if Path("src/trmq").is_dir() and KEPT.parent.is_dir() else Path()
    folder.mkdir(exist_ok=True)
    stem = f"{broken[0].lower()}-seed-{judged.scenario.seed}"
    path = folder / f"{stem}.txt"
    text = short.render()
    number = 2
    while path.exists() and path.read_text(encoding="utf-8") != text:
        path = folder / f"{stem}-{number}.txt"
        number += 1
    path.write_text(text, encoding="utf-8")
    return path


def facts(judged: Judged, level: Level) -> dict[str, Any]:
    """The result of a run, for `-o json`."""
    run = judged.run
    scenario = judged.scenario
    found: dict[str, Any] = {
        "seed": scenario.seed,
        "mode": scenario.mode,
        "flush": scenario.flush,
        "level": level,
        "scenario": scenario.render(),
        "held": not judged.broken(),
        "broken": judged.broken(),
        "witnesses": judged.witnesses(),
        "violations": [{"clause": id, "witness": str(witness)} for id, witness in judged.violations()],
    }
    if run is not None:
        found |= {
            "events": run.events,
            "simulated_s": run.simulated_s,
            "hits": dict(sorted(run.hits.items())),
            "sometimes": dict(sorted((name, count) for name, count in run.sometimes.items() if count)),
            "owed": judged.report.owed,
            "promised": judged.report.promised,
            "lost": judged.report.lost,
            "fingerprint": run.fingerprint,
            "story": [attrs.asdict(line) for line in tell(run.history)],
        }
    return found


def show(judged: Judged, level: Level, *, story: bool) -> None:
    """Print the scenario, the events and the verdict."""
    print(judged.scenario.render())
    if judged.run is not None and story:
        for line in tell(judged.run.history):
            print(line)
        print()
    verdict(judged)
    run = judged.run
    report = judged.report
    if run is None:
        return
    print(f"\nfaults that hit: {counts(run.hits) or 'none'}")
    print(f"situations reached: {counts(run.sometimes) or 'nothing unusual'}")
    if not judged.scenario.is_busy:  # the history checker counts these
        print(f"messages: {report.owed} answered SEND_OK, {report.promised} had to survive; {report.lost} allowed losses")
    print(f"{run.events} events in {run.simulated_s:.1f} simulated seconds at level {level}; fingerprint {run.fingerprint[:16]}")


def verdict(judged: Judged) -> None:
    """Print whether each clause held, and how many cases it checked."""
    broken = judged.broken()
    witnesses = judged.witnesses()
    silent = [id for id, count in witnesses.items() if not count]
    for id, count in witnesses.items():
        if id not in broken and count:
            print(f"held    {id:<10} {count:>6}  {REGISTRY[id].says}")
    if silent:
        print(f"silent  {', '.join(silent)}: the run had no case for these clauses")
    for id in broken:
        says = "a program raised an unexpected error" if id == CRASH else REGISTRY[id].says
        print(f"BROKEN  {id:<10} {witnesses.get(id, 0):>6}  {says}")
        found = [witness for name, witness in judged.violations() if name == id]
        for witness in found[:SHOWN]:
            print(f"        {witness}")
        if len(found) > SHOWN:
            print(f"        and {len(found) - SHOWN} more")
