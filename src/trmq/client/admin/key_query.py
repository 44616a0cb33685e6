"""`KeyQuery`: looks a message key up in the key indexes of all brokers of a topic, for `Admin`."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import NamedTuple, Protocol

import attrs

from trmq.client.core.broker_groups import GroupAddresses, GroupAnswers, without_master
from trmq.client.core.routes import TopicRoute
from trmq.client.values.messages import Received, decode_received
from trmq.errors import ConnectionLost, RemoteRefused
from trmq.message import HALF_TOPIC, KEYS, REAL_TOPIC, SCHEDULE_TOPIC, TIMER_DEL_UNIQKEY, TIMER_TOPIC
from trmq.wire.bodies import decode_body
from trmq.wire.codes import RequestCode, ResponseCode, is_denied
from trmq.wire.command import fields_of
from trmq.wire.headers.pull import QueryMessage
from trmq.wire.waiting import WaitingList

logger = logging.getLogger("trmq.client")

QUERY_TIMEOUT = 6.0
UNCUT = 1 << 20
"""A `max_count` that keeps all that the brokers return."""


class Groups(Protocol):
    """The part of `BrokerGroups` that a search uses."""

    async def gone(self, route: TopicRoute, /) -> list[str]: ...
    async def collect(
        self, groups: Mapping[str, GroupAddresses], code: int, fields: Mapping[str, str], *, timeout: float
    ) -> GroupAnswers: ...


class _Found(NamedTuple):
    """The messages of one search, oldest first, and the broker groups that may have more: no broker answered, or only a slave."""

    messages: list[Received]
    missing: list[str]
    by_slave: list[str]


@attrs.frozen
class KeyQuery:
    """One search for the messages with `key`. `unique`: the key is a UNIQ_KEY. The store times `begin_ms` and `end_ms` are inclusive.

    `waiting`: trmq's brokers add the pending timers and the open transactions. `delayed`: if nothing is found, search the system topics in
    which messages wait or have waited. Only a Super user may, so for another user the brokers search their timers of this topic.
    """

    key: str
    max_count: int = 32
    begin_ms: int = 0
    end_ms: int = (1 << 63) - 1
    unique: bool = False
    delayed: bool = False
    waiting: bool = False
    topic: str | None = None
    """The topic to search, if it is not that of the route."""

    async def run(self, groups: Groups, route: TopicRoute) -> list[Received]:
        """Search, and return the messages, oldest first. Raises `ConnectionLost` if none was found while a master is away."""
        found, missing, by_slave = await self._search(groups, route)
        if not found and (unsure := [*missing, *by_slave]):
            raise ConnectionLost(f"no message with key {self.key} was found, but it may exist: {without_master(unsure)}")
        if missing:
            logger.warning("%s: messages with key %s may be missing from the result", without_master(missing), self.key)
        return found

    async def _search(self, groups: Groups, route: TopicRoute) -> _Found:
        system_topics = (SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC) if self.waiting else (SCHEDULE_TOPIC, TIMER_TOPIC)
        results: list[GroupAnswers] = []
        for topic in (route.topic, *system_topics) if self.delayed else (self.topic or route.topic,):
            result = await groups.collect(route.brokers, RequestCode.QUERY_MESSAGE, self.fields(topic), timeout=QUERY_TIMEOUT)
            results.append(result)
            # With `waiting`, an empty result would also rule out an open transaction, which this user cannot see.
            if self.delayed and not self.waiting and topic != route.topic and (denial := _denial(result)):
                results.append(timers := await self._ask_waiting(groups, route, result))
                found = await self._among_timers(groups, route, timers, denial)
                break
            found = self._matches(result)
            if topic == HALF_TOPIC:  # it also has the committed messages of all other topics
                found = [message for message in found if message.properties.get(REAL_TOPIC) == route.topic]
            if self.waiting and topic == route.topic and not (self.unique and found):
                found += self._waiting(await self._ask_waiting(groups, route, result))
            if found:
                break
        missing = [*sorted({name for one in results for name in one.silent}), *await groups.gone(route)]
        by_slave = sorted({name for one in results for name in one.by_slave}.difference(missing))
        found.sort(key=lambda message: (message.store_ms, message.queue, message.offset))
        return _Found(found[: self.max_count], missing, by_slave)

    async def any_is(self, wanted: Callable[[Received], bool], groups: Groups, route: TopicRoute, *, after: Received | None) -> bool:
        """Whether any message with the key is `wanted`. `max_count` must be `UNCUT`.

        A broker returns only its newest ones, so this repeats the query for older times. `after`: no wanted message is before this one in
        its broker group's log. So the search there ends at the first message that is, whatever the clocks say.

        Raises `ConnectionLost` in place of False if a master did not answer one of the queries.
        """
        assert self.max_count == UNCUT
        query = self
        unsure = set[str]()
        while True:
            result = await query._search(groups, route)
            unsure.update(result.missing, result.by_slave)
            # Apache's index has only whole seconds, so a broker may return messages from after `end_ms`.
            found = [one for one in result.messages if one.store_ms <= query.end_ms]
            if any(map(wanted, found)):
                return True
            # Go on before the latest of the brokers' oldest messages. An earlier time would skip messages of that broker.
            oldest_ms = {one.queue.broker_name: one.store_ms for one in reversed(found)}
            if after is not None and any(_is_before(one, after) for one in found):
                del oldest_ms[after.queue.broker_name]
            if not oldest_ms:
                break
            query = attrs.evolve(query, end_ms=max(oldest_ms.values()) - 1)
        if unsure:
            raise ConnectionLost(f"a further message with key {self.key} may exist: {without_master(sorted(unsure))}")
        return False

    async def _among_timers(self, groups: Groups, route: TopicRoute, timers: GroupAnswers, denial: RemoteRefused) -> list[Received]:
        """The messages among the brokers' `timers`, for a user who may not search the system topics.

        Raises a denial if nothing is found, unless each broker that answered is sure that no such message has waited.
        """
        found = self._waiting(timers)
        is_refused = any(isinstance(error, RemoteRefused) for error in timers.failures.values())
        is_certain = not is_refused and all(decode_body(answer.body, WaitingList).none_has_waited for answer in timers.answers.values())
        if found or is_certain:
            return found
        if found := await attrs.evolve(self, delayed=False).run(groups, route):  # it became due after the first search
            return found
        raise _denial(timers) or denial

    async def _ask_waiting(self, groups: Groups, route: TopicRoute, before: GroupAnswers) -> GroupAnswers:
        """Ask for the waiting messages with the key. The broker groups that were silent in the answers `before` are left out."""
        fields = {"topic": route.topic, "key": self.key, "beginMs": str(self.begin_ms), "endMs": str(self.end_ms)}
        brokers = {name: members for name, members in route.brokers.items() if name not in before.silent}
        return await groups.collect(brokers, RequestCode.TRMQ_GET_WAITING, fields, timeout=QUERY_TIMEOUT)

    def _waiting(self, result: GroupAnswers) -> list[Received]:
        """The messages in the answers of `_ask_waiting`.

        A broker that refuses adds nothing: it is Apache's, or the user may only consume the topic.
        """
        records = {name: b"".join(decode_body(answer.body, WaitingList).records) for name, answer in result.answers.items()}
        return self._with_key(records)

    def fields(self, topic: str, keys: str | None = None) -> dict[str, str]:
        """The header of the request. `keys` asks a trmq broker for several keys: see `QueryMessage`."""
        header = QueryMessage(topic, self.key, self.max_count, self.begin_ms, self.end_ms, unique_key_query=self.unique, trmq_keys=keys)
        return fields_of(header)

    def _matches(self, result: GroupAnswers) -> list[Received]:
        """The messages with the key in the answers to QUERY_MESSAGE. Raises any refusal other than QUERY_NOT_FOUND."""
        for error in result.failures.values():
            if isinstance(error, RemoteRefused) and error.code != ResponseCode.QUERY_NOT_FOUND:
                raise error
        return self._with_key({name: answer.body for name, answer in result.answers.items()})

    def _with_key(self, records: Mapping[str, bytes]) -> list[Received]:
        """Decode each broker group's records, and keep those with the key. An index has only hashes, so it may find other keys too."""
        read = [message for name, data in records.items() for message in decode_received(data, name, Received)]
        if self.unique:
            return [message for message in read if message.message_id == self.key and TIMER_DEL_UNIQKEY not in message.properties]
        return [message for message in read if self.key in message.properties.get(KEYS, "").split(" ")]


def _is_before(one: Received, other: Received) -> bool:
    """Whether both messages are in the log of one broker group, and `one` comes first."""
    return one.queue.broker_name == other.queue.broker_name and one.phy_offset < other.phy_offset


def _denial(result: GroupAnswers) -> RemoteRefused | None:
    """The first refusal for a missing right, if there is one."""
    refusals = (error for error in result.failures.values() if isinstance(error, RemoteRefused))
    return next((error for error in refusals if is_denied(error.code, error.remark)), None)
