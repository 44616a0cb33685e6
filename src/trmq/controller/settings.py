"""Serves `mqadmin updateControllerConfig`. A change applies to one controller, and is kept for its next start (`trmq.config.updates`)."""

from __future__ import annotations

import attrs
import msgspec
import trio

from trmq.config import ControllerConfig, Loaded, noted, read_updates, updated
from trmq.config.fields import in_java
from trmq.config.load import CHANGE_CHARS_MAX, Setting, attributes, read_value
from trmq.config.properties import parse_properties
from trmq.errors import ConfigError, DiskFailed, DiskFull, RemoteProtocolError
from trmq.host import Disk
from trmq.runtime.durable_file import read_file, remove_file, replace_file
from trmq.wire.codes import ResponseCode

UPDATABLE = "enableElectUncleanMaster"
"""The only key that can change while a controller runs."""


class Settings:
    """The configuration of a running controller.

    `config` is the current one. The file at `path` has its difference from the one that the controller was started with.
    """

    def __init__(self, config: ControllerConfig, disk: Disk, path: str) -> None:
        self.config = config
        self._disk = disk
        self._path = path
        self._configured = Loaded(config, {UPDATABLE: "default"}, ())
        self._changing = trio.Lock()

    async def load(self) -> None:
        """Apply the change that an earlier run has kept. Raises `ConfigError`."""
        kept = read_updates(read_file(self._disk, self._path), self._path)
        loaded, valid = updated(self._configured, kept, self._path)
        self.config = loaded.config
        if kept and not valid:  # the operator has edited the key since. Editing it back must not revive the change.
            await remove_file(self._disk, self._path)

    async def change(self, body: bytes) -> None:
        """Apply the `key=value` lines of an admin command. They take effect when they are durable. Raises `RemoteProtocolError`."""
        async with self._changing:
            config = _changed(self.config, body)
            kept = noted({}, self._configured, {UPDATABLE: in_java(config.enable_elect_unclean_master)})
            try:
                await replace_file(self._disk, self._path, msgspec.json.encode(kept))
            except (DiskFull, DiskFailed) as error:
                remark = f"the change cannot be saved: {error}; check the controller's disk, and repeat the command"
                raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR) from None
            self.config = config


def _changed(config: ControllerConfig, body: bytes) -> ControllerConfig:
    """Apply `key=value` lines. Raises `RemoteProtocolError` if one is refused."""
    if len(body) > CHANGE_CHARS_MAX:
        raise RemoteProtocolError(
            f"a change of the configuration may have at most {CHANGE_CHARS_MAX} bytes: send only {UPDATABLE}, because no other setting "
            "can change while a controller runs",
            ResponseCode.INVALID_PARAMETER,
        )
    try:
        for entry in parse_properties(body.decode(errors="replace")):
            if entry.key != UPDATABLE:
                raise ConfigError(f"only {UPDATABLE} can change while a controller runs; change {entry.key} in the file and restart")
            value = read_value(attributes(ControllerConfig)[UPDATABLE], Setting(UPDATABLE, entry.value, "admin command"))
            config = attrs.evolve(config, enable_elect_unclean_master=value)
    except ConfigError as error:
        raise RemoteProtocolError(str(error), ResponseCode.NO_PERMISSION) from None
    return config
