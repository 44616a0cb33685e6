"""The kill matrix: which clause catches which seeded bug, after how many stories.

    PYTHONPATH=tests python -m chaos.kill_matrix             # all of it, for reports/runs/kill-matrix.json and reports/kill-matrix.md
    PYTHONPATH=tests python -m chaos.kill_matrix --stale     # only new bugs, and bugs whose clauses changed
    PYTHONPATH=tests python -m chaos.kill_matrix --only NAME ...

Without `--only` and `--stale` everything is played again; with them the other rows of the file stay. The same stories are played without
any bug first: nothing counts as caught where that baseline is not green. A bug survives if a clause lists it but misses it,
unless `EXPLAINED` says why; the exit code is 1 then. At L2, where one of the clauses is enough, the number counts seeds.
"""

from __future__ import annotations

import argparse
import json
import logging
import sys
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import pytest

from chaos import every
from chaos.bugs.event_searches import SEARCHES, Search
from chaos.features import every as features
from chaos.store_faults import upkeep
from simulated.controller import stories as controller_stories
from simulated.damage import stories as damage_stories
from simulated.failover import decision_stories, healing_stories, stories
from simulated.failover.sites import stories as site_stories
from simulated.healthy_day import stories as day_stories
from simulated.raft import stories as raft_stories
from simulated.relay import stories as proxy_stories
from support.seeded import Bug, load_bugs
from trmq.log.durability import marks
from trmq_lab import atlas, judging
from trmq_lab.event_sim import play as event_sim
from trmq_lab.spec_manual import link_to
from trmq_specs import CLUSTER, DAMAGE, ELECTIONS, FEATURES, HEALING, HEALTHY_DAY, PAGES, PROXY, RAFT, SITES, STORE, pages
from trmq_specs.clause import REGISTRY, Verdict

DOCS = Path(__file__).parent.parent.parent / "docs"
OUT, PAGE = DOCS.parent / "reports" / "runs" / "kill-matrix.json", DOCS.parent / "reports" / "kill-matrix.md"
SEED = "pinned"
SMALL_REACH = 6000
FIRST = 1_000
"""The first seed at L2."""
STORIES, CORES = "stories", "cores"
APACHE: dict[str, tuple[str, ...]] = {
    "#3015, #1155: a report beyond the log is believed": ("believes_any_report",),
    "#10666: a truncated tail is still valid on disk": ("cut_is_not_durable", "no_zero_after_cut"),
    "#7689: queue offsets are given out again after recovery to the confirm offset": ("queue_overhang",),
    "#4771: consumer offsets ahead of a truncated log": ("beyond_the_end_waits",),
    "#5663: the sync-state set is known to the controller and not yet to the master": ("an_unanswered_proposal_is_forgotten",),
    "#7017: an isolated master goes on acknowledging": ("an_isolated_master_goes_on_alone",),
    "#9689: an epoch entry is missing when a master keeps its role": ("a_returning_master_opens_no_epoch",),
    "#6342: two sync-state sets with one epoch": ("two_sets_have_one_epoch", "a_change_keeps_the_epoch_of_the_set"),
    "unclean election": ("any_broker_may_be_elected", "an_operator_elects_any_broker"),
}
"""Bugs that lost messages of Apache RocketMQ's users, and the seeded bugs that are like them (the nearest that the code here allows)."""
EXPLAINED: dict[str, str] = {}
"""Survivor -> why it is acceptable. Keep this empty if possible."""
MUST = tuple(clause.id for one in PAGES for clause in pages.clauses(one) if clause.kind != "may")
"""The clauses that can be broken, in the order of the manual."""
SUBJECTS = (
    (load_bugs("chaos.store_faults"), upkeep.SCENARIOS, STORE),
    (every.BUGS, every.SCENARIOS, CLUSTER),
    (load_bugs("simulated.failover.mutants"), stories.SCENARIOS, ELECTIONS),
    (raft_stories.BUGS, raft_stories.SCENARIOS, RAFT),
    *controller_stories.SUBJECTS,
    (decision_stories.BUGS, decision_stories.SCENARIOS, ELECTIONS),
    (features.BUGS, features.SCENARIOS, FEATURES),
    (load_bugs("simulated.failover.healing_bugs"), healing_stories.SCENARIOS, HEALING),
    (load_bugs("simulated.damage"), damage_stories.SCENARIOS, DAMAGE),
    (load_bugs("simulated.failover.sites.clause_bugs"), site_stories.SCENARIOS, SITES),
    (load_bugs("simulated.relay"), proxy_stories.SCENARIOS, PROXY),
    (load_bugs("simulated.healthy_day"), day_stories.SCENARIOS, HEALTHY_DAY),
)
"""The seeded bugs, the stories and the clauses of each subject."""
Key = tuple[str, str]
"""(level, name) of a seeded bug. Some bugs of the scenarios also run at L2."""
Row = dict[str, Any]


