"""`BrokerTasks`: the nacks and commits that a consumer finishes before it leaves, by broker."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from trmq.runtime.signals import Broadcast


class BrokerTasks:
    """Runs a consumer's tasks, and knows the broker group of each.

    The tasks are shielded: a consumer waits for them, within its deadline, also when the program is cancelled. It waits for each
    broker group on its own, so a dead one does not keep it from leaving the others. At the end of its closing, it calls `cancel`.
    """

    def __init__(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        self._scopes: defaultdict[str, dict[trio.CancelScope, None]] = defaultdict(dict)
        """By broker group: the scopes of its running tasks, as an ordered set."""
        self._ended = Broadcast()

    def start(self, broker_name: str, function: Callable[..., Awaitable[object]], *args: object) -> None:
        """Run `function(*args)` in the background, as a task of this broker group. Only `cancel` cancels it."""
        scope = trio.CancelScope(shield=True)
        self._scopes[broker_name][scope] = None
        self.nursery.start_soon(self._run, broker_name, scope, partial(function, *args))

    async def _run(self, broker_name: str, scope: trio.CancelScope, function: Callable[[], Awaitable[object]]) -> None:
        try:
            with scope:
                await function()
        finally:
            del self._scopes[broker_name][scope]
            self._ended.notify_all()

    def brokers(self) -> set[str]:
        """The broker groups that have running tasks."""
        return {name for name, scopes in self._scopes.items() if scopes}

    async def finished(self, broker_name: str) -> None:
        """Wait until this broker group has no running task."""
        while self._scopes[broker_name]:
            await self._ended.wait()

    def cancel(self) -> None:
        for scopes in self._scopes.values():
            for scope in scopes:
                scope.cancel()
