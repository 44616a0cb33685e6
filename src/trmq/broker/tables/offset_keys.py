"""Selects the keys (`topic@group`) of deleted topics and groups in an offset table, which may have a million keys."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from itertools import islice
from typing import TypeAlias

from trmq.wire.fastjson import Steps

Choice: TypeAlias = Callable[[Iterable[str]], list[str]]
LOOKS_A_STEP = 20_000
"""The number of keys that are checked between two checkpoints."""


def of_group(group: str) -> Choice:
    mark = f"@{group}"
    return lambda keys: [key for key in keys if key.endswith(mark)]


def of_topic(topic: str) -> Choice:
    mark = f"{topic}@"
    return lambda keys: [key for key in keys if key.startswith(mark)]


def of_any(names: Container[str]) -> Choice:
    """Select the keys of several topics and groups. A group is given as `@` plus its name."""
    return lambda keys: [key for key in keys if key[: (at := key.rfind("@"))] in names or key[at:] in names]


def prepared(choice: Choice, table: Iterable[str]) -> Steps[Choice]:
    """Apply `choice` in steps, and return a faster equivalent. If the table has only grown since, that checks only the new keys."""
    seen, found = list(table), []
    for first in range(0, len(seen), LOOKS_A_STEP):
        if first:
            yield
        found += choice(seen[first : first + LOOKS_A_STEP])

    def quickly(keys: Iterable[str]) -> list[str]:
        rest = iter(keys)
        return found + choice(rest) if list(islice(rest, len(seen))) == seen else choice(keys)

    return quickly
