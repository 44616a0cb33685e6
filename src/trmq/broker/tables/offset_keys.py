"""Selects the keys (`topic@group`) of deleted topics and groups in an offset table, which may have a million keys."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from itertools import islice
from typing import Any, TypeAlias

from trmq.wire.fastjson import Steps

Choice: TypeAlias = Callable[[Iterable[str]], list[str]]
"""A function that selects some of the given keys."""
LOOKS_A_STEP = 20_000
"""The number of keys that are checked between two checkpoints."""
SORTED_A_STEP = 5_000
"""The same for `KeysByName`, which also sorts the keys by name."""


def of_any(names: Container[str]) -> Choice:
    """Select the keys of several topics and groups. A group is given as `@` plus its name."""
    return lambda keys: [key for key in keys if key[: (at := key.rfind("@"))] in names or key[at:] in names]


def prepared(choice: Choice, table: Iterable[str]) -> Steps[Choice]:
    """Apply `choice` to the table in steps, and return a faster `Choice` with the same result.

    If the table has only grown since, the returned function checks only the new keys. Otherwise it checks all keys again.
    """
    seen = list(table)
    found = []
    for first in range(0, len(seen), LOOKS_A_STEP):
        if first:
            yield
        found += choice(seen[first : first + LOOKS_A_STEP])

    def quickly(keys: Iterable[str]) -> list[str]:
        rest = iter(keys)
        return found + choice(rest) if list(islice(rest, len(seen))) == seen else choice(keys)

    return quickly


class KeysByName:
    """Finds the keys of several topics, or of several groups, with one search of a table. The caller removes them name by name.

    A dict has its new keys at the end. So only those are checked after the search, unless other code has removed keys.
    """

    def __init__(self, names: Container[str]) -> None:
        self._names = names
        self._seen: list[str] = []
        """The table's keys at the time of the search, in their order."""
        self._found: dict[str, list[str]] = {}
        self._taken: set[str] = set()
        """The keys in `_seen` that have left the table."""

    def prepare(self, table: dict[str, Any]) -> Steps[None]:
        """Search the table in steps, unless the last search is still valid."""
        if self._seen and self._added(table) is not None:
            return
        seen = list(table)
        found = dict[str, list[str]]()
        names = self._names
        for first in range(0, len(seen), SORTED_A_STEP):
            if first:
                yield
            for key in of_any(names)(seen[first : first + SORTED_A_STEP]):
                found.setdefault(topic if (topic := key[: (at := key.rfind("@"))]) in names else key[at:], []).append(key)
        self._seen = seen
        self._found = found
        self._taken = set()

    def take(self, name: str, table: dict[str, Any]) -> list[str]:
        """The keys of `name`. The caller must remove them from the table.

        The names must be all topics or all groups, because the search lists each key under only one name.
        """
        if (added := self._added(table)) is None:
            return of_any({name})(table)
        found = self._found.pop(name, [])
        self._taken.update(found)
        return found + of_any({name})(added)

    def _added(self, table: dict[str, Any]) -> list[str] | None:
        """The keys that were added since the search. None if a key was removed that `take` had not returned."""
        seen = self._seen
        taken = self._taken
        while seen and seen[-1] in taken:
            taken.remove(seen.pop())
        if (count := len(table) - len(seen) + len(taken)) < 0:
            return None
        # If no other key was removed, the last key of the search lies directly before the `count` new ones.
        newest = list(islice(reversed(table), count + 1))
        return newest[:count] if newest[count:] == seen[-1:] else None