def registered() -> dict[Key, tuple[str, ...]]:
    """Every seeded bug, with the clauses (at L2: or rules) that must catch it."""
    found: dict[Key, tuple[str, ...]] = {}
    for name in (name for bugs, _, _ in SUBJECTS for name in bugs):
        found[STORIES, name] = tuple(sorted(id for id, clause in REGISTRY.items() if name in clause.mutants))
    for name, search in SEARCHES.items():
        found[CORES, name] = search.bug.clauses
    return found


def key(row: Mapping[str, Any]) -> Key:
    return row["level"], row["mutant"]


def stale(rows: Iterable[Mapping[str, Any]]) -> list[Key]:
    """The differences between these rows and the current seeded bugs."""
    known = {key(row): tuple(row["listed_by"]) for row in rows}
    return [one for one, listed in registered().items() if known.get(one) != listed]


# --- playing


def play(
    names: tuple[str, ...], scenarios: Mapping[str, Any], ids: tuple[str, ...], wanted: set[str], patient: bool
) -> tuple[Verdict, dict[str, int]]:
    """(verdict, clause → after how many histories it was first broken), until all `wanted` clauses are broken."""
    verdict, first = Verdict(), {}
    for name in names:
        for history in scenarios[name](SEED, patient):
            verdict.judge(history, ids)
            for id in verdict.broken():
                first.setdefault(id, verdict.histories)
            if wanted and wanted <= set(first):
                return verdict, first
    return verdict, first


def row(bug: Bug, scenarios: Mapping[str, Any], ids: tuple[str, ...], green: dict[str, bool]) -> Row:
    for name in bug.stories:
        if name not in green:
            green[name] = not play((name,), scenarios, ids, set(), False)[0].violations
    listed = set(registered()[STORIES, bug.name])
    with pytest.MonkeyPatch.context() as patch:
        bug.plant(patch)
        verdict, first = play(bug.stories, scenarios, ids, listed, True)
    is_green = all(green[name] for name in bug.stories)
    return {
        "level": STORIES,
        "mutant": bug.name,
        "listed_by": sorted(listed),
        "caught_by": {id: first[id] for id in sorted(first)},
        "missed_by": sorted(listed - set(first)),
        "histories": verdict.histories,
        "scenarios": list(bug.stories),
        "green": is_green,
        "killed": listed <= set(first) and is_green,
    }


def event_sim_row(name: str, search: Search) -> Row:
    """The first seed at which one of its clauses notices; without the bug all seeds up to that one are green."""
    caught, number = set[str](), 0
    with pytest.MonkeyPatch.context() as patch:
        search.bug.plant(patch)
        while not caught and number < search.seeds:
            caught = broken(search, FIRST + number) & set(search.bug.clauses)
            number += 1
    is_green = not any(broken(search, FIRST + one) for one in range(number))
    return {
        "level": CORES,
        "mutant": name,
        "listed_by": list(search.bug.clauses),
        "caught_by": dict.fromkeys(sorted(caught), number),
        "missed_by": [] if caught else list(search.bug.clauses),
        "histories": number,
        "green": is_green,
        "killed": bool(caught) and is_green,
        "scenarios": [part for part in (search.mode, search.flush and f"{search.flush} flush", *(search.faults or ())) if part],
    }


