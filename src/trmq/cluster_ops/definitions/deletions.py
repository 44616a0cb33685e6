"""`Deletions`: planned deletions of topics, or of consumer groups, that go to the masters as one list.

A broker saves its whole metadata before it answers a deletion. So the cost of single requests grows with the square of their number.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

import trio

from trmq.broker.serving.upkeep.sweep import owner_of
from trmq.client import Client
from trmq.client.core.parallel import NO_ANSWER, ask_together
from trmq.client.internals import Internals
from trmq.errors import RemoteRefused, RouteNotFound, TrmqError
from trmq.message import DLQ_PREFIX, RETRY_PREFIX
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.group import DeleteGroupList
from trmq.wire.bodies.route import DeleteTopicList
from trmq.wire.codes import RequestCode

from .settings import TOPIC, Kind

logger = logging.getLogger("trmq.cli")

LISTED_MAX = 200
"""The names of one list. An interruption waits for the list that has begun."""
LIST_S = 60.0
"""How long a master may take for one list."""


class Deletions:
    """Each name has its own step in the plan. The first of those steps deletes all names, and the others have nothing left to do."""

    def __init__(self, mq: Client, kind: Kind, names: Sequence[str], cluster: str | None) -> None:
        self._admin = mq.admin
        self._internals = Internals(mq.admin)
        self._kind = kind
        self._names = names
        self._cluster = cluster
        self._is_done = False
        self._is_refused = False

    def is_done(self) -> bool:
        return self._is_done

    async def run(self, name: str) -> None:
        """Delete all names, unless that is done. If a master refuses the list, delete only `name`. Raises `TrmqError`."""
        if not (self._is_done or self._is_refused):
            await trio.lowlevel.checkpoint()
            # A repeat of the command would not find a deleted topic, and so would leave its route at the name servers.
            with trio.CancelScope(shield=True):
                try:
                    await (self._delete_topics(self._names) if self._kind is TOPIC else self._delete_groups())
                    self._is_done = True
                # The user may not delete one of the names, for example. The single request names it in its error.
                except RemoteRefused:
                    self._is_refused = True
        if self._is_refused:
            delete = self._admin.delete_topic if self._kind is TOPIC else self._admin.delete_group
            with suppress(RouteNotFound):  # only a master that has accepted the list had this topic
                await delete(name, cluster=self._cluster)

    async def _delete_groups(self) -> None:
        """Delete the consumer groups with their offsets, retries and dead letters.

        The topics go first, because a repeat of the command would not find those of a deleted group.
        """
        dead_letters = [topic for topic in await self._topics_of_groups() if topic.startswith(DLQ_PREFIX)]
        # A retry topic needs the permission to delete its group. So with all of them in the list, a protected group keeps its dead letters.
        await self._delete_topics([*(RETRY_PREFIX + group for group in self._names), *dead_letters])
        await self._ask_masters(RequestCode.DELETE_SUBSCRIPTION_GROUP_LIST, encode_body(DeleteGroupList(list(self._names), True)))
        # A running consumer may have created its retry topic again. And the retry topics of pops, with a `+`, still have routes.
        left = await self._topics_of_groups()
        await self._delete_topics([topic for topic in left if "+" not in topic])
        masters = (await self._internals.every_master(self._cluster)).values()
        of_pops = [topic for topic in left if "+" in topic]
        await _despite_silence(of_pops, lambda topic: self._internals.delete_pop_retries(topic, masters, self._cluster))

    async def _topics_of_groups(self) -> list[str]:
        groups = set(self._names)
        return [topic for topic in await self._admin.topics() if owner_of(topic) in groups]

    async def _delete_topics(self, topics: Sequence[str]) -> None:
        """Delete the topics on every master, and then on every name server. A name server that is down causes only a warning."""
        if not topics:
            return
        await self._ask_masters(RequestCode.DELETE_TOPIC_IN_BROKER_LIST, encode_body(DeleteTopicList(list(topics))))
        only = {} if self._cluster is None else {"clusterName": self._cluster}
        ask_all = self._internals.name_servers.ask_all
        await _despite_silence(topics, lambda topic: ask_all(RequestCode.DELETE_TOPIC_IN_NAMESRV, {"topic": topic, **only}))

    async def _ask_masters(self, code: int, body: bytes) -> None:
        """Send the request to each master. Raises `ConnectionLost` before the first request if a broker group has no master."""
        ask = partial(self._internals.ask, code=code, body=body, timeout=LIST_S)
        for address in (await self._internals.every_master(self._cluster)).values():
            await self._internals.broker_groups.at_master(address, ask)


async def _despite_silence(topics: Sequence[str], remove: Callable[[str], Awaitable[None]]) -> None:
    """Call `remove` for each deleted topic. A server that does not answer causes one warning, because the others must still be told."""
    errors = list[TrmqError]()

    async def remove_one(topic: str) -> None:
        try:
            await remove(topic)
        except NO_ANSWER as error:
            errors.append(error)

    await ask_together(topics, remove_one)
    if errors:
        text = (
            "%d topics (the first is %s) are deleted, but a server that does not respond may keep their routes (%s): if so, delete "
            "these topics again"
        )
        logger.warning(text, len(topics), topics[0], errors[0])
