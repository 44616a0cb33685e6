"""`Settings`: the configuration of a running name server, including the changes by admin commands.

The changes are kept for the next start, see `trmq.config.updates`.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from trmq.config import KeyBarred, Loaded, NamesrvConfig, changed, noted, read_updates, updated
from trmq.config.load import attributes
from trmq.config.updates import Update
from trmq.errors import ConfigError, RemoteProtocolError
from trmq.wire.codes import ResponseCode

UPDATABLE = frozenset(
    {
        "orderMessageEnable",
        "returnOrderTopicConfigToBroker",
        "supportActingMaster",
        "notifyMinBrokerIdChanged",
        "enableAllTopicList",
        "enableTopicList",
        "needWaitForService",
        "deleteTopicWithBrokerRegistration",
        "brokerTimeoutMs",
        "requestBodyBytesMax",
    }
)
"""Keys that take effect at once in a running name server."""


class Settings:
    """The configuration of a running name server.

    `config` is the current one. `origins` gives the source of each key at the start, if known. This class does no I/O: the caller saves
    `kept()` after a change.
    """

    def __init__(self, config: NamesrvConfig, origins: Mapping[str, str] | None) -> None:
        self.config = config
        self._configured = Loaded(config, dict.fromkeys(attributes(NamesrvConfig), "default") | dict(origins or {}), ())
        self._updates: dict[str, Update] = {}

    def load(self, kept: bytes | None, path: str) -> None:
        """Apply the changes that an earlier run kept at `path`. Raises `ConfigError`."""
        loaded, self._updates = updated(self._configured, read_updates(kept, path), path)
        self.config = loaded.config

    def change(self, body: bytes) -> dict[str, str]:
        """Apply the `key=value` lines of an admin command, all or none. Returns the new values. Raises `RemoteProtocolError`."""
        try:
            after, done = changed(self.config, body.decode(), "UPDATE_NAMESRV_CONFIG")
        except UnicodeDecodeError as error:
            raise RemoteProtocolError(f"the body is not UTF-8 text: {error.reason}", ResponseCode.INVALID_PARAMETER) from None
        except ConfigError as error:
            code = ResponseCode.NO_PERMISSION if isinstance(error, KeyBarred) else ResponseCode.INVALID_PARAMETER
            raise RemoteProtocolError(str(error), code) from None
        fixed = [key for key in done if key not in UPDATABLE]
        if fixed:
            remark = f"{', '.join(fixed)} cannot change while the name server runs; change it in the file and restart"
            raise RemoteProtocolError(remark, ResponseCode.NO_PERMISSION)
        self.config = after
        self._updates = noted(self._updates, self._configured, done)
        return done

    def kept(self) -> bytes:
        """The changes as JSON, for the next start."""
        return msgspec.json.encode(self._updates)
