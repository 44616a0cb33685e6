"""`TopicWrites`: the planned changes of topics that go to one master together."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress

import trio

from trmq.client import Client
from trmq.client.admin.tables import TopicChange, definition
from trmq.client.core.parallel import ask_together
from trmq.client.internals import Internals
from trmq.errors import TrmqError

from .masters import Master, naming, takes_lists

logger = logging.getLogger("trmq.cli")

SETTLE_S = 10.0
"""After an error or an interruption, the work for the written topics goes on at most this long."""
TOGETHER_MAX = 1_000
"""The command's count of changes goes on after this many."""


class TopicWrites:
    """Each change has its own step in the plan. The first of those steps makes all changes, and the others have nothing left to do."""

    def __init__(self, mq: Client, master: Master) -> None:
        self._mq = mq
        self._master = master
        self._unwritten: list[TopicChange] = []
        self._written: set[str] = set()
        self._new: list[str] = []
        """The created topics in which the stopped consumer groups have no offsets yet."""

    def has_room_for(self, master: Master) -> bool:
        """Whether a further change at this master may join."""
        return master is self._master and takes_lists(master) and len(self._unwritten) < TOGETHER_MAX

    def add(self, change: TopicChange) -> None:
        self._unwritten.append(change)

    def has_written(self, topic: str) -> bool:
        return topic in self._written

    async def run(self) -> None:
        """Write the topics, unless that is done. Raises `TrmqError`."""
        changes = self._unwritten
        if not changes:
            return
        tables = self._master.tables
        more = f" and {len(changes) - 1:,} more" if len(changes) > 1 else ""
        subject = f"{self._master.name}: {changes[0].wanted.topic_name}{more}"
        try:
            with naming(subject):
                await (tables.write_topics(changes) if more else tables.write_topic(changes[0].wanted, changes[0].before))
            self._note_written(changes)
            self._unwritten = []
            await self._introduce_groups()
        except (TrmqError, trio.Cancelled):
            if more:
                await self._settle(subject)
            raise

    def _note_written(self, changes: Sequence[TopicChange]) -> None:
        self._written.update(change.wanted.topic_name for change in changes)
        self._new += [change.wanted.topic_name for change in changes if change.before is None]

    async def _introduce_groups(self) -> None:
        """Give stopped consumer groups their offsets in the new topics.

        Other broker groups may have such a topic already. Its stopped consumer groups would have no lag on this one, and raise no alert.
        """

        async def introduce(topic: str) -> None:
            await Internals(self._mq.admin).introduce_groups(topic, [self._master.tables.address])
            self._new.remove(topic)

        await ask_together(self._new, introduce)

    async def _settle(self, subject: str) -> None:
        """After an error or an interruption, find out which topics are written, and finish the work for them.

        A repeat of the command cannot do that: it finds these topics as the file wants them.
        """
        with trio.move_on_after(SETTLE_S, shield=True), suppress(TrmqError):
            if self._unwritten:
                # The master handles a connection's requests in order, so this table has all that it has taken from the lists.
                table = {name: definition(one) for name, one in (await self._master.tables.topics()).topic_config_table.items()}
                self._note_written([one for one in self._unwritten if table.get(one.wanted.topic_name) == definition(one.wanted)])
            await self._introduce_groups()
            return
        logger.warning(
            "%s: the command did not finish, but may have created or changed these topics already; if it has created a topic, the "
            "broker's metrics may lack the lag of that topic's offline consumer groups until these groups run again",
            subject,
        )
