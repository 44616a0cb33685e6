"""`trmq spec`: prints the clauses of the specification, from the package `trmq_specs`."""

from __future__ import annotations

from difflib import get_close_matches
from textwrap import indent
from typing import Literal

from trmq.cli.base.options import Format
from trmq.cli.base.output import Output, show, show_one
from trmq.errors import ConfigError
from trmq_specs import PAGES
from trmq_specs.citations import with_titles
from trmq_specs.clause import REGISTRY, Clause
from trmq_specs.pages import clauses, facts, fields, name_of, printed_prose, title

NAMES = {name_of(page): page for page in PAGES}


def list_spec(
    *,
    page: str | None = None,
    kind: Literal["must", "eventually", "may"] | None = None,
    mode: Literal["single", "masters", "async-pair", "sync-pair", "controller", "vote"] | None = None,
    output: Format = Output.table,
) -> int:
    """List the clauses. A clause holds always (must), holds within a time (eventually), or describes a possible outcome (may).

    Example: trmq spec list --page ack
    Example: trmq spec list --mode sync-pair -o json

    Parameters
    ----------
    page
        Only this page.
    kind
        Only clauses of this kind.
    mode
        Only clauses that apply to this deployment.
    """
    if page is not None and page not in NAMES:
        raise ConfigError(unknown("page", page, list(NAMES)))
    found = [c for c in REGISTRY.values() if page in (None, c.page) and kind in (None, c.kind) and (mode is None or mode in c.modes)]
    if output is Output.table:
        show([{"id": c.id, "kind": c.kind, "says": c.says} for c in found], output)
    else:
        show([fields(clause) for clause in found], output)
    return 0


def show_spec(name: str, *, output: Format = Output.table) -> int:
    """A page with all of its clauses, or a clause with the prose of its page.

    Example: trmq spec show P-ACK-8
    Example: trmq spec show ack

    Parameters
    ----------
    name
        A clause (P-ACK-8) or a page (ack), as `trmq spec list` has them.
    """
    ids = {id.lower(): id for id in REGISTRY}
    key = name.lower()
    if key in ids:
        one = REGISTRY[ids[key]]
        if output is Output.table:
            print(f"{printed_prose(NAMES[one.page])}\n\n{describe(one)}", end="")
        else:
            show_one(fields(one) | {"prose": printed_prose(NAMES[one.page])}, output)
    elif key in NAMES:
        page = NAMES[key]
        if output is Output.table:
            print("\n\n".join([printed_prose(page), *(describe(clause) for clause in clauses(page))]), end="")
        else:
            show_one(
                {"page": key, "title": title(page), "prose": printed_prose(page), "clauses": [fields(c) for c in clauses(page)]}, output
            )
    else:
        raise ConfigError(unknown("clause or page", name, [*ids, *NAMES], ids))
    return 0


def unknown(what: str, name: str, known: list[str], spelled: dict[str, str] | None = None) -> str:
    """The error message for an unknown name, with the most similar of `known`. `spelled` maps lower-case names to their true spelling."""
    near = get_close_matches(name.lower(), known, 1, 0.3)
    hint = f" Did you mean {(spelled or {}).get(near[0], near[0])}?" if near else ""
    return f"there is no {what} {name}.{hint} `trmq spec list` prints all."


def describe(clause: Clause) -> str:
    """A clause as text: its id and statement, and below them its facts in two columns."""
    width = max(len(name) for name in facts(clause))
    lines = "".join(f"{name:<{width}}  {with_titles(text).replace('`', '')}\n" for name, text in facts(clause).items())
    return f"{clause.id}  {clause.says}\n\n{indent(lines, '  ')}"
