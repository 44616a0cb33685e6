"""Records which brokers a producer knows to be bad. Network traffic does not show that, nor failed connection attempts."""

from __future__ import annotations

from typing import Any

import trio

from trmq.client.send.sender import Sender
from trmq.client.values.messages import Message


class Choices:
    """Watches the senders of one program. It has several if its first sends began together."""

    def __init__(self) -> None:
        self._chosen: dict[str, set[str]] = {}  # by unique key

    def watch(self, sender: Sender) -> None:
        self._sender = sender
        choose = sender.choose_queue

        async def watched(message: Message, *more: Any) -> Any:
            found = await choose(message, *more)
            self._chosen.setdefault(message.unique_key, set()).add(found[1].broker_name)
            return found

        vars(sender)["choose_queue"] = watched

    def bad(self, id: str, topic: str, group: str) -> frozenset[str]:
        """The broker groups that were known to be bad for an attempt at `group`."""
        slow = self._sender.chooser.slow(trio.current_time() * 1000)
        route = self._sender.instance.known_route(topic)
        tried = self._chosen.get(id, set())  # a group that was chosen for this message before has failed
        lost = tried if route is None else tried | self._sender.routes.lost(route)
        return frozenset(slow | (lost - {group}))  # the producer may have learned of the loss after it chose
