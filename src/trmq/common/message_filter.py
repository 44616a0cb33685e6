"""Message filters: the syntax of tag expressions for client and broker, and the `Filter` that the store applies to a pull.

Source: `FilterAPI`, `MessageFilter`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import attrs

TAG = "TAG"
"""The expression type of a filter by tags."""
SQL92 = "SQL92"
"""The expression type of a filter by properties."""
ALL_TAGS = "*"
TAG_SEPARATOR = "||"
FILTER_COST_MAX = 8_000
"""A pull reads no further record when it has spent this much `Filter.cost`."""


def split_tags(expression: str | None) -> list[str] | None:
    """The tags of an expression like `a || b`, with "" where a tag is missing. None if the expression selects all messages."""
    if not expression or expression == ALL_TAGS:
        return None
    return [tag.strip() for tag in expression.split(TAG_SEPARATOR)]


@attrs.frozen
class Filter:
    """Selects the messages of a pull in two stages. A stage that is None lets every message pass."""

    codes: frozenset[int] | None = None
    """The accepted tags codes. The store finds them in the consume queue, and reads no record for this stage."""
    accepts: Callable[[Sequence[memoryview]], Iterable[bool]] | None = None
    """Decides for each of some whole records, as a filter on properties (SQL92) must."""
    cost: int = 10
    """The work of `accepts` for each KiB of a record, in about half microseconds. A pull ends early when it has worked enough."""
    program: Callable[[], Any] | None = None
    """Returns the kernel's `Program` that decides as `accepts` does. Only a filter without `codes` may have one."""
