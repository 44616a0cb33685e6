"""A typed message, and bodies that do not fit its type."""

from __future__ import annotations

import attrs


@attrs.define
class Order:
    cents: int
    notes: list[str] = attrs.Factory(list)


BAD = b'{"cents": 5, "notes": "abc"}'
