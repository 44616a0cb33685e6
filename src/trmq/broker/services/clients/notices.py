"""Notifies the members of a consumer group that it has changed, so that they rebalance.

After each notice, a member asks for the member list. If 1,000 members start one by one, that makes 500,000 notices and lists. So only the
first change is sent at once. Later changes are combined after a pause, which grows with the number of notices sent.

Source: `DefaultConsumerIdsChangeListener`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

import trio

from trmq.remoting import Connection
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import Signal, paced
from trmq.wire.codes import RequestCode
from trmq.wire.command import encode_request
from trmq.wire.headers.pull import NotifyConsumerIdsChanged

from .registry import Clients

logger = logging.getLogger("trmq.broker")

PAUSE_S = 0.2
PAUSE_PER_NOTICE_S = 0.001
LOGGED_MAX = 20
"""The most groups that one pass of `run` names in the log."""


class RebalanceNotifier:
    """Sends the rebalance notices while `enabled` returns True. Broadcasting groups get none."""

    def __init__(self, clients: Clients[Connection], enabled: Callable[[], bool]) -> None:
        self._clients = clients
        self._enabled = enabled
        self._changed: dict[str, None] = {}
        self._work = Signal()

    def changed(self, group: str) -> None:
        """Note that the members or topics of `group` have changed, so that `run` notifies it. This is cheap, and never waits."""
        self._changed[group] = None
        self._work.set()

    def _members(self, group: str) -> list[Connection]:
        """The connections that get a notice about this group."""
        known = self._clients.consumers.get(group)
        return [] if known is None or known.broadcasting or not self._enabled() else list(known.members)

    def _log(self, groups: Sequence[str]) -> None:
        for group in groups[:LOGGED_MAX]:
            known = self._clients.consumers.get(group)
            logger.info("members of consumer group %s: %d", group, 0 if known is None else len(known.members))
        if len(groups) > LOGGED_MAX:
            logger.info(
                "%d more consumer groups have changed (members, subscriptions or queue locks), and are not logged singly",
                len(groups) - LOGGED_MAX,
            )

    async def run(self) -> None:
        """Notify the members of all changed groups, pause, and repeat. Never returns."""
        while True:
            await self._work.wait()
            groups = self._changed
            self._changed = {}
            told = 0
            self._log(list(groups))
            pace = Pace()
            async for group in paced(groups, pace):
                frame = encode_request(RequestCode.NOTIFY_CONSUMER_IDS_CHANGED, 0, NotifyConsumerIdsChanged(group), oneway=True)
                async for conn in paced(self._members(group), pace):
                    conn.post(frame)
                    told += 1
            await trio.sleep(max(PAUSE_S, told * PAUSE_PER_NOTICE_S))