def broken(search: Search, seed: int) -> set[str]:
    """The clauses and checker rules that one seed broke. A rule appears both as "P-HIS-3 (H3)" and as "P-HIS-3"."""
    run = event_sim.play(atlas.draw(seed, search.mode, search.flush, search.faults))
    return {part for id, _ in judging.summarize(run).violations for part in (id, id.split()[0])}


def rows_of(wanted: Iterable[Key], commit: str) -> list[Row]:
    found, keys = [], set(wanted)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(marks, "REACH_BYTES", SMALL_REACH)
        for bugs, scenarios, ids in SUBJECTS:
            green: dict[str, bool] = {}
            if ids is FEATURES:
                patch.undo()  # as in their own tests
            for bug in bugs.values():
                if (STORIES, bug.name) in keys:
                    found.append(said(row(bug, scenarios, ids, green), commit))
    for name, search in SEARCHES.items():
        if (CORES, name) in keys:
            found.append(said(event_sim_row(name, search), commit))
    return found


def said(one: Row, commit: str) -> Row:
    fate = "SURVIVED" if one["missed_by"] else "" if one["green"] else "NOT GREEN without it"
    sys.stderr.write(f"{one['level']} {one['mutant']}: {one['caught_by']} of {one['histories']} {fate}\n")
    sys.stderr.flush()
    return {**one, "commit": commit}


# --- results


def summary(rows: Iterable[Row]) -> dict[str, Any]:
    every_row = sorted(rows, key=lambda one: (one["level"] == CORES, one["mutant"]))
    return {
        "seed": SEED,
        "mutants": len(every_row),
        "killed": sum(one["killed"] for one in every_row),
        "rows": every_row,
        "survivors": [f"{one['level']} {one['mutant']}" for one in every_row if not one["killed"] and one["mutant"] not in EXPLAINED],
        "clauses": clauses_of(every_row),
    }


def clauses_of(rows: Iterable[Row]) -> dict[str, list[str]]:
    """Clause -> the seeded bugs of the scenarios that it lists and has caught."""
    found: dict[str, list[str]] = {id: [] for id in MUST}
    for one in rows:
        for id in one["caught_by"] if one["level"] == STORIES and one["green"] else ():
            if id in one["listed_by"] and id in found:
                found[id].append(one["mutant"])
    return found


