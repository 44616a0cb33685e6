"""Watch one clause at work: `PYTHONPATH=tests python -m chaos.try_clause P-ACK-8`.

It plays the stories of the clause's first seeded bug on the shipped code, and then with that bug. Exit code 0: it held, and then broke.
"""

from __future__ import annotations

import argparse
import logging
import sys

import pytest

from chaos.kill_matrix import SUBJECTS, play
from trmq_specs.clause import REGISTRY


def said(verdict, id):
    if verdict.violations:
        return f"BROKEN by {str(verdict.violations[0][1])[:300]}"
    return f"held in {verdict.witnesses[id]} cases" if verdict.witnesses[id] else "NEVER APPLIED: its check has yielded no case"


def main(arguments=None):
    parser = argparse.ArgumentParser("python -m chaos.try_clause", description=__doc__)
    parser.add_argument("clause", type=str.upper, help="its id")
    parser.add_argument("bug", nargs="?", help="another seeded bug than the clause's first")
    given = parser.parse_args(arguments)
    if (clause := REGISTRY.get(id := given.clause)) is None:
        parser.error(f"there is no clause {id}: `trmq spec list` prints all")
    if not (name := given.bug or next(iter(clause.mutants), None)):
        parser.error(f"{id} names no seeded bug: add one to its `mutants`" if clause.kind != "may" else f"{id} cannot be broken")
    bugs, stories = next((bugs, stories) for bugs, stories, ids in SUBJECTS if id in ids)
    if name not in bugs:
        example = next(iter(bugs.values())).module.replace(".", "/")
        parser.error(f"the subject of {id} has no seeded bug {name} with `stories`: define it in a file such as tests/{example}.py")
    if unknown := [story for story in bugs[name].stories if story not in stories]:
        parser.error(f"{name} names the story {unknown[0]}, which does not exist: choose among {', '.join(stories)}")
    logging.disable(logging.CRITICAL)
    print(f"{id}: {clause.says}\nstories: {', '.join(bugs[name].stories)}", flush=True)
    without, _ = play(bugs[name].stories, stories, (id,), set(), patient=False)
    print(f"the shipped code: {said(without, id)}", flush=True)
    with pytest.MonkeyPatch.context() as patch:
        bugs[name].plant(patch)
        with_bug, _ = play(bugs[name].stories, stories, (id,), {id}, patient=True)
    print(f"with the bug {name}: {said(with_bug, id)}")
    return 0 if without.witnesses[id] and not without.violations and with_bug.violations else 1


if __name__ == "__main__":
    sys.exit(main())
