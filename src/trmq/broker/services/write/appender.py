"""`Appender`: turns a message into a record of the log.

A message that was appended exists only after a commit. A handler returns a `Stored`, and the port commits once for the whole read batch.
A background service calls `put` and then `await commit()`, with no checkpoint in between.
"""

from __future__ import annotations

from msgspec.structs import astuple

from trmq.broker.base.master_work import beyond_the_disk_limit
from trmq.broker.services.stats import BrokerStats
from trmq.broker.tables.topics import TopicTable
from trmq.common.inner_batch import inner_count
from trmq.errors import MessageIllegal
from trmq.log import Put, StoreService, index_keys
from trmq.log.commitlog.scan import LOST_SECTOR
from trmq.message import DLQ_PREFIX, PROPERTIES_BYTES_MAX, RETRY_PREFIX, RETRY_TOPIC, TAGS, encode_properties, tags_code

from .put_hooks import Encoded, PutHooks, PutRequest


class Appender:
    """Appends messages to one open store, and counts them in the statistics."""

    def __init__(self, service: StoreService, put_hooks: PutHooks, topics: TopicTable, stats: BrokerStats) -> None:
        self._service = service
        self._store = service.store
        self._put_hooks = put_hooks
        self._topics = topics
        self._stats = stats

    def put(self, draft: PutRequest) -> Put:
        """Append a message, or what a put hook makes of it. The next commit writes it.

        Raises `MessageIllegal`, `DiskFull`, or the `RemoteProtocolError` of a hook.
        """
        if self._store.refuse_writes is not None and _is_accepted(draft):
            with beyond_the_disk_limit(self._store):
                return self.put(draft)
        return self.put_as_it_is(self._put_hooks.apply(draft))

    def put_as_it_is(self, draft: PutRequest) -> Put:
        """Append a message without calling the put hooks, and count it in the statistics. It is for a message that has passed them."""
        if self._store.refuse_writes is not None and _is_accepted(draft):
            with beyond_the_disk_limit(self._store):
                return self.put_as_it_is(draft)
        stored = encode_properties(draft.properties)
        if len(stored) > PROPERTIES_BYTES_MAX:
            raise MessageIllegal(f"the message's properties have {len(stored)} bytes, at most {PROPERTIES_BYTES_MAX} can be stored")
        put = self._store.append(
            draft.topic,
            draft.queue_id,
            draft.body,
            properties=stored,
            flag=draft.flag,
            sys_flag=draft.sys_flag,
            born_ms=self._store.now_ms() if draft.born_ms is None else draft.born_ms,
            born_host=draft.born_host or self._store.config.store_host,
            reconsume_times=draft.reconsume_times,
            tags_code=tags_code(draft.properties.get(TAGS)),
            keys=index_keys(draft.properties),
            prepared_offset=draft.prepared_offset,
            again=draft.again,
        )
        # A message that is stored again has a long run of zeros in its properties; only Apache's broker accepts such a message. After a
        # crash, recovery could take the zeros for a lost sector.
        if draft.again and LOST_SECTOR in stored:
            self._service.durability.looks_torn_below = put.phy_offset + put.size
        self._stats.put(draft.topic, inner_count(draft.sys_flag, put.queue_offset, stored) or 1, put.size)
        if draft.topic.startswith(DLQ_PREFIX):
            origin = draft.properties.get(RETRY_TOPIC, "")
            self._stats.dead_letter(draft.topic.removeprefix(DLQ_PREFIX), origin if origin in self._topics else draft.topic)
        return put

    def put_encoded(self, message: Encoded) -> Put:
        """Append a message whose fields are encoded already, and count it in the statistics. No put hook is called."""
        put = self._store.append(*astuple(message))
        self._stats.put(message.topic, 1, put.size)
        return put


def _is_accepted(draft: PutRequest) -> bool:
    """Whether the broker owes this message already, as a retry or a dead letter. A full disk refuses only new messages."""
    return draft.again or draft.topic.startswith((RETRY_PREFIX, DLQ_PREFIX))
