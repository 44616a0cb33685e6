"""Which groups pop a topic, if their consumers let the broker assign the queues. Persisted as Apache's config/messageRequestMode.json.

Source: ref:features#3.6; `MessageRequestModeManager`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from msgspec import field

from trmq.errors import RemoteProtocolError
from trmq.wire.bodies import body_pieces, decode_body
from trmq.wire.bodies.base import Body
from trmq.wire.bodies.client import SetMessageRequestModeRequestBody as Mode
from trmq.wire.codes import ResponseCode

PATH = "config/messageRequestMode.json"
PULL, POP = "PULL", "POP"
MODES_MAX = 20_000


class ModesFile(Body):
    """Also the answer to 402. The keys are topic and group."""

    message_request_mode_map: dict[str, dict[str, Mode]] = field(default_factory=dict)


class ModeTable:
    """`changed` is called after every change, to have it persisted."""

    def __init__(self, changed: Callable[[], None]) -> None:
        self.table: dict[str, dict[str, Mode]] = {}
        self.on_entry: Callable[[str, str], None] | None = None
        """Called with the topic and the group of each change."""
        self._changed = changed

    def get(self, topic: str, group: str) -> Mode | None:
        return self.table.get(topic, {}).get(group)

    def check_room(self, mode: Mode) -> None:
        if self.get(mode.topic, mode.consumer_group) is None and sum(map(len, self.table.values())) >= MODES_MAX:
            complaint = f"a broker keeps {MODES_MAX} request modes: set defaultMessageRequestMode instead"
            raise RemoteProtocolError(complaint, ResponseCode.SYSTEM_BUSY)

    def set(self, mode: Mode) -> None:
        self.table.setdefault(mode.topic, {})[mode.consumer_group] = mode
        self._changed()
        if self.on_entry is not None:
            self.on_entry(mode.topic, mode.consumer_group)

    def load(self, data: bytes | None) -> None:
        """Load the file's text (None if there is no file). Raises `RemoteProtocolError` if it is invalid."""
        if data is not None:
            self.table = decode_body(data, ModesFile).message_request_mode_map

    def replace(self, found: ModesFile) -> None:
        """Replace a slave's table with its master's."""
        if found.message_request_mode_map != self.table:
            self.table = found.message_request_mode_map
            self._changed()

    def encode(self) -> Iterator[bytes]:
        return body_pieces(ModesFile(self.table))
