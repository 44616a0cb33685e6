"""`MasterWork`: background work that appends records, and so runs only on the working master."""

from __future__ import annotations

from typing import Protocol


class MasterWork(Protocol):
    """A feature adds one to `BrokerState.master_work`. The master's role runs it, once for each round."""

    async def run(self) -> None:
        """Work until `stop`. Raises `DiskFailed`."""

    def stop(self) -> None:
        """Append nothing more: this master was replaced."""

    async def stopped(self) -> None:
        """Stop, and return when the state agrees with all appended records. The master then hands over to a slave."""
