"""Writes the points of a scrape in Prometheus' text format.

`prometheus_client` needs over 10 µs for a line, and writes all lines in one step. So that library writes each metric only once, with
markers for the values. The result is the template for all label sets of the metric.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from itertools import accumulate
from types import SimpleNamespace
from typing import Any

from prometheus_client import Metric, generate_latest

from trmq.remoting.meter import Histogram

from .family import Family, Point

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
SERIES_A_CHUNK = 200
_SPECIAL = re.compile(r'["\\\n]')
_ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


class Text:
    """The text of one scrape. It keeps the lines of each metric together, also if they come from several sources."""

    def __init__(self) -> None:
        self._parts: dict[Family, list[str]] = {}

    def writer_for(self, common: Mapping[str, str]) -> Callable[[Point], None]:
        """Return a function that adds a point to the text, with the labels `common` beside its own."""
        known: dict[Family, tuple[list[str], str]] = {}

        def write(point: Point) -> None:
            family, labels, value = point
            if family not in known:
                head, template = _template(family, tuple(common.items()), tuple(value.bounds) if isinstance(value, Histogram) else ())
                known[family] = self._parts.setdefault(family, [head]), template
            parts, template = known[family]
            if _SPECIAL.search("".join(labels)):
                labels = tuple(label.translate(_ESCAPES) for label in labels)
            if isinstance(value, Histogram):
                parts.append(template.format(*labels, *accumulate(value.counts), sum(value.counts), value.sum))
            else:
                parts.append(template.format(*labels, value))

        return write

    def chunks(self) -> Iterator[bytes]:
        """Yield the text in pieces, and free each piece afterwards. So the text can be read only once."""
        for parts in self._parts.values():
            while parts:
                yield "".join(parts[:SERIES_A_CHUNK]).encode(errors="replace")
                del parts[:SERIES_A_CHUNK]


@cache
def _template(family: Family, common: tuple[tuple[str, str], ...], bounds: Sequence[float]) -> tuple[str, str]:
    """Return a metric's HELP and TYPE lines, and a template for the lines of one series. `bounds` is empty except for a histogram.

    The template is for `str.format`. It takes the values of the metric's own labels, and then one value for each line.
    """
    own = family.labels.split()
    # A NUL and a number mark each place for a value. Braces cannot do that yet, because the text format has braces of its own.
    labels = {name: value.replace("\0", "") for name, value in common} | {name: f"\0{number}" for number, name in enumerate(own)}
    metric = Metric(family.name.removesuffix("_total"), family.help, family.kind)
    for bound in (*(str(float(bound)) for bound in bounds), "+Inf") if bounds else ():  # as Java writes them
        metric.add_sample(f"{family.name}_bucket", labels | {"le": bound}, 0)
    for suffix in ("_count", "_sum") if bounds else ("",):
        metric.add_sample(family.name + suffix, labels, 0)
    registry: Any = SimpleNamespace(collect=lambda: [metric])
    help_line, type_line, *lines, _ = generate_latest(registry).decode().split("\n")
    marked = "".join(f"{line.rpartition(' ')[0]} \0{number}\n" for number, line in enumerate(lines, len(own)))
    return f"{help_line}\n{type_line}\n", re.sub("\0([0-9]+)", r"{\1}", marked.replace("{", "{{").replace("}", "}}"))
