"""The folder of each topic's queues. It has the topic's name, as with Apache, unless another topic has that folder already.

That happens where the file system ignores case, as on macOS and Windows. Then `Orders` beside `orders` gets `Orders.1a2b3c4d`, with a
checksum of its spelling. No topic's name has a dot. Such a folder is understood on every file system, so a store can be moved.
"""

from __future__ import annotations

import zlib

from trmq.host import Disk
from trmq.log.consumequeue.queue_ends import topic_names


def twin_name(topic: str) -> str:
    return f"{topic}.{zlib.crc32(topic.encode()):08x}"


class TopicFolders:
    """The topics below `top`: those on the disk, and those whose folder was asked for. A folder is made only when a queue is written."""

    def __init__(self, disk: Disk, top: str) -> None:
        self._disk = disk
        self._top = top
        self._spellings: dict[str, tuple[str, ...]] = {}
        """By a name in lower case: the topics that have a folder with their own name."""
        self._twins: set[str] = set()

    def load(self) -> list[str]:
        """Returns the topics that have a folder."""
        topics = {}
        for name in topic_names(self._disk, self._top):
            topic = name.rpartition(".")[0]
            if topic and name == twin_name(topic):
                self._twins.add(topic)
            else:
                topic = name
                self._spellings[name.lower()] = tuple({*self._spellings.get(name.lower(), ()), name})
            topics[topic] = True
        return list(topics)

    def of(self, topic: str) -> str:
        spellings = self._spellings.get(topic.lower(), ())
        if topic not in spellings and topic not in self._twins:
            if spellings and self._is_taken(topic):
                self._twins.add(topic)
            else:
                self._spellings[topic.lower()] = (*spellings, topic)
        return f"{self._top}/{twin_name(topic) if topic in self._twins else topic}"

    def _is_taken(self, topic: str) -> bool:
        """The other topic may have no folder yet. Then `top`, or before that the lock file of the store, shows whether case counts."""
        probe = self._top if self._disk.exists(self._top) else "lock"
        return self._disk.exists(f"{self._top}/{topic}") or self._disk.exists(probe.upper())

    def forget(self, topic: str) -> None:
        """Call this when the topic's folder is gone."""
        self._twins.discard(topic)
        if others := tuple(name for name in self._spellings.pop(topic.lower(), ()) if name != topic):
            self._spellings[topic.lower()] = others
