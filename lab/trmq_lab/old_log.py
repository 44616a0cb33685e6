"""Prepares the store of a master whose first log segments have expired."""

from __future__ import annotations

from trmq.broker.base.settings import store_config
from trmq.config import BrokerConfig
from trmq.host import Host
from trmq.log import open_store
from trmq.message import encode_host


async def make_old_log(host: Host, config: BrokerConfig, begins: int) -> None:
    """Leave a store on an empty disk whose log begins at `begins` and holds nothing yet."""
    service = await open_store(host, store_config(config, encode_host((host.local_ip(), config.listen_port))))
    store = service.store
    log = service.store.log
    log.begin_at(begins)
    log._new_segment(begins)
    store.flushed = store.confirm = begins
    await service.flush()
    await service.save_marks()
    await service.close()
