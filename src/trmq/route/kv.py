"""The name server's key-value configuration: namespace -> key -> text, and its file form.

The namespace ORDER_TOPIC_CONFIG lists ordered topics with the queues of each broker (`broker-a:4;broker-b:4`).
Source: `KVConfigManager`, `KVConfigSerializeWrapper`; the file `kvConfig.json` is `{"configTable":{namespace:{key:value}}}`.
"""

from __future__ import annotations

import attrs
import msgspec

from trmq.errors import ConfigError, RemoteProtocolError
from trmq.wire import fastjson
from trmq.wire.bodies import encode_in_steps
from trmq.wire.bodies.base import MEMBERS_MAX
from trmq.wire.bodies.route import KVTable
from trmq.wire.codes import ResponseCode

ORDER_TOPICS = "ORDER_TOPIC_CONFIG"

CHARS_MAX = 4 * 1024 * 1024
"""The most that all keys and values may take in the file. Each change rewrites the whole file."""
NAMESPACES_MAX = 1_000

NAMESPACE_CHARS_MAX = 1_000
ENTRY_CHARS = 64
"""The overhead that is counted for each entry."""


@attrs.define
class KeyValues:
    """The KV table in memory. `put` keeps it within the limits.

    Invariant: the attribute `_size` is the sum of the sizes of all entries.
    """

    _table: dict[str, dict[str, str]] = attrs.field(factory=dict)
    _size: int = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._size = sum(_size(key, value) for values in self._table.values() for key, value in values.items())

    def get(self, namespace: str, key: str) -> str | None:
        return self._table.get(namespace, {}).get(key)

    def namespace(self, namespace: str) -> dict[str, str] | None:
        """A copy of one namespace; None if nothing was ever put there."""
        found = self._table.get(namespace)
        return None if found is None else dict(found)

    def count(self, namespace: str) -> int:
        return len(self._table.get(namespace, ()))

    def body(self, namespace: str) -> fastjson.Steps[bytes]:
        """Encode a namespace in steps, as the body of an answer. Returns b"" if the namespace does not exist.

        Thousands of requests may wait after their first step, so a large table is copied only in the second.
        """
        if self._size > MEMBERS_MAX * ENTRY_CHARS:
            yield
        found = self.namespace(namespace)
        return b"" if found is None else (yield from encode_in_steps(KVTable(found)))

    def put(self, namespace: str, key: str, value: str) -> None:
        """Set a key's value. Raises `RemoteProtocolError` if there is no room."""
        if len(namespace) > NAMESPACE_CHARS_MAX:
            raise RemoteProtocolError(
                f"the name of a KV namespace may have at most {NAMESPACE_CHARS_MAX} characters", ResponseCode.INVALID_PARAMETER
            )
        known = self._table.get(namespace, {})
        size = self._size + _size(key, value) - (_size(key, known[key]) if key in known else 0)
        if size > CHARS_MAX or (namespace not in self._table and len(self._table) >= NAMESPACES_MAX):
            raise RemoteProtocolError(
                "there is no room for more key-value configuration at this name server: delete unused entries", ResponseCode.SYSTEM_BUSY
            )
        self._size = size
        self._table.setdefault(namespace, {})[key] = value

    def delete(self, namespace: str, key: str) -> None:
        value = self._table.get(namespace, {}).pop(key, None)
        if value is not None:
            self._size -= _size(key, value)

    def to_json(self) -> bytes:
        """The file's content, in insertion order. Sorting a full table would block the event loop."""
        return msgspec.json.format(msgspec.json.encode({"configTable": self._table}), indent=2)

    @classmethod
    def from_json(cls, data: bytes, file: str) -> KeyValues:
        """Read the format of `to_json` and of Apache. Raises `ConfigError`, with the file's name, for other content."""
        try:
            found = msgspec.convert(fastjson.loads(data), _File)
        except (ValueError, TypeError, RemoteProtocolError) as error:
            raise ConfigError(f"{file} is damaged: {error}; set kvConfigPath to a new file to start without KV configuration") from None
        return cls(found.table)


def _size(key: str, value: str) -> int:
    """What one entry counts against `CHARS_MAX`: its key and value as JSON, and a fixed overhead."""
    return ENTRY_CHARS + len(msgspec.json.encode(key + value)) - len('""')


class _File(msgspec.Struct):
    table: dict[str, dict[str, str]] = msgspec.field(default_factory=dict, name="configTable")
