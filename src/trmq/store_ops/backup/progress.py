"""How a backup or a restore tells its caller how far it is."""

from __future__ import annotations

from typing import Protocol


class Progress(Protocol):
    """Counts the bytes of a copy. The copy sets `total` to an estimate before its first write."""

    total: int

    def count(self, size: int) -> None:
        """Note that `size` more bytes are written."""
