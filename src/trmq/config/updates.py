"""Keeps the changes by admin commands (`mqadmin updateBrokerConfig`) for the next start of a broker or name server.

Apache writes such changes into the configuration file. trmq never writes that file, and keeps these *updates* in the store:

    trmq/updated-config.json    {"fileReservedTime": {"value": "24", "instead": "72", "from": "default"}}

A name server keeps its own in `updated-config.json` in its folder.

**The last change wins.** An update overrides file, environment and flags, as long as they stay the same for its key. It is dropped if they
later give the key another value, or if the value comes from another of these sources.

A broker that starts with elections drops an update of its role. Otherwise that role would count again after a return to the master-slave
mode, and make a former master the master.

The updates of `GROUP_KEYS` belong to the broker's group: `broker/tables/updates.py` replicates them.
"""

from __future__ import annotations

from collections.abc import Mapping

import attrs
import msgspec

from trmq.common.remedies import forget_table
from trmq.errors import ConfigError

from .broker import BrokerConfig
from .fields import in_java
from .load import C, Loaded, Setting, attributes, read_value

PATH = "trmq/updated-config.json"
GROUP_KEYS = frozenset(
    {
        "brokerPermission",
        "announceWritable",
        "autoCreateTopicEnable",
        "autoCreateSubscriptionGroup",
        "idleGroupExpirySec",
        "notifyConsumerIdsChangedEnable",
        "enablePropertyFilter",
        "slaveReadEnable",
        "longPollingEnable",
        "shortPollingTimeMills",
        "holdMsMax",
        "maxTransferBytesOnMessageInMemory",
        "maxTransferCountOnMessageInMemory",
        "defaultQueryMaxNum",
        "maxMsgsNumBatch",
        "flushConsumerOffsetInterval",
        "flushDelayOffsetInterval",
        "timerMaxDelaySec",
        "timerPendingMax",
        "recallMessageEnable",
        "transactionTimeOut",
        "transactionCheckInterval",
        "transactionCheckMax",
        "rejectTransactionMessage",
        "fileReservedTime",
        "deleteWhen",
        "diskMaxUsedSpaceRatio",
        "diskSpaceCleanForciblyRatio",
        "diskSpaceWarningLevelRatio",
        "cleanFileForciblyEnable",
        "cleanResourceInterval",
        "scrubBytesPerSecond",
        "initApplicationGroups",
    }
)
"""The keys that an admin command changes for all brokers of a group."""
UPDATABLE = GROUP_KEYS | {"namesrvAddr"}
"""The keys that take effect at once in a running broker."""
ADDRESS_KEYS = frozenset({"brokerIP1", "listenPort", "announcedPort"})
"""Keys that change only the address that a lone broker announces, at once. It goes on listening where it did.

These changes are not saved, because a container gets another port at its next start.
"""


class Update(msgspec.Struct, frozen=True, omit_defaults=True):
    """The `value` that an admin command set. `instead` is the configured value that it replaced, and `source` is the origin of that."""

    value: str
    instead: str
    source: str = msgspec.field(name="from")
    stamp: int = 0
    """Tells one change of a group's setting from the next. 0 for an update that only this server has."""


Updates = Mapping[str, Update]


def read_updates(text: bytes | None, path: str = PATH) -> dict[str, Update]:
    """Decode the updates in `text`, the content of the file at `path`. `text` is None if there is no file. Raises `ConfigError`."""
    try:
        return {} if text is None else msgspec.json.decode(text, type=dict[str, Update])
    except msgspec.DecodeError as error:
        remedy = forget_table(path) if path == PATH else "remove it"  # a name server and a controller have no store
        raise ConfigError(
            f"{path} in the data directory cannot be read: {error}; {remedy} to start without the changes by admin commands"
        ) from None


def noted(updates: Updates, loaded: Loaded[C], done: Mapping[str, str]) -> dict[str, Update]:
    """Return `updates` together with the changes `done` by one command. `loaded` is the configuration without any update.

    An update whose value equals the configured one is left out. A group's setting, which has a stamp, stays even then, because another
    broker's file may differ.
    """
    found = {**updates, **{key: Update(value, *configured(loaded, key)) for key, value in done.items()}}
    return {key: update for key, update in found.items() if update.stamp or update.value != update.instead}


def in_effect(loaded: Loaded[C], key: str, update: Update) -> bool:
    """Whether an update still counts. It does not if the key was edited in file, environment or flags after the update."""
    return configured(loaded, key) == (update.instead, update.source)


def updated(loaded: Loaded[C], updates: Updates, path: str = PATH) -> tuple[Loaded[C], dict[str, Update]]:
    """Apply the updates that are still valid. Returns the configuration and these updates. Raises `ConfigError` for a bad value."""
    elected = ("brokerRole", "brokerId") if isinstance(loaded.config, BrokerConfig) and loaded.config.elects else ()
    known = {key: update for key, update in updates.items() if key in loaded.origins and key not in elected}
    valid = {key: update for key, update in known.items() if in_effect(loaded, key, update)}
    values = {}
    origins = dict(loaded.origins)
    for key, update in valid.items():
        attribute = attributes(type(loaded.config))[key]
        values[attribute.name] = read_value(attribute, Setting(key, update.value, f"{path} in the data directory"))
        if update.value != update.instead:
            origins[key] = f"admin command, instead of {update.instead} ({loaded.origins[key]})"
    return attrs.evolve(loaded, config=attrs.evolve(loaded.config, **values), origins=origins), valid


def configured(loaded: Loaded[C], key: str) -> tuple[str, str]:
    """A key's value and source: default, file, environment or flag. The line number is left out, because lines may move."""
    origin = loaded.origins[key]
    kind = origin if origin in ("default", "flag") else "environment" if origin.startswith("environment ") else "file"
    return in_java(getattr(loaded.config, attributes(type(loaded.config))[key].name)), kind
