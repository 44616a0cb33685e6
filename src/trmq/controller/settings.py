"""`mqadmin updateControllerConfig`. A change applies to one controller, until it restarts."""

from __future__ import annotations

import attrs

from trmq.config import ControllerConfig
from trmq.config.load import CHANGE_CHARS_MAX, Setting, attributes, read_value
from trmq.config.properties import parse_properties
from trmq.errors import ConfigError, RemoteProtocolError
from trmq.wire.codes import ResponseCode

UPDATABLE = "enableElectUncleanMaster"


def updated(config: ControllerConfig, body: bytes) -> ControllerConfig:
    """Apply `key=value` lines. Raises `RemoteProtocolError` if one is refused."""
    if len(body) > CHANGE_CHARS_MAX:
        raise RemoteProtocolError(f"a change of the configuration may have {CHANGE_CHARS_MAX} bytes", ResponseCode.INVALID_PARAMETER)
    try:
        for entry in parse_properties(body.decode(errors="replace")):
            if entry.key != UPDATABLE:
                raise ConfigError(f"only {UPDATABLE} can change while a controller runs; change {entry.key} in the file and restart")
            value = read_value(attributes(ControllerConfig)[UPDATABLE], Setting(UPDATABLE, entry.value, "admin command"))
            config = attrs.evolve(config, enable_elect_unclean_master=value)
    except ConfigError as error:
        raise RemoteProtocolError(str(error), ResponseCode.NO_PERMISSION) from None
    return config
