"""Test helper: truncate a store that is closed."""

from __future__ import annotations

from contextlib import suppress

from trmq.host import Host
from trmq.log.base.config import StoreConfig
from trmq.log.durability.durability import ReopenNeeded
from trmq.log.opening import open_store
from trmq.log.truncate import save_tail


async def truncate_store(host: Host, config: StoreConfig, at: int, *, aside: bool) -> str | None:
    """Open the store, save its tail if `aside`, truncate, close. Returns the path of the saved tail."""
    service, path = await open_store(host, config), None
    try:
        if at < service.store.max_phy:
            if aside:
                path = await save_tail(host.disk, service.store.log, at)
            with suppress(ReopenNeeded):
                await service.truncate(at)
        return path
    finally:
        await service.close()
