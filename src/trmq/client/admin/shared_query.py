"""`SharedQuery`: finds the messages of many UNIQ_KEYs with one request to each broker group."""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from trmq.client.core.parallel import ask_each
from trmq.client.core.routes import TopicRoute
from trmq.client.values.messages import Received, decode_received
from trmq.message import TIMER_DEL_UNIQKEY
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pull import QueryMessageResponse, encode_key_list

from .key_query import QUERY_TIMEOUT, UNCUT, Groups, KeyQuery

KEY_CHARS_MAX = 64
"""A longer key is left out, because the header must stay small. Apache's clients make keys of up to 56 characters."""


@attrs.frozen
class SharedQuery:
    """A search for the keys of `starts`. In the broker group `home`, the search for a key covers the log from its start offset on."""

    starts: Mapping[str, int] = attrs.Factory(dict)
    home: str | None = None

    async def run(self, groups: Groups, route: TopicRoute, topic: str) -> dict[str, list[Received]]:
        """Search `topic` in the broker groups of `route`, and return the messages by key.

        The result has only the keys for which each master has returned all its messages. Use a `KeyQuery` for the others, which also
        reports what went wrong. Apache's brokers search for one key at a time, so with them the result is empty.
        """
        keys = [key for key in self.starts if " " not in key and 0 < len(key) <= KEY_CHARS_MAX]
        if len(keys) < 2 or await groups.gone(route):
            return {}

        async def ask(name: str) -> tuple[int, list[Received]]:
            """Returns how many of the keys this broker group has searched for, and their messages."""
            key_list = encode_key_list((key, self.starts[key] if name == self.home else 0) for key in keys)
            fields = KeyQuery(keys[0], UNCUT, unique=True).fields(topic, key_list)
            result = await groups.collect({name: route.brokers[name]}, RequestCode.QUERY_MESSAGE, fields, timeout=QUERY_TIMEOUT)
            # A slave may lack the newest messages.
            if result.failures or result.by_slave:
                return 0, []
            answer = result.answers[name]
            return answer.header(QueryMessageResponse).trmq_keys_searched or 0, decode_received(answer.body, name, Received)

        answers, failures = await ask_each(route.brokers, ask)
        if failures or not answers:
            return {}
        searched_by_all = min(searched for searched, _ in answers.values())
        found: dict[str, list[Received]] = {key: [] for key in keys[:searched_by_all]}
        for _, messages in answers.values():
            for message in messages:
                if message.message_id in found and TIMER_DEL_UNIQKEY not in message.properties:
                    found[message.message_id].append(message)
        return found