def page(found: Mapping[str, Any]) -> str:
    """The matrix as a Markdown page."""
    told = [one for one in found["rows"] if one["level"] == STORIES]
    cores = [one for one in found["rows"] if one["level"] == CORES]
    lines = [
        "# Which clause catches which seeded bug",
        "",
        "Generated by `PYTHONPATH=tests python -m chaos.kill_matrix`. A",
        "seeded bug is the shipped code with one protection taken away. It is played in stories that are green without it, and each clause",
        "that lists it has to notice. The same for programs: [`runs/kill-matrix.json`](runs/kill-matrix.json).",
        "",
        f"{sum(one['killed'] for one in told)} of {len(told)} are caught by every clause that lists them, "
        f"{sum(one['killed'] for one in cores)} of {len(cores)} at L2.",
        "",
        "## In stories of whole stores and clusters",
        "",
        "The number is that of the history in which the clause first noticed. Playing ends when all have, so that more might.",
        "",
        "| Seeded bug | Caught by | Stories |",
        "| --- | --- | --- |",
        *(table_row(one) for one in told),
        "",
        "## In the event simulator (L2)",
        "",
        "Random runs with these deployments and faults; one of the clauses that are listed has to notice. The number is that of the",
        f"seed, counted from {FIRST:,}; without the bug all seeds up to it are green.",
        "",
        "| Seeded bug | Caught by | Runs |",
        "| --- | --- | --- |",
        *(table_row(one) for one in cores),
        "",
        "## Clause by clause",
        "",
        "What can happen and is forbidden by nothing (*may*) cannot be broken; a history of each such clause is kept instead.",
        "",
        "| Clause | Seeded bugs that it has caught |",
        "| --- | --- |",
    ]
    for id in MUST:
        lines.append(f"| {link(id)} | {', '.join(f'`{name}`' for name in found['clauses'][id]) or '**none**'} |")
    if EXPLAINED:
        lines += ["", "## Survivors", "", *(f"* `{name}`: {why}" for name, why in EXPLAINED.items())]
    lines += ["", "## Bugs that Apache RocketMQ had", "", "| Bug | Seeded here as | Caught by |", "| --- | --- | --- |"]
    for bug, like in APACHE.items():
        lines.append(f"| {bug} | {', '.join(f'`{name}`' for name in like)} | {', '.join(map(link, catchers(found, like)))} |")
    lines += [
        "",
        "## Elsewhere",
        "",
        "The decisions of L0, the small scopes of L1, the history checker, the TLA+ model and the real processes of L4 have seeded bugs of",
        "their own; their tests fail if one of them survives ([`verification.md`](../docs/internals/verification.md)).",
    ]
    return "\n".join(lines) + "\n"


def catchers(found: Mapping[str, Any], names: Iterable[str]) -> list[str]:
    """The clauses that have caught one of these seeded bugs."""
    return [id for id in MUST if set(names) & set(found["clauses"][id])]


def table_row(one: Mapping[str, Any]) -> str:
    caught = [f"{link(id)} ({number:,})" for id, number in one["caught_by"].items()]
    caught += [f"**not by {link(id)}**" for id in one["missed_by"]]
    return f"| `{one['mutant']}` | {', '.join(caught)} | {', '.join(one['scenarios']) or 'any'} |"


def link(id: str) -> str:
    return f"[{id}](../docs/{link_to(id.split()[0])})"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, default=OUT)
    parser.add_argument("--page", type=Path, default=PAGE, help="the page for readers")
    parser.add_argument("--only", nargs="*", metavar="NAME", help="play these seeded bugs only")
    parser.add_argument("--stale", action="store_true", help="play only those of which the file does not speak")
    parser.add_argument("--page-only", action="store_true", help="play nothing, write the page again")
    parser.add_argument("--commit", default="", help="the commit, written to the rows")
    given = parser.parse_args()
    began = time.monotonic()
    logging.disable(logging.CRITICAL)
    known = {key(one): one for one in json.loads(given.out.read_text())["rows"]} if given.out.exists() else {}
    wanted = list(registered())
    if given.page_only:
        wanted = []
    elif given.only is not None:
        wanted = [one for one in wanted if one[1] in given.only]
    elif given.stale:
        wanted = stale(known.values())
    rows = known | {key(one): one for one in rows_of(wanted, given.commit)}
    found = summary(one for name, one in rows.items() if name in registered())
    given.out.parent.mkdir(parents=True, exist_ok=True)
    given.out.write_text(json.dumps(found, indent=1, sort_keys=True, ensure_ascii=False) + "\n")
    given.page.write_text(page(found))
    silent = [id for id, names in found["clauses"].items() if not names]
    sys.stdout.write(
        f"{len(wanted)} played in {time.monotonic() - began:.0f} s; {found['killed']} of {found['mutants']} killed\n"
        f"survivors: {', '.join(found['survivors']) or 'none'}\nclauses that caught nothing: {', '.join(silent) or 'none'}\n"
    )
    return 1 if found["survivors"] or silent else 0


if __name__ == "__main__":
    sys.exit(main())
