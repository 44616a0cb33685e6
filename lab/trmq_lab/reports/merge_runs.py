"""Merges the parts of a long search into one result.

    python -m trmq_lab.reports.merge_runs --out reports/searches/l2-seeds.json PART.json ...

The parts are files from the `--out` of a search, of one level and with consecutive seeds. Counts and times are added. A coverage goal
is missed if all parts missed it. The result lists the commits of all parts.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from functools import reduce
from itertools import pairwise
from pathlib import Path
from typing import Any

from trmq.errors import ConfigError
from trmq_lab.campaign import write_figures

SAME = ("level", "every", "length", "profile")


def join(parts: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """The merged result. Raises `ConfigError` for parts that do not belong together."""
    for before, part in pairwise(parts):
        for name in SAME:
            if part[name] != before[name]:
                raise ConfigError(f"the part from seed {part['first_seed']} has {name} {part[name]!r}, the one before {before[name]!r}")
        end = before["first_seed"] + before["seeds"]
        if part["first_seed"] != end:
            raise ConfigError(f"a part begins at seed {part['first_seed']}, but the one before ends at {end}")
    first = parts[0]
    last = parts[-1]
    once = {*SAME, "first_seed", "date", "commit", "never"}
    whole: dict[str, Any] = reduce(added, ({key: part[key] for key in part if key not in once} for part in parts))
    whole |= {name: first[name] for name in SAME} | {"first_seed": first["first_seed"], "date": last["date"]}
    whole["commit"] = " and ".join(dict.fromkeys(part["commit"] for part in parts))
    return whole | {"never": [goal for goal in first["never"] if all(goal in part["never"] for part in parts)]}


def added(one: Any, other: Any) -> Any:
    """Numbers and lists added, mappings by their keys."""
    if isinstance(one, dict):
        both = {key: added(one[key], other[key]) for key in one if key in other}
        return one | other | both
    return round(one + other, 1) if isinstance(one, float) else one + other


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m trmq_lab.reports.merge_runs", description="Make one result of the parts of a search.")
    parser.add_argument("parts", nargs="+", type=Path)
    parser.add_argument("--out", type=Path, required=True)
    given = parser.parse_args(arguments)
    try:
        whole = join([json.loads(path.read_text()) for path in given.parts])
    except (OSError, ValueError, KeyError, ConfigError) as error:
        sys.stderr.write(f"parts: {error}\n")
        return 2
    write_figures(given.out, whole)
    return 0


if __name__ == "__main__":
    sys.exit(main())
