"""`SlaveNotices`: a master tells its trmq slaves that a table has changed, and may wait until they have saved the change.

A notice says whether the log has the change. If not, as on a full disk, the slave copies the table. A slave of an earlier release always
does that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from trmq.broker.services.cluster.replication import Replication
from trmq.errors import ConnectionLost, RequestTimeout
from trmq.log import Store
from trmq.remoting import Connection
from trmq.runtime.signals import Signal
from trmq.wire.codes import RequestCode
from trmq.wire.headers.replica import MetadataChanged


class SlaveNotices:
    """Sends the notices of changed tables to the slaves. Each round of a master has its own.

    `recorded_below` takes the path of a table. It returns the log offset below which records have each change of that table, or None.
    """

    def __init__(self, store: Store, replication: Replication, recorded_below: Callable[[str], Awaitable[int | None]]) -> None:
        self._store = store
        self._replication = replication
        self._recorded_below = recorded_below
        self._changed: dict[str, None] = {}
        self._due = Signal()

    def table_changed(self, path: str) -> None:
        """Have `run` send a notice about this table. Several changes may share one notice."""
        if self._replication.joined:
            self._changed[path] = None
            self._due.set()

    async def run(self) -> None:
        """Send the notices that need no answer. Never returns."""
        while True:
            await self._due.wait()
            changed = self._changed
            self._changed = {}
            for path in changed:
                notice = await self._notice(path)
                for conn in self._replication.members:
                    if conn.closed:
                        del self._replication.joined[conn]
                    else:
                        conn.oneway(RequestCode.TRMQ_METADATA_CHANGED, notice)

    async def confirmations(self, path: str, within_s: float) -> int:
        """Notify the slaves of a change of this table. Returns how many confirm within `within_s` that they have saved it."""
        confirmed: list[Connection] = []

        async def ask(conn: Connection, notice: MetadataChanged) -> None:
            with suppress(ConnectionLost, RequestTimeout):
                if not (await conn.request(RequestCode.TRMQ_METADATA_CHANGED, notice, timeout=within_s)).code:
                    confirmed.append(conn)

        if self._replication.members:
            with trio.move_on_after(within_s):
                notice = await self._notice(path)
                async with trio.open_nursery() as nursery:
                    for conn in self._replication.members:
                        nursery.start_soon(ask, conn, notice)
        return len(confirmed)

    async def _notice(self, path: str) -> MetadataChanged:
        recorded_below = await self._recorded_below(path)
        return MetadataChanged(path, self._store.max_phy, self._replication.leaving or None, recorded_below)
