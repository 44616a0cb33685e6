"""Output formats: tables for people, `-o json` and `-o jsonl` for programs. Colour is used only on a terminal."""

from __future__ import annotations

import json
import os
import select
import sys
from collections.abc import Mapping, Sequence
from enum import StrEnum
from shutil import get_terminal_size
from typing import TYPE_CHECKING, Any

from trmq.common.plain_text import escape_controls

if TYPE_CHECKING:
    from rich.table import Table

WHOLE_MAX = 21
"""Values up to this length are never wrapped. An IPv4 address with its port fits."""
WRAPPED_ROWS_MAX = 500
"""A longer table is not fitted to the terminal, because rich takes about a millisecond for each row."""
COLUMN_CHARS_MAX = 127
"""The longest name of a topic."""


class Output(StrEnum):
    """The values of `-o`."""

    table = "table"
    json = "json"
    jsonl = "jsonl"


def as_json(value: object) -> str:
    """Encode a value as JSON on one line. Characters that a terminal or a reader of lines could act on are escaped."""
    return escape_controls(json.dumps(value, ensure_ascii=False, default=str))


def show(rows: Sequence[Mapping[str, Any]], output: Output, *, title: str | None = None, empty: str = "nothing found") -> None:
    """Print rows that have the same keys: as a table, as one JSON array, or as one JSON object per line."""
    if output is Output.json:
        print(as_json(list(rows)))
    elif output is Output.jsonl:
        for row in rows:
            print(as_json(row))
    elif not rows:
        print(empty, file=sys.stderr)
    elif len(rows) > WRAPPED_ROWS_MAX:
        _long_table(rows, title)
    else:
        _table(rows, title)


def show_one(fields: Mapping[str, Any], output: Output) -> None:
    """Print one object: as aligned lines of name and value, or as one JSON object."""
    if output is not Output.table:
        print(as_json(fields))
        return
    width = max(len(name) for name in fields)
    for name, value in fields.items():
        print(f"{name:<{width}}  {'' if value is None else escape_controls(str(value), width + 2)}".rstrip())


def _table(rows: Sequence[Mapping[str, Any]], title: str | None) -> None:
    from rich.console import Console

    console = Console(width=None if sys.stdout.isatty() else 200, highlight=False)
    with console.capture() as captured:  # rich itself would exit on a closed pipe, from inside a nursery
        console.print(table(rows, title), crop=False)
    print(captured.get(), end="", flush=True)


def _long_table(rows: Sequence[Mapping[str, Any]], title: str | None) -> None:
    """Print a table in the layout of `table`, with one line for each row."""
    headings = [name.replace("_", " ") for name in rows[0]]
    texts = [[_cell(value).replace("\n", " ") for value in row.values()] for row in rows]
    # One very long value must not widen all lines. It pushes only the rest of its own line aside.
    widths = [min(max(map(len, column)), COLUMN_CHARS_MAX) for column in zip(headings, *texts, strict=True)]
    aligners = [str.rjust if isinstance(value, int | float) else str.ljust for value in rows[0].values()]

    def line(cells: Sequence[str]) -> str:
        return " " + "   ".join(align(cell, width) for align, cell, width in zip(aligners, cells, widths, strict=True)).rstrip()

    rule = " " + "-" * (sum(widths) + 3 * (len(widths) - 1))
    print("\n".join([*([title] if title else []), "", line(headings), rule, *map(line, texts), ""]), flush=True)


def table(rows: Sequence[Mapping[str, Any]], title: str | None = None) -> Table:
    """Build a rich table. The keys of the first row are the headings, and numbers are aligned right.

    A narrow terminal wraps only long values. Short ones (addresses, names, numbers) stay whole, because people copy them.
    """
    from rich import box
    from rich.table import Table
    from rich.text import Text

    headings = [name.replace("_", " ") for name in rows[0]]
    texts = [[_cell(value) for value in row.values()] for row in rows]
    widths = [max(map(len, column)) for column in zip(*texts, strict=True)]
    room = get_terminal_size((200, 24)).columns
    fits = sum(max(width, len(heading)) + 3 for width, heading in zip(widths, headings, strict=True)) <= room
    padding = (0, 1) if fits else (0, 1, 0, 0)  # shrink the padding and wrap headings before wrapping a value
    # In a table that does not fit, each column of short values gets a fixed width. None lets rich choose the width.
    whole = [
        None if fits or width > WHOLE_MAX else max(width, *map(len, heading.split()))
        for heading, width in zip(headings, widths, strict=True)
    ]
    least = sum((width or WHOLE_MAX) + 2 for width in whole)
    table = Table(
        title=title,
        box=box.SIMPLE_HEAD,
        pad_edge=False,
        title_justify="left",
        padding=padding,
        width=least if not fits and least > room else None,  # the terminal then wraps the lines, and copied text stays whole
    )
    for heading, value, width in zip(headings, rows[0].values(), whole, strict=True):
        table.add_column(heading, justify="right" if isinstance(value, int | float) else "left", overflow="fold", width=width)
    for row_texts in texts:
        table.add_row(*map(Text, row_texts))  # in a plain string, rich reads [this] as a style and :this: as an emoji
    return table


def _cell(value: object) -> str:
    return "" if value is None else f"{value:,.1f}" if isinstance(value, float) else escape_controls(str(value))


def reader_left() -> None:
    """Block until the reader of standard output closes the pipe (`trmq consume orders | head`). Runs in a thread."""
    if sys.platform == "win32":
        raise AssertionError("Windows has no poll(), so `trmq consume` does not call this there")
    poll = select.poll()
    poll.register(sys.stdout.fileno(), 0)  # errors are always reported
    poll.poll()


def end_output() -> None:
    """Redirect a closed standard output to /dev/null, so that the flush at exit does not fail."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
