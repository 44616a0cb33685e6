"""The configuration keys that admin commands have changed (`trmq.config.updates`), as a `Table`. No Trio.

An update with a stamp is a *setting of the group*: a master has made it, and its slaves take it. The others are this broker's own: its
role, its name servers, and what it was told under a master that replicates no settings.

**The last change wins in the group too.** A later edit of a broker's file overrides a setting at that broker. The entry stays, so the next
copy of the same setting changes nothing. When that broker becomes the master, its value becomes the group's (`publish`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Self

import msgspec

from trmq.config import BrokerConfig, Loaded
from trmq.config.load import Setting, attributes, read_value
from trmq.config.updates import GROUP_KEYS, PATH, Update, configured, in_effect, noted, read_updates, updated
from trmq.errors import ConfigError, RemoteProtocolError
from trmq.wire.fastjson import Steps

from .table import WHOLE, Entry, Key, Table

logger = logging.getLogger("trmq.broker")


class SettingEntry(Entry, tag="setting", frozen=True):
    """The group's value of the key `name`."""

    value: str
    stamp: int

    needs_own_record = True

    @classmethod
    def read(cls, table: UpdateTable, name: str, part: None) -> Self:
        return cls(name, table.table[name].value, table.table[name].stamp)

    def apply(self, table: UpdateTable) -> None:
        table.take(self.name, self.value, self.stamp)


class UpdateTable(Table):
    """One broker's updates, by configuration key. `text` is the content of the file.

    `changed` is called after each change, with the present values of the changed keys by attribute name. Raises `ConfigError` for an
    invalid file.
    """

    path = PATH
    kinds = (SettingEntry,)

    def __init__(
        self, loaded: Loaded[BrokerConfig], text: bytes | None, now_ms: Callable[[], int], changed: Callable[[dict[str, Any]], None]
    ) -> None:
        self._loaded = loaded
        self._now_ms = now_ms
        self._changed = changed
        found = read_updates(text)
        at_start, valid = updated(loaded, found)
        self.config_at_start = at_start.config
        self.table = {key: update for key, update in found.items() if key in valid or (update.stamp and key in GROUP_KEYS)}

    def files(self) -> dict[str, Callable[[bytes | None], None]]:
        """No file is loaded here. It was read before the store was opened, because retention needs its values from the first moment."""
        return {}

    def encode(self) -> Iterable[bytes]:
        return [msgspec.json.encode(self.table)]

    def entries(self) -> Iterator[tuple[Key, Iterable[Any]]]:
        return (((SettingEntry, key), WHOLE) for key in self._group_keys())

    def set_own(self, values: Mapping[str, str]) -> None:
        """Change keys for this broker alone. The values must be valid."""
        self.table = noted(self.table, self._loaded, values)
        self._announce(values)

    def set_provisionally(self, values: Mapping[str, str]) -> None:
        """Change settings of the group in this table, without telling the log.

        At a slave, the values last if it is promoted. A copy of a master's table undoes them.
        """
        for key, value in values.items():
            stamp = max(self._now_ms(), self.table[key].stamp + 1 if key in self.table else 1)
            self.table[key] = Update(value, *configured(self._loaded, key), stamp)
        self._announce(values)

    # --- the master

    def set_for_group(self, values: Mapping[str, str]) -> None:
        """Change settings of the group, and pass them to the slaves through the log. The values must be valid.

        An unchanged value counts as a change too: it overrides the earlier edits of the slaves' files.
        """
        self.set_provisionally(values)
        for key in values:
            self.on_change(SettingEntry, key)

    def publish(self) -> None:
        """Make a new master's values the settings of its group, for the keys that its own configuration has overridden.

        An update without a stamp stays this broker's own. It may be a forgotten one of an earlier release, such as a short retention.
        """
        keys = [key for key in self._group_keys() if not self._holds(key)]
        if values := {key: self._text(key) for key in keys}:
            logger.info(
                "these values from this master's own configuration now apply to its whole broker group; they replace the values of an "
                "admin command, because the configuration was edited after that command: %s",
                as_words(values),
            )
            self.set_for_group(values)

    # --- a slave

    def take(self, key: str, value: str, stamp: int) -> None:
        """Take a setting of the group, unless this broker has it already."""
        known = self.table.get(key)
        if known is not None and (known.value, known.stamp) == (value, stamp):
            return
        if not _is_valid(key, value):  # the master runs a newer release
            logger.warning(
                "the broker group's setting %.60s=%.60r is ignored, because this release does not know the setting or its value: upgrade "
                "this broker to its master's release",
                key,
                value,
            )
            return
        logger.info("%s=%s was set for the whole broker group, and is now in effect at this broker", key, value)
        self.table[key] = Update(value, *configured(self._loaded, key), stamp)
        self._announce([key])

    def replace(self, text: bytes) -> Steps[None]:
        """Make the settings of the group equal to those in the master's `text`. Raises `RemoteProtocolError` if it is invalid."""
        try:
            theirs = {key: update for key, update in read_updates(text).items() if update.stamp}
        except ConfigError:
            raise RemoteProtocolError(
                "this slave cannot decode the settings that its master has sent for the broker group, and keeps its present settings"
            ) from None
        for key in [key for key in self._group_keys() if key not in theirs]:  # a failover has undone the change
            logger.warning(
                "%s=%s is dropped: an admin command had set it for the broker group, but the present master does not have that change; "
                "this broker uses the value of its own configuration again, so repeat the command if you still want the change",
                key,
                self.table.pop(key).value,
            )
            self._announce([key])
        for key, update in theirs.items():
            self.take(key, update.value, update.stamp)
        yield from ()

    # --- values

    def was_set(self, key: str) -> bool:
        """Whether a master has ever set the key for the group. No edit of a file undoes that."""
        return key in self._group_keys()

    def overridden(self) -> list[str]:
        """The keys whose setting of the group has given way to a later edit of this broker's configuration."""
        return [key for key in self.table if not self._holds(key)]

    def _group_keys(self) -> list[str]:
        return [key for key, update in self.table.items() if update.stamp]

    def _holds(self, key: str) -> bool:
        """Whether the key has an update that no later edit of this broker's configuration has overridden."""
        return key in self.table and in_effect(self._loaded, key, self.table[key])

    def _text(self, key: str) -> str:
        """The key's value in effect, as text."""
        return self.table[key].value if self._holds(key) else configured(self._loaded, key)[0]

    def _announce(self, keys: Iterable[str]) -> None:
        """Call `changed` with the values in effect of these keys."""
        values = {}
        for key in keys:
            name = attributes(BrokerConfig)[key].name
            values[name] = _value(key, self.table[key].value) if self._holds(key) else getattr(self._loaded.config, name)
        self._changed(values)


def as_words(values: Mapping[str, str]) -> str:
    return " ".join(f"{key}={value}" for key, value in values.items())


def _value(key: str, text: str) -> Any:
    return read_value(attributes(BrokerConfig)[key], Setting(key, text, "admin command"))


def _is_valid(key: str, text: str) -> bool:
    if key in GROUP_KEYS:
        with suppress(ConfigError):
            _value(key, text)
            return True
    return False
