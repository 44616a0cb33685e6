"""The name server's cache of encoded routes. A route is dropped when its content changes.

With a thousand brokers a route has 200 KB, and there may be thousands of topics. So the cache has a size limit.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection

import msgspec

from trmq.wire.bodies import Body, encode_body
from trmq.wire.bodies.route import TopicRouteData

BYTES_MAX = 128 * 1024 * 1024
COUNT_MAX = 20_000
"""The most cached routes. One step may have to drop all of them, at a microsecond each."""
_encode = msgspec.json.Encoder().encode
_encode_sorted = msgspec.json.Encoder(order="sorted").encode


class Answers:
    """Routes by topic and JSON form (`quoted`: integer keys have quotes). A full cache drops its oldest routes."""

    def __init__(self, bytes_max: int = BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._texts: OrderedDict[tuple[str, bool], bytes] = OrderedDict()  # a plain dict is slow to find its oldest entry

    def __len__(self) -> int:
        return len(self._texts)

    def get(self, topic: str, quoted: bool) -> bytes | None:
        return self._texts.get((topic, quoted))

    def put(self, topic: str, found: TopicRouteData, quoted: bool) -> bytes:
        """Encode and cache a route that is not cached yet."""
        text = self._texts[topic, quoted] = encode_route(found, quoted_keys=quoted)
        self._bytes += len(text)
        while self._bytes > self._bytes_max or len(self._texts) > COUNT_MAX:
            self._drop(next(iter(self._texts)))
        return text

    def forget(self, topic: str) -> None:
        """Drop both JSON forms of the topic's route."""
        self._drop((topic, True))
        self._drop((topic, False))

    def forget_all(self, topics: Collection[str] | None = None) -> None:
        """Drop the routes of `topics`, or all routes."""
        if topics is None or len(topics) > len(self._texts):
            for key in [key for key in self._texts if topics is None or key[0] in topics]:
                self._drop(key)
        else:
            for topic in topics:
                self.forget(topic)

    def _drop(self, key: tuple[str, bool]) -> None:
        self._bytes -= len(self._texts.pop(key, b""))


def encode_route(found: TopicRouteData, *, quoted_keys: bool) -> bytes:
    """Encode a route. With many brokers this is many times faster than `encode_body`."""
    groups = [
        _Group(
            _addresses(one.broker_addrs, quoted_keys),
            one.broker_name,
            one.cluster,
            one.enable_acting_master,
            one.trmq_generation,
            one.zone_name,
        )
        for one in found.broker_datas
    ]
    rest = encode_body(msgspec.structs.replace(found, broker_datas=[], queue_datas=[]), quoted_keys=quoted_keys)
    # The two long lists were left empty in `rest`. The fast encoders fill them in.
    for name, text in ((b"queueDatas", _encode_sorted(found.queue_datas)), (b"brokerDatas", _encode(groups))):
        rest = rest.replace(b'"%b":[]' % name, b'"%b":%b' % (name, text), 1)
    return rest


class _Group(Body, omit_defaults=True):
    """A `BrokerData` for the fast encoder. Its fields are in alphabetical order, and None is left out."""

    broker_addrs: msgspec.Raw
    broker_name: str
    cluster: str
    enable_acting_master: bool
    trmq_generation: int | None = None
    zone_name: str | None = None


def _addresses(by_id: dict[int, str], quoted: bool) -> msgspec.Raw:
    """Encode broker id -> address as a JSON object, sorted by id. Without `quoted`, the ids have no quotes, which is not standard JSON."""
    form = b'"%d":%b' if quoted else b"%d:%b"
    return msgspec.Raw(b"{%b}" % b",".join([form % (number, _encode(by_id[number])) for number in sorted(by_id)]))
