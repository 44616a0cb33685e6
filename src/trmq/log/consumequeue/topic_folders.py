"""The folder of each topic's queues. It has the topic's name, as with Apache, unless another topic has that folder already.

That happens where the file system ignores case, as on macOS and Windows. Then `Orders` beside `orders` gets `Orders.1a2b3c4d`, with a
checksum of its spelling. No topic's name has a dot. Such a folder is understood on every file system, so a store can be moved.
"""

from __future__ import annotations

import zlib

from trmq.host import Disk
from trmq.log.consumequeue.queue_ends import topic_names


def case_safe_name(topic: str) -> str:
    """The folder name of a *twin*: a topic whose own name is taken by a topic that differs only in case."""
    return f"{topic}.{zlib.crc32(topic.encode()):08x}"


class TopicFolders:
    """Chooses the folder of each topic below `top`. It makes no folder: that happens when a queue is written.

    It knows the topics on the disk, and those whose folder was asked for. A topic keeps its folder until `forget`.
    """

    def __init__(self, disk: Disk, top: str) -> None:
        self._disk = disk
        self._top = top
        self._spellings: dict[str, tuple[str, ...]] = {}
        """By a name in lower case: the topics that have a folder with their own name."""
        self._case_clashes: set[str] = set()
        """The topics whose folder has their `case_safe_name`."""

    def load(self) -> list[str]:
        """Read the folder names from the disk, and return the topics that have a folder."""
        topics = {}
        for name in topic_names(self._disk, self._top):
            topic = name.rpartition(".")[0]
            if topic and name == case_safe_name(topic):
                self._case_clashes.add(topic)
            else:
                topic = name
                self._spellings[name.lower()] = tuple({*self._spellings.get(name.lower(), ()), name})
            topics[topic] = True
        return list(topics)

    def of(self, topic: str) -> str:
        """The path of a topic's folder. For a new topic, this call decides whether it is a twin."""
        spellings = self._spellings.get(topic.lower(), ())
        if topic not in spellings and topic not in self._case_clashes:
            if spellings and self._is_taken(topic):
                self._case_clashes.add(topic)
            else:
                self._spellings[topic.lower()] = (*spellings, topic)
        return f"{self._top}/{case_safe_name(topic) if topic in self._case_clashes else topic}"

    def _is_taken(self, topic: str) -> bool:
        """Whether a folder with this new topic's name would be that of another topic, which differs only in case.

        That is so if the file system ignores case. The other topic may have no folder yet. So this also looks for an existing name in upper
        case: that of `top`, or before that exists, that of the store's lock file.
        """
        probe = self._top if self._disk.exists(self._top) else "lock"
        return self._disk.exists(f"{self._top}/{topic}") or self._disk.exists(probe.upper())

    def forget(self, topic: str) -> None:
        """Free a topic's name. Call this when its folder is gone."""
        self._case_clashes.discard(topic)
        if others := tuple(name for name in self._spellings.pop(topic.lower(), ()) if name != topic):
            self._spellings[topic.lower()] = others
