"""The roster: the durable list of broker groups. It lies in the name servers' key-value store, which Apache's name servers have too.

The keys are the names of the groups. trmq's name server adds each group that registers, a trmq master writes the details of its own, and
`trmq ha retire` removes one.
"""

from __future__ import annotations

import hashlib

import msgspec

from .codes import RequestCode

ROSTER = "TRMQ_BROKER_GROUPS"
DRAINED = "TRMQ_DRAINED"
"""The namespace of the groups whose drain has finished, and that have not been opened since."""
RETIRED = "TRMQ_RETIRED"
"""The namespace of the groups that were once removed from the roster. It tells a client that remembers one not to wait for it."""
GENERATIONS = "TRMQ_GENERATIONS"
"""The namespace in which trmq's name server saves the highest generation of each group. It reads it only at its start."""
PROXY_GROUPS = "TRMQ_PROXY_GROUPS"
"""The namespace in which proxies record the number of each group, which gives it its ports."""
UNREACHED = "TRMQ_UNREACHED"
"""The namespace in which proxies report the masters that they do not reach."""

# An entry beyond these limits is stored without its topics. It travels in a request's header, and a name server rewrites its whole file for
# each change.
TOPICS_MAX = 2_000
ENTRY_CHARS_MAX = 60_000


class RosterEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """What others need to know of a broker group while all its brokers are down."""

    cluster: str = ""
    topics: dict[str, int] | None = None
    """Each topic with the number of its queues that take sends. None if they are unknown."""
    unfinished: bool | None = None
    """True: a master has last seen messages that an application still has to get. False: it had none at its clean stop. None: unknown."""
    state_version: int = 0
    """The state version of a manual group's last master. Each promotion raises it."""
    copies: int = 0
    """How many brokers of a manual group have had messages at once. 0 if it has had none, or if that is unknown."""
    log: str = ""
    """With `copies`: the store id of the master that has counted them."""
    digests: dict[str, int] | None = None
    """In the place of `topics`, for a reader who may not learn their names: the same table, by each name's `_digest`."""

    @property
    def knows_topics(self) -> bool:
        return self.topics is not None or self.digests is not None

    def queues_of(self, topic: str) -> int | None:
        """The number of the topic's queues that take sends. None if the entry does not have the topic."""
        if self.digests is not None:
            return self.digests.get(_digest(topic))
        return (self.topics or {}).get(topic)

    def without_names(self) -> RosterEntry:
        """This entry with `digests`. Like a route, it then tells only about a topic whose name the reader has."""
        if self.topics is None:
            return self
        return msgspec.structs.replace(self, topics=None, digests={_digest(topic): count for topic, count in self.topics.items()})

    def encode(self) -> str:
        return msgspec.json.encode(self, order="sorted").decode()

    def texts(self) -> list[str]:
        """The values that a caller tries to store, in order: the whole entry, and then the entry without topics. One that is too long is
        left out.

        A full name server may still take the second, and so keeps no outdated topics.
        """
        return [text for text in (self.encode(), msgspec.structs.replace(self, topics=None).encode()) if len(text) <= ENTRY_CHARS_MAX]

    @classmethod
    def decode(cls, text: str) -> RosterEntry:
        """Read a stored value. A text that is no such JSON was written by an operator, and is taken for the name of the cluster."""
        try:
            return msgspec.json.decode(text, type=cls)
        except (msgspec.DecodeError, RecursionError):
            return cls(text)


def _digest(topic: str) -> str:
    return hashlib.blake2s(topic.encode(errors="replace"), digest_size=8).hexdigest()


def retirement(name: str, cluster: str) -> list[tuple[int, dict[str, str]]]:
    """The requests that let a name server forget a group that is down."""
    return [
        (RequestCode.UNREGISTER_BROKER, {"brokerName": name, "brokerAddr": "", "clusterName": cluster, "brokerId": "0"}),
        (RequestCode.DELETE_KV_CONFIG, {"namespace": ROSTER, "key": name}),
        (RequestCode.PUT_KV_CONFIG, {"namespace": RETIRED, "key": name, "value": "true"}),
    ]
