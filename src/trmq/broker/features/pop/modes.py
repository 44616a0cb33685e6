"""Which groups pop a topic, if their consumers let the broker assign the queues. Persisted as Apache's config/messageRequestMode.json.

Source: ref:features#3.6; `MessageRequestModeManager`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Self

from msgspec import field

from trmq.broker.tables.table import Entry, Key, Table
from trmq.errors import RemoteProtocolError
from trmq.wire.bodies import body_pieces, decode_body, decode_table
from trmq.wire.bodies.base import Body
from trmq.wire.bodies.client import SetMessageRequestModeRequestBody as Mode
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.fastjson import Steps

PATH = "config/messageRequestMode.json"
PULL = "PULL"
POP = "POP"
MODES_MAX = 20_000


class ModesFile(Body):
    """The content of the file, and the answer to GET_ALL_MESSAGE_REQUEST_MODE (402). The keys are topic and group."""

    message_request_mode_map: dict[str, dict[str, Mode]] = field(default_factory=dict)


class ModeEntry(Entry, tag="mode", frozen=True):
    """Whether a group pulls or pops the topic `name`."""

    mode: Mode

    @classmethod
    def read(cls, table: ModeTable, name: str, part: str) -> Self:
        return cls(name, table.table[name][part])

    def apply(self, table: ModeTable) -> None:
        table.set(self.mode)


class ModeTable(Table):
    """The request mode, pull or pop, by topic and group.

    `changed` is called after every change, to have it persisted.
    """

    path = PATH
    kinds = (ModeEntry,)
    copied_by = RequestCode.GET_ALL_MESSAGE_REQUEST_MODE

    def __init__(self, changed: Callable[[], None]) -> None:
        self.table: dict[str, dict[str, Mode]] = {}
        self._changed = changed

    def get(self, topic: str, group: str) -> Mode | None:
        return self.table.get(topic, {}).get(group)

    def check_room(self, mode: Mode) -> None:
        """Raise `RemoteProtocolError` if `mode` needs a new entry and the table is full."""
        if self.get(mode.topic, mode.consumer_group) is None and sum(map(len, self.table.values())) >= MODES_MAX:
            complaint = (
                f"a broker stores at most {MODES_MAX} request modes (PULL or POP, for a topic and a group): set defaultMessageRequestMode "
                "instead"
            )
            raise RemoteProtocolError(complaint, ResponseCode.SYSTEM_BUSY)

    def set(self, mode: Mode) -> None:
        self.table.setdefault(mode.topic, {})[mode.consumer_group] = mode
        self._changed()
        self.on_change(ModeEntry, mode.topic, (mode.consumer_group,))

    def load(self, text: bytes | None) -> None:
        if text is not None:
            self.table = decode_body(text, ModesFile).message_request_mode_map

    def replace(self, text: bytes) -> Steps[None]:
        """Take a copy of the master's table."""
        found = yield from decode_table(text, ModesFile)
        if found.message_request_mode_map != self.table:
            self.table = found.message_request_mode_map
            self._changed()

    def encode(self) -> Iterator[bytes]:
        return body_pieces(ModesFile(self.table))

    def entries(self) -> Iterator[tuple[Key, Iterable[Any]]]:
        return (((ModeEntry, name), set(modes)) for name, modes in list(self.table.items()))
