"""Turns the pages and clauses into text and plain data, for `trmq spec` and for the generated manual.

A page is a module of this package about one subject. Its text is the module's docstring.
"""

from __future__ import annotations

import re
from inspect import getdoc
from textwrap import fill
from types import ModuleType
from typing import Any

from .citations import with_titles
from .clause import MODES, REGISTRY, Clause

EXEMPTIONS = re.compile(r"(?<=\.) (?=Exceptions?: |This requires |That excludes )")
"""Matches the space before the words with which a clause's exemptions begin. The exemptions come last in a clause."""


def name_of(page: ModuleType) -> str:
    return page.__name__.rpartition(".")[2]


def prose(page: ModuleType) -> str:
    """The page's text in Markdown, with its title line."""
    return (getdoc(page) or "").strip()


def printed_prose(page: ModuleType) -> str:
    """The page's text for a terminal: titles replace the citations, and paragraphs and list items are wrapped again."""
    # Join the lines of each paragraph. Empty lines, rows of tables and list items still begin a line.
    lines = re.sub(r"(?<=.)\n(?![\n|]|- ) *", " ", with_titles(prose(page))).split("\n")
    return "\n".join(fill(line, 120, subsequent_indent="  " * line.startswith("- "), break_on_hyphens=False) for line in lines)


def title(page: ModuleType) -> str:
    return prose(page).partition("\n")[0].lstrip("# ")


def clauses(page: ModuleType) -> list[Clause]:
    """The clauses that this page defines."""
    return [clause for clause in REGISTRY.values() if clause.check.__module__ == page.__name__]


def sentences(text: str) -> list[str]:
    return re.split(r"(?<=\.) (?=[A-Z])", text)


def promise_and_exemptions(clause: Clause) -> tuple[str, list[str]]:
    """Splits `clause.says` into the promise and a list of exemptions.

    Each exemption begins with one of the phrases of `EXEMPTIONS`, and includes the sentences up to the next of these phrases.
    """
    promise, *rest = EXEMPTIONS.split(clause.says)
    return promise, rest


def fields(clause: Clause) -> dict[str, Any]:
    """Everything about a clause, as plain data."""
    return {
        "id": clause.id,
        "kind": clause.kind,
        "page": clause.page,
        "says": clause.says,
        "apache": with_titles(clause.upstream),
        "source": with_titles(clause.source),
        "modes": list(clause.modes),
        "faults": list(clause.faults),
        "visible": clause.visible,
        "mutants": list(clause.mutants),
    }


def facts(clause: Clause) -> dict[str, str]:
    """The details shown below a clause's sentence."""
    return {
        "Kind": clause.kind + (", seen by clients" if clause.visible == "client" else ""),
        "Where": "every deployment" if clause.modes == MODES else ", ".join(clause.modes),
        "Faults": ", ".join(clause.faults) or "any or none",
        "Source": clause.source,
        "Apache RocketMQ 5.4.0": clause.upstream,
        "Seeded bugs it catches": ", ".join(f"`{name}`" for name in clause.mutants) or "none; this clause cannot be violated",
    }
