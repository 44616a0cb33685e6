"""The commit log and its indexes, byte-compatible with Apache RocketMQ 5.4. `open_store` opens a `Store`."""

from trmq.log.base.config import StoreConfig
from trmq.log.base.dispatch import delivery_ms, index_keys, unit_tags
from trmq.log.base.results import Pull, PullStatus, Put
from trmq.log.opening import open_store
from trmq.log.service import StoreService
from trmq.log.store import Queue, Store

__all__ = [
    "Pull",
    "PullStatus",
    "Put",
    "Queue",
    "Store",
    "StoreConfig",
    "StoreService",
    "delivery_ms",
    "index_keys",
    "open_store",
    "unit_tags",
]
