"""What a server tells the exporters."""

from __future__ import annotations

from collections.abc import Generator, Mapping
from typing import Literal, Protocol, TypeAlias, runtime_checkable

import attrs

from trmq.remoting import Wait
from trmq.remoting.meter import Histogram


@attrs.frozen(eq=False)
class Family:
    """One metric, by its served name. `labels` are names separated by spaces."""

    kind: Literal["gauge", "counter", "histogram"]
    name: str
    help: str
    labels: str = ""


Point: TypeAlias = tuple[Family, tuple[str, ...], float | Histogram]
"""A metric, the values of its labels, and its value."""
Points: TypeAlias = Generator[Point | Wait | None, None, None]
"""Other tasks may run after each item. None only allows that, and a `Wait` must end before the next item."""
WORD = {False: "false", True: "true"}
LIMIT_USED = Family("gauge", "trmq_limit_used_ratio", "The used share of a limit that clients can fill", "limit")


class Source(Protocol):
    @property
    def labels(self) -> Mapping[str, str]:
        """The labels of all its points."""

    def problem(self) -> str:
        """Why the server cannot serve its role now, or ""."""

    def points(self) -> Points: ...


@runtime_checkable
class Member(Protocol):
    """A source that may be the master of a broker group."""

    def why_not_master(self) -> str: ...
