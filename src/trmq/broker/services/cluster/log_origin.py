"""`LogOrigin`: whether a store has had messages, and what speaks against beginning its group's log in it. No I/O.

A master's data directory may be empty because its volume is not mounted. `roles.empty_master` then keeps it from serving.
"""

from __future__ import annotations

from math import inf

from trmq.log import Store
from trmq.message import MEMBER_TOPIC_PREFIX
from trmq.runtime.signals import Broadcast, Signal
from trmq.wire.roster import RosterEntry

HAS_MESSAGES = "trmqHasMessages"
"""A key of GET_BROKER_RUNTIME_INFO: `LogOrigin.has_messages`, as "true" or "false"."""
SUSPECTS_MAX = 8
MANY_QUEUES = 64
"""The records of the tables never have so many queues."""


class LogOrigin:
    """It lives as long as the store is open."""

    def __init__(self, store: Store, store_id: str) -> None:
        self.is_in_question = False
        """This store has begun empty as a master's, and it is not too late to stop it."""
        self.late_at = inf
        """From this time on, a message makes it too late. It is `inf` while the master waits."""
        self.suspects: dict[str, None] = {}
        """The addresses of slaves that have come with another log."""
        self.harmless_logs = {store_id}
        """The `log` of each entry of the roster that is no reason to wait."""
        self.news = Signal()
        """Set when another broker or a name server may know of the group's log."""
        self.cleared = Broadcast()
        """Notified when such news has turned out to be harmless."""
        self._store = store
        self._has_messages = False

    @property
    def has_messages(self) -> bool:
        """Whether the log has or has had a record other than a change of a table."""
        self._has_messages = self._has_messages or self._store.min_phy > 0 or self._has_used_queue()
        return self._has_messages

    def _has_used_queue(self) -> bool:
        """A queue exists from the moment that its first record is appended."""
        indexes = self._store.indexes
        return len(indexes) > MANY_QUEUES or not all(topic.startswith(MEMBER_TOPIC_PREFIX) for topic in indexes.topics())

    def note_slave(self, address: str) -> None:
        """Note a slave that has records which this log lacks."""
        if self.is_in_question and len(self.suspects) < SUSPECTS_MAX:
            self.suspects[address] = None
            self.news.set()

    def is_doubted_by(self, entry: RosterEntry) -> bool:
        """Whether this entry of the roster tells of messages in another log that nobody has looked for yet."""
        return self.is_in_question and entry.copies > 0 and entry.log not in self.harmless_logs
