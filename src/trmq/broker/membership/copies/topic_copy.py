"""A slave copies its master's topics, and deletes the topics and groups that the master has deleted. Upholds P-META-2."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial

import trio

from trmq.broker.base.turns import finished
from trmq.broker.serving.upkeep.removed_queues import began_below, inferred_removals
from trmq.broker.tables.deletion import GROUP, HIDING, DeletedTopics
from trmq.broker.tables.log.change_reader import Forget
from trmq.broker.tables.topics import TopicTable
from trmq.errors import DiskFull, RemoteProtocolError
from trmq.log import Store
from trmq.log.base.cold_reads import loaded
from trmq.log.base.index_files import UNUSABLE
from trmq.message import UNLISTED_TOPICS
from trmq.replica.standing.assignment import Failover
from trmq.runtime.signals import paced
from trmq.wire.bodies import decode_table
from trmq.wire.bodies.route import WITH_DELETED, TopicsAndDeleted
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command

from .apache_topics import ApacheTopics
from .table_source import TableSource


class TopicCopy:
    """Copies the master's table of topics, and finds out what the master has deleted. `forget` carries out those deletions."""

    def __init__(
        self, store: Store, topics: TopicTable, deleted: DeletedTopics, forget: Forget, source: TableSource, failover: Failover | None
    ) -> None:
        self._store = store
        self._topics = topics
        self._deleted = deleted
        self.forget = forget
        self._source = source
        self._failover = failover
        self._apache = ApacheTopics(store, topics, source)
        self._swept = False
        """The queues were once compared with a trmq master's table, to find deletions that were not recorded."""
        self.applying = trio.Lock()
        """Held from the master's answer until its deletions are noted. The slave follows no other master in between."""

    async def copy(self) -> int:
        """Copy the table. Returns a log offset below which every record belongs to a listed or a deleted topic."""
        end = self._store.max_phy
        link = self._source.link
        master = self._source.master
        answer = await self._source.ask(RequestCode.GET_ALL_TOPIC_CONFIG, {WITH_DELETED: "true"})
        async with self.applying:
            await self._apply(answer, end, link, master)
        return end

    async def _apply(self, answer: Command, end: int, link: int, master: str) -> None:
        """Carry out the master's deletions, and then take its table. `end` is the end of the local log before the request."""
        copied = None
        found = await finished(decode_table(answer.body, TopicsAndDeleted))
        if self._source.is_apache:
            missing, copied = await self._apache.compare(found, end, link, master)
        else:
            missing = self._topics.table.keys() - found.topic_config_table.keys() - self._topics.system
            if not self._swept:  # old versions deleted topics without recording it
                missing |= self._store.indexes.topics().difference(found.topic_config_table, self._topics.system)
            missing = await self._stored_below(missing, end)
            self._swept = True
        if not found.notes_removals:
            since = 0 if copied is None else copied.since
            table = found.topic_config_table
            changed_ms = found.data_version.timestamp
            missing.update(await inferred_removals(self._store, self._deleted, self._topics, table, changed_ms, since))
        await self.forget(dict.fromkeys(missing, end) | found.deleted_topics)
        for _ in self._topics.follow(found, copied):
            await trio.lowlevel.checkpoint()
        self._apache.copied_in = link
        if self._failover is None and not self._source.is_apache:
            await self._undo_lost_hiding(found.deleted_topics, HIDING)
        elif not self._source.is_apache and self._keeps_forced_switch():
            await self._undo_lost_hiding(found.deleted_topics, (*HIDING, GROUP))

    def _keeps_forced_switch(self) -> bool:
        """Whether the log has a forced switch that retention has not passed. This reads all epochs."""
        return self._failover is not None and any(at >= self._store.min_phy for at in self._failover.epochs.forced_switches())

    async def _undo_lost_hiding(self, theirs: Mapping[str, int], prefixes: tuple[str, ...]) -> None:
        """Lower this broker's deletions with these prefixes to the master's (`theirs`), and show the hidden messages again.

        A promotion has lost a purge or an expiry that this broker knows, so the group serves those messages again. They must not vanish
        when this broker becomes the master. Nor must the offsets of a group whose deletion a forced switch has lost.
        """
        deleted = self._deleted
        indexes = self._store.indexes
        lost = {name: end for name, end in deleted.table.items() if name.startswith(prefixes) and end > theirs.get(name, 0)}
        if not lost:
            return
        if (start := await self._source.log_start()) is None:
            raise RemoteProtocolError("the master has not said where its log begins")
        names = [name for name, end in lost.items() if end > start]  # the master has forgotten the others with their messages
        with trio.CancelScope(shield=True):  # nothing would open the remaining queues again
            for name in names:
                deleted.lower(name, theirs.get(name, start))
            async for key in paced(indexes.open_of({name[1:] for name in names})):
                with suppress(DiskFull, *UNUSABLE):
                    await loaded(self._store.disk, partial(indexes.show, *key))

    async def clean_unused(self) -> None:
        """Serve CLEAN_UNUSED_TOPIC on a slave: copy the table, and delete the topics that have messages but no entry."""
        end = await self.copy()
        if self._source.is_apache:  # each copy of its table does this
            return
        unused = {topic for topic in self._store.indexes.topics() - self._topics.table.keys() if not self._deleted.covers(topic, end - 1)}
        await self.forget(dict.fromkeys(await self._stored_below(unused, end), end))

    async def _stored_below(self, topics: set[str], end: int) -> set[str]:
        """The topics whose queues got a message below log offset `end`. A master lists all such topics, unless they were deleted.

        The master may have lost the entry of another topic, whose messages still wait in a system topic. That topic can have queues here: a
        truncation has emptied them, or their first message came after the master's answer."""
        store = self._store
        stored = set[str]()
        topics = topics - UNLISTED_TOPICS
        for topic, ids in store.indexes.of_topics(topics).items() if topics else ():
            for queue_id in ids:
                await trio.lowlevel.checkpoint()
                if await loaded(store.disk, partial(began_below, store, topic, queue_id, end)):
                    stored.add(topic)
                    break
        return stored
